//! `mosectl delete`: deletes a pipeline.

use mosec_cli::failure::{Result, hint_if_no_pipeline};
use mosec_cli::options::Output;
use mosec_types::PipelineName;
use serde_json::json;

use crate::connect::{Connection, connect_for_write};
use crate::deploy::lost_jobs::{self, Next};
use crate::deploy::{gateways, print_warnings};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl delete ocr")]
pub struct Args {
    /// Name of the pipeline.
    pipeline: PipelineName,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    let warnings = lost_jobs::of_pipeline(&cluster, &args.pipeline, Next::Nothing).await;
    let deleted = cluster.client.delete(&args.pipeline).await;
    deleted.map_err(hint_if_no_pipeline)?;
    print_warnings(&warnings);
    gateways::wait_until_applied(&cluster).await;
    let text = format!("deleted {}\n", args.pipeline);
    args.output.print(&json!({"pipeline": args.pipeline}), &text)
}
