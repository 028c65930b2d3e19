//! `mosectl rollback`: returns to an earlier revision and waits until it serves.

use std::time::Duration;

use mosec_cli::failure::{Result, pipeline_call_failure};
use mosec_cli::options::{Output, parse_timeout};
use mosec_types::{PipelineName, Revision};

use crate::connect::{Connection, connect_for_write};
use crate::deploy::lost_jobs::{self, Next};
use crate::deploy::{follow, print_warnings};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl rollback ocr                     to the revision that served before
  mosectl rollback ocr 12                  to a revision listed by `mosectl history ocr`

To end a rollout in progress, use `mosectl rollout abort`, which keeps the serving revision.")]
pub struct Args {
    /// Name of the pipeline.
    pipeline: PipelineName,
    /// Revision to return to [default: the one that served before].
    revision: Option<u64>,
    /// Maximum time for the workers to become ready [default: `start_timeout` of the stages, 30m].
    #[arg(long, value_parser = parse_timeout)]
    timeout: Option<Duration>,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    let to = args.revision.map(Revision);
    let hint = format!("`mosectl history {}` lists its revisions", args.pipeline);
    let revision = cluster.client.rollback(&args.pipeline, to, args.timeout).await;
    let revision = revision.map_err(|error| pipeline_call_failure(error, &hint))?;
    let warnings = lost_jobs::of_pipeline(&cluster, &args.pipeline, Next::Revision(revision)).await;
    print_warnings(&warnings);
    let mut ending = follow::wait_until_serving(&cluster, &args.pipeline, revision, args.timeout).await?;
    ending.report.warnings = warnings;
    ending.print(&cluster, args.output).await
}
