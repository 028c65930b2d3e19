//! `mosectl status`: shows the state of the cluster.

use mosec_cli::failure::Result;
use mosec_cli::options::Output;
use mosec_types::PipelineName;

use crate::connect::{Cluster, Connection, connect, fetch_pipeline_report, fetch_report};
use crate::report::status::{Report, balance, health, table};
use crate::watch;
use crate::watch::Watch;

/// Number of pipelines whose history is read for the names of stopping workers. Each takes a call.
const MAX_HISTORIES: usize = 20;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl status                           the current state
  mosectl status ocr                       without the other pipelines
  mosectl status --watch                   update continuously
  mosectl status --exit-code               in a script
  mosectl status --output json | jq -r '.nodes[] | select(.health != \"up\").name'")]
pub struct Args {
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
            Some(name) => fetch_for_pipeline(&cluster, name).await,
            None => fetch_with_advice(&cluster).await,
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

/// Asks the leader about an uneven cluster, because labels or resources may allow no other distribution.
async fn fetch_with_advice(cluster: &Cluster) -> Result<Report> {
    let mut report = fetch_report(cluster).await?;
    if balance::is_uneven(&report) {
        // Earlier releases lack this call.
        let planned = cluster.client.plan_moves().await.unwrap_or_default();
        report.balance_advice = balance::advice(&report, &planned.moves);
    }
    // The revision of a stopping worker has usually been replaced by one of the newest.
    let mut newest = Vec::from_iter(report.pipelines.iter().map(|it| (it.revision, it.name.clone())));
    newest.sort_unstable_by(|a, b| b.cmp(a));
    for (_, name) in newest.into_iter().take(MAX_HISTORIES) {
        if let Ok(name) = name.parse() {
            name_stopping_workers(cluster, &mut report, &name).await;
        }
    }
    Ok(report)
}

/// Also leaves out the stopping workers of other pipelines.
async fn fetch_for_pipeline(cluster: &Cluster, name: &PipelineName) -> Result<Report> {
    let mut report = fetch_pipeline_report(cluster, name).await?;
    name_stopping_workers(cluster, &mut report, name).await;
    for node in &mut report.nodes {
        node.leaving_workers
            .retain(|worker| worker.pipeline.as_ref() == Some(name));
    }
    Ok(report)
}

/// Names the workers of the removed revisions of a pipeline, which only its history lists.
async fn name_stopping_workers(cluster: &Cluster, report: &mut Report, name: &PipelineName) {
    let workers = report.nodes.iter_mut().flat_map(|node| &mut node.leaving_workers);
    let unnamed = Vec::from_iter(workers.filter(|worker| worker.pipeline.is_none()));
    if !unnamed.is_empty() {
        // The rest of the status is useful without it.
        let history = cluster.client.history(name).await.unwrap_or_default();
        for worker in unnamed {
            if let Some(record) = history.iter().find(|it| it.revision == worker.revision) {
                worker.set_names(name, &record.stages);
            }
        }
    }
}
