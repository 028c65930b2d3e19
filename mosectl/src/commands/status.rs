//! `mosectl status`: shows the state of the cluster.

use mosec_types::PipelineName;

use crate::connect::{Connection, connect, fetch_pipeline_report, fetch_report};
use crate::failure::Result;
use crate::options::Output;
use crate::options::watch::{self, Watch};
use crate::report::status::{health, table};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl status                           the current state
  mosectl status ocr                       without the other pipelines
  mosectl status --watch                   update continuously
  mosectl status --exit-code               in a script
  mosectl status --output json | jq -r '.nodes[] | select(.health != \"up\").name'")]
pub(crate) struct Args {
    /// Leave out all other pipelines, also for --exit-code.
    pipeline: Option<PipelineName>,
    /// Exit with 1 unless all members, nodes and pipelines are healthy, and a gateway is up.
    #[arg(long, conflicts_with = "watch")]
    exit_code: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    let fetch = || async {
        match &args.pipeline {
            Some(name) => fetch_pipeline_report(&cluster, name).await,
            None => fetch_report(&cluster).await,
        }
    };
    if !args.exit_code {
        return watch::show(args.watch, args.output, fetch, table::render).await;
    }
    let report = fetch().await?;
    let problems = health::cluster_problems(&report);
    watch::show_and_check(
        args.output,
        &report,
        table::render,
        "the cluster is not healthy",
        &problems,
    )
}
