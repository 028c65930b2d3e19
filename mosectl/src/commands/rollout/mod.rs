//! `mosectl rollout`: shows, promotes or aborts a rollout, or starts one that only replaces the workers.

mod set_weight;

use std::time::Duration;

use mosec_cli::failure::{Failure, Result, new_call_failure, pipeline_call_failure};
use mosec_cli::options::{Output, parse_timeout};
use mosec_types::{PipelineName, Revision};
use serde_json::json;

use super::history;
use crate::connect::{
    Cluster, Connection, check_scope, connect, connect_for_write, fetch_pipeline_report, fetch_report,
};
use crate::deploy::follow::{self, Ending};
use crate::deploy::lost_jobs::{self, Next};
use crate::deploy::{gateways, print_warnings};
use crate::report::rollout;
use crate::report::status::{Report, RevisionReport, health};
use crate::watch;
use crate::watch::Watch;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show the progress of a rollout, and what it waits for.
    Status(Status),
    /// Promote the canary and wait until it serves.
    Promote(Promote),
    /// Change the canary's share of the requests.
    SetWeight(set_weight::Args),
    /// Abort the rollout. The serving revision receives all requests again.
    Abort(Abort),
    /// Replace all workers through a normal rollout, so that they get the newest values of their secrets.
    Restart(Restart),
    /// List the deployments of a pipeline, who made them, and their results.
    #[command(after_long_help = "\
Examples:
  mosectl rollout history ocr")]
    History(history::Args),
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl rollout status ocr
  mosectl rollout status ocr --watch       update continuously
  mosectl rollout status ocr --exit-code   in a script")]
struct Status {
    /// Name of the pipeline.
    pipeline: PipelineName,
    /// Exit with 1 unless the pipeline serves, and its replicas are ready and reachable.
    #[arg(long, conflicts_with = "watch")]
    exit_code: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl rollout promote ocr
  mosectl rollout promote ocr --revision 57    only if revision 57 is still rolling out")]
struct Promote {
    /// Name of the pipeline.
    pipeline: PipelineName,
    #[command(flatten)]
    target: RevisionOption,
    /// Maximum time for workers to become ready in each step of the rollout [default: `start_timeout` of the stages, 30m].
    #[arg(long, value_parser = parse_timeout)]
    timeout: Option<Duration>,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl rollout abort ocr
  mosectl rollout abort ocr --revision 57    only if revision 57 is still rolling out")]
struct Abort {
    /// Name of the pipeline.
    pipeline: PipelineName,
    #[command(flatten)]
    target: RevisionOption,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl rollout restart ocr
  mosectl rollout restart llm --in-place   if the model does not fit twice")]
struct Restart {
    /// Name of the pipeline.
    pipeline: PipelineName,
    /// If both revisions do not fit, stop the serving one first. Requests get 503 until the new one is ready.
    #[arg(long)]
    in_place: bool,
    /// Maximum time for workers to become ready in each step of the rollout [default: `start_timeout` of the stages, 30m].
    #[arg(long, value_parser = parse_timeout)]
    timeout: Option<Duration>,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

/// Revision to which a decision about a rollout applies.
#[derive(Debug, clap::Args)]
pub(crate) struct RevisionOption {
    /// Revision to which the command applies. The command fails if a newer revision is rolling out [default: the
    /// revision that is rolling out].
    #[arg(long)]
    revision: Option<u64>,
}

impl RevisionOption {
    /// Returns the revision given by the user, or else the one that is rolling out.
    pub(crate) async fn resolve(&self, cluster: &Cluster, pipeline: &PipelineName) -> Result<Revision> {
        if let Some(revision) = self.revision {
            return Ok(Revision(revision));
        }
        let report = fetch_report(cluster).await?;
        if report.revisions_of(pipeline).is_empty() {
            check_scope(cluster, pipeline).await?;
        }
        revision_in_rollout(&report, pipeline).ok_or_else(|| {
            let error = anyhow::anyhow!("no revision of pipeline {pipeline} is rolling out");
            Failure::from(error).hint(status_hint(pipeline))
        })
    }
}

pub(crate) async fn run(args: Args) -> Result {
    match args.command {
        Command::Status(args) => status(args).await,
        Command::SetWeight(args) => set_weight::run(args).await,
        Command::Promote(args) => promote(args).await,
        Command::Abort(args) => abort(args).await,
        Command::Restart(args) => {
            let cluster = connect_for_write(&args.connection)?;
            let ending = restart_and_wait(&cluster, &args.pipeline, args.timeout, args.in_place).await?;
            ending.print(&cluster, args.output).await
        }
        Command::History(args) => history::run(args).await,
    }
}

async fn status(args: Status) -> Result {
    let cluster = connect(&args.connection)?;
    let fetch =
        || async { Ok::<_, Failure>(fetch_pipeline_report(&cluster, &args.pipeline).await?.pipelines) };
    let render = |revisions: &Vec<RevisionReport>| rollout::render(revisions);
    if !args.exit_code {
        return watch::show(args.watch, args.output, fetch, render).await;
    }
    let revisions = fetch().await?;
    let problems = health::pipeline_problems(&revisions);
    watch::show_and_check(
        args.output,
        &revisions,
        render,
        "the pipeline is not healthy",
        &problems,
    )
}

async fn promote(args: Promote) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    let revision = args.target.resolve(&cluster, &args.pipeline).await?;
    let warnings = lost_jobs::of_pipeline(&cluster, &args.pipeline, Next::Revision(revision)).await;
    let promoted = cluster.client.promote(&args.pipeline, revision).await;
    promoted.map_err(|error| pipeline_call_failure(error, &status_hint(&args.pipeline)))?;
    print_warnings(&warnings);
    let mut ending = follow::wait_until_serving(&cluster, &args.pipeline, revision, args.timeout).await?;
    ending.report.warnings = warnings;
    ending.print(&cluster, args.output).await
}

async fn abort(args: Abort) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    let revision = args.target.resolve(&cluster, &args.pipeline).await?;
    let warnings = lost_jobs::of_pipeline(&cluster, &args.pipeline, Next::Serving).await;
    let aborted = cluster.client.abort(&args.pipeline, revision).await;
    aborted.map_err(|error| pipeline_call_failure(error, &status_hint(&args.pipeline)))?;
    print_warnings(&warnings);
    gateways::wait_until_applied(&cluster).await;
    let serving = serving_revision(&cluster, &args.pipeline).await;
    let text = match serving {
        Some(serving_revision) => format!(
            "{}: revision {revision} is aborted, revision {serving_revision} is serving\n",
            args.pipeline
        ),
        None => format!("{}: revision {revision} is aborted\n", args.pipeline),
    };
    let report = json!({"pipeline": args.pipeline, "revision": revision.0, "serving": serving});
    args.output.print(&report, &text)
}

pub(super) async fn restart_and_wait(
    cluster: &Cluster,
    pipeline: &PipelineName,
    timeout: Option<Duration>,
    in_place: bool,
) -> Result<Ending> {
    let revision = cluster
        .client
        .restart(pipeline, timeout, in_place)
        .await
        .map_err(new_call_failure)?;
    follow::wait_until_serving(cluster, pipeline, revision, timeout).await
}

/// Returns the serving revision, or `None` if there is none, it must start again, or the status is unavailable.
async fn serving_revision(cluster: &Cluster, pipeline: &PipelineName) -> Option<u64> {
    let report = fetch_report(cluster).await.ok()?;
    let serving = report.serving(pipeline.as_str())?;
    serving.is_serving().then_some(serving.revision)
}

fn revision_in_rollout(report: &Report, pipeline: &PipelineName) -> Option<Revision> {
    let is_rolling_out =
        |revision: &&RevisionReport| matches!(revision.phase, "starting" | "canary" | "rolling");
    let revisions = report.revisions_of(pipeline);
    revisions
        .into_iter()
        .find(is_rolling_out)
        .map(|revision| Revision(revision.revision))
}

pub(crate) fn status_hint(pipeline: &PipelineName) -> String {
    format!("`mosectl rollout status {pipeline}` shows its revisions")
}
