//! `mosectl history`: lists the deployments of a pipeline.

use mosec_types::PipelineName;

use crate::connect::{Connection, connect};
use crate::failure::{Result, hint_if_no_pipeline};
use crate::options::Output;
use crate::report::history;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the pipeline.
    pipeline: PipelineName,
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    let records = cluster.client.history(&args.pipeline).await;
    let records = records.map_err(hint_if_no_pipeline)?;
    args.output.print_list(records, history::render)
}
