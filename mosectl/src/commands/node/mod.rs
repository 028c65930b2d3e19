//! `mosectl node`: lists, drains, rebalances and removes nodes.

mod rebalance;

use std::time::Duration;

use anyhow::anyhow;
use mosec_cli::failure::{Failure, Result, call_failure};
use mosec_cli::format::indent;
use mosec_cli::options::{Output, parse_timeout};
use mosec_cli::terminal::{Progress, print_to_stderr, sanitize};
use mosec_types::NodeId;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::connect::{Cluster, Connection, connect, connect_for_write, fetch_report};
use crate::report::status::{Report, node_list};
use crate::watch;
use crate::watch::Watch;

/// Interval between checks whether replicas have moved.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time in which the leader checks whether stopped pipelines still have room.
const ROOM_CHECK_TIME: Duration = Duration::from_millis(1500);

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the nodes with their resources and replicas.
    List(List),
    /// Move all replicas to other nodes, finish their requests, and wait until the node is empty.
    Drain(Drain),
    /// Allow replicas on a drained node again.
    #[command(after_long_help = "\
Examples:
  mosectl node uncordon gpu-3")]
    Uncordon(NodeArgs),
    /// Spread the replicas evenly over the nodes, without interrupting their requests.
    Rebalance(rebalance::Args),
    /// Remove a node whose agent has stopped.
    #[command(after_long_help = "\
Examples:
  mosectl node remove gpu-3                after stopping its agent")]
    Remove(NodeArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl node list
  mosectl node list --watch                update continuously")]
struct List {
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
  mosectl node drain gpu-3                 and wait until it is empty
  mosectl node drain gpu-3 --no-wait")]
struct Drain {
    /// Name of the node.
    node: NodeId,
    /// Maximum time to wait until the node is empty. The drain continues afterwards.
    #[arg(long, default_value = "10m", value_parser = parse_timeout)]
    timeout: Duration,
    /// Return as soon as the drain has started.
    #[arg(long)]
    no_wait: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Args)]
struct NodeArgs {
    /// Name of the node.
    node: NodeId,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    match args.command {
        Command::List(args) => list(args).await,
        Command::Drain(args) => drain(args).await,
        Command::Uncordon(args) => uncordon(args).await,
        Command::Rebalance(args) => rebalance::run(args).await,
        Command::Remove(args) => remove(args).await,
    }
}

async fn list(args: List) -> Result {
    let cluster = connect(&args.connection)?;
    let fetch = || async { Ok(fetch_report(&cluster).await?.nodes) };
    watch::show(args.watch, args.output, fetch, |nodes| node_list::render(nodes)).await
}

fn node_failure(error: mosec_api::ControlError) -> Failure {
    call_failure(error, &[Code::NotFound], "`mosectl node list` lists the nodes")
}

async fn uncordon(args: NodeArgs) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    cluster
        .client
        .drain_node(&args.node, false)
        .await
        .map_err(node_failure)?;
    let text = format!(
        "node {} accepts new replicas again; `mosectl node rebalance` moves running ones back\n",
        args.node
    );
    args.output
        .print(&json!({"node": args.node, "state": "uncordoned"}), &text)
}

async fn remove(args: NodeArgs) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    cluster
        .client
        .remove_node(&args.node)
        .await
        .map_err(node_failure)?;
    let text = format!("node {} is removed\n", args.node);
    args.output
        .print(&json!({"node": args.node, "state": "removed"}), &text)
}

async fn drain(args: Drain) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    cluster
        .client
        .drain_node(&args.node, true)
        .await
        .map_err(node_failure)?;
    if args.no_wait {
        return args
            .output
            .print(&json!({"node": args.node, "state": "draining"}), "");
    }
    let report = wait_until_drained(&cluster, &args.node, args.timeout).await?;
    if report.pipelines.iter().any(|it| it.awaits_start()) {
        sleep(ROOM_CHECK_TIME).await;
        warn_about_stopped_pipelines(&fetch_report(&cluster).await.unwrap_or(report));
    }
    let text = format!("node {} is drained\n", args.node);
    args.output
        .print(&json!({"node": args.node, "state": "drained"}), &text)
}

/// A stopped pipeline has no replica that could delay the drain, even if it fits on no other node.
fn warn_about_stopped_pipelines(report: &Report) {
    for revision in report.pipelines.iter().filter(|it| it.awaits_start()) {
        if let Some(outage) = &revision.outage {
            print_to_stderr(&format!(
                "warning: pipeline {} is unavailable: {}\n",
                revision.name,
                sanitize(outage)
            ));
        }
    }
}

/// Waits until nothing runs on the node, and returns the last status.
async fn wait_until_drained(cluster: &Cluster, node: &NodeId, timeout: Duration) -> Result<Report> {
    let mut progress = Progress::new();
    let deadline = Instant::now() + timeout;
    loop {
        // The control plane is unavailable during a leader change. The drain continues meanwhile.
        if let Ok(report) = fetch_report(cluster).await {
            let remaining = replicas_on(&report, node);
            if remaining.is_empty() {
                return Ok(report);
            }
            let obstacle = unplaced(&report, node)
                .next()
                .map(|text| format!("; {}", sanitize(text)))
                .unwrap_or_default();
            progress.show(&format!(
                "replicas left: {}, such as {}{obstacle}",
                remaining.len(),
                remaining[0]
            ));
            if Instant::now() >= deadline {
                progress.clear();
                return Err(drain_failure(&report, node, timeout, &remaining));
            }
        } else if Instant::now() >= deadline {
            return Err(anyhow!("node {node}: the control plane does not respond").into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns why replicas fit nowhere, for the pipelines that still use the node.
fn unplaced<'a>(report: &'a Report, node: &'a NodeId) -> impl Iterator<Item = &'a String> {
    let here = report
        .pipelines
        .iter()
        .filter(|it| it.replicas.iter().any(|replica| replica.node == node.as_str()));
    let names = Vec::from_iter(here.map(|it| &it.name));
    let revisions = report
        .pipelines
        .iter()
        .filter(move |it| names.contains(&&it.name));
    revisions.flat_map(|it| &it.unplaced)
}

fn drain_failure(report: &Report, node: &NodeId, timeout: Duration, remaining: &[String]) -> Failure {
    let lines: Vec<_> = remaining.iter().chain(unplaced(report, node)).cloned().collect();
    let error = anyhow!(
        "node {node} is not drained after {timeout:?}:\n{}",
        indent(&lines.join("\n"))
    );
    Failure::from(error).hint(format!(
        "the drain continues; cancel it with `mosectl node uncordon {node}`"
    ))
}

/// Returns the replicas on the node, including those that are finishing their requests.
fn replicas_on(report: &Report, node: &NodeId) -> Vec<String> {
    let placed = report.pipelines.iter().flat_map(|revision| {
        let here = revision
            .replicas
            .iter()
            .filter(|replica| replica.node == node.as_str());
        here.map(|replica| {
            format!(
                "{} stage {} replica {}",
                revision.name, replica.stage, replica.replica
            )
        })
    });
    let node_report = report.nodes.iter().find(|report| report.name == node.as_str());
    let leaving = node_report.map_or(0, |report| report.leaving);
    placed
        .chain((0..leaving).map(|_| "a replica that is finishing its requests, jobs or sessions".to_owned()))
        .collect()
}
