//! `mosectl node rebalance`: spreads the replicas evenly over the nodes.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use anyhow::anyhow;
use mosec_api::{ControlError, proto};
use mosec_cli::failure::{Failure, Result, call_failure};
use mosec_cli::format::indent;
use mosec_cli::options::{Output, parse_timeout};
use mosec_cli::terminal::{Progress, print_to_stderr, sanitize};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::POLL_INTERVAL;
use crate::connect::{Cluster, Connection, connect, connect_for_write, fetch_report};
use crate::report::status::{Report, balance};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl node rebalance                   after a node has joined or returned
  mosectl node rebalance --dry-run")]
pub(super) struct Args {
    /// Only list the moves that would begin now.
    #[arg(long)]
    dry_run: bool,
    /// Maximum time to wait. Moves that have begun continue afterwards.
    #[arg(long, default_value = "30m", value_parser = parse_timeout)]
    timeout: Duration,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Move {
    pipeline: String,
    revision: u64,
    stage: String,
    replica: u32,
    from: String,
    to: String,
}

impl From<proto::ReplicaMove> for Move {
    fn from(message: proto::ReplicaMove) -> Self {
        Self {
            pipeline: message.pipeline,
            revision: message.revision,
            stage: message.stage,
            replica: message.replica,
            from: message.from,
            to: message.to,
        }
    }
}

impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            pipeline,
            replica,
            from,
            to,
            ..
        } = self;
        let stage = sanitize(&self.stage);
        write!(
            f,
            "{pipeline} stage {stage} replica {replica} from {from} to {to}"
        )
    }
}

impl Move {
    /// Returns whether the replica is on a node.
    fn is_on(&self, node: &String, report: &Report) -> bool {
        let revision = report.pipelines.iter().filter(|it| it.revision == self.revision);
        let mut replicas = revision.flat_map(|it| &it.replicas);
        replicas.any(|it| (&it.stage, it.replica, &it.node) == (&self.stage, self.replica, node))
    }

    /// Returns whether the replica has reached its new node. An update or a stop may have ended it before.
    fn has_arrived(&self, all: &BTreeSet<Self>, report: &Report) -> bool {
        let replica = (self.revision, &self.stage, self.replica);
        let moves_on = |it: &Self| (it.revision, &it.stage, it.replica) == replica && it.from == self.to;
        self.is_on(&self.to, report) || all.iter().any(moves_on)
    }
}

pub(super) async fn run(args: Args) -> Result {
    let cluster = if args.dry_run {
        connect(&args.connection)?
    } else {
        connect_for_write(&args.connection)?
    };
    let all = follow(&cluster, &args).await?;
    let report = fetch_report(&cluster).await?;
    for revision in report.pipelines.iter().filter(|it| is_update(it.phase)) {
        let name = &revision.name;
        print_to_stderr(&format!(
            "note: pipeline {name} is left out until its rollout has ended\n"
        ));
    }
    let (moves, mut failed): (Vec<_>, Vec<_>) = all
        .iter()
        .partition(|it| args.dry_run || it.has_arrived(&all, &report));
    failed.retain(|it| it.is_on(&it.from, &report));
    let verb = if args.dry_run { "would move" } else { "moved" };
    let mut text = String::from_iter(moves.iter().map(|it| format!("{verb} {it}\n")));
    if moves.is_empty() && failed.is_empty() {
        text.push_str("no replica can move to a better node\n");
        if balance::is_uneven(&report) {
            // The time is the scheduler's `FAILURE_TTL`.
            print_to_stderr(
                "note: a node gets no replica if its pipeline has failed on it in the last 10 minutes, or if the node \
                 lacks labels, resources or disk space\n",
            );
        }
    }
    args.output
        .print(&json!({"moves": moves, "failed": failed}), &text)?;
    if failed.is_empty() {
        return Ok(());
    }
    let error = anyhow!(
        "these replicas did not start on their new node, and stay on the old one:\n{}",
        list(failed)
    );
    Err(Failure::from(error)
        .hint("`mosectl node list` shows the state of that node, and its agent logs the reason"))
}

fn is_update(phase: &str) -> bool {
    matches!(phase, "starting" | "canary" | "rolling")
}

/// Lets the leader move replicas until it finds no further move. Returns all moves, or the first ones in a dry run.
async fn follow(cluster: &Cluster, args: &Args) -> Result<BTreeSet<Move>> {
    let mut progress = Progress::new();
    let deadline = Instant::now() + args.timeout;
    let (mut all, mut running) = (BTreeSet::new(), Vec::new());
    loop {
        let response = if args.dry_run {
            cluster.client.plan_moves().await
        } else {
            cluster.client.begin_moves().await
        };
        match response {
            Ok(response) => {
                running = Vec::from_iter(response.moves.into_iter().map(Move::from));
                all.extend(running.iter().cloned());
                if response.is_finished || (args.dry_run && !all.is_empty()) {
                    return Ok(all);
                }
            }
            // The moves continue during a change of the leader.
            Err(ControlError::Unavailable { .. }) if !all.is_empty() => {}
            Err(error) => {
                return Err(call_failure(
                    error,
                    &[Code::Unimplemented],
                    "upgrade the control plane",
                ));
            }
        }
        if let Some(first) = running.first() {
            progress.show(&format!("replicas that move: {}, such as {first}", running.len()));
        }
        if Instant::now() >= deadline {
            progress.clear();
            let error = anyhow!(
                "the replicas are not spread after {:?}\n{}",
                args.timeout,
                list(&running)
            );
            return Err(Failure::from(error)
                .hint("moves that have begun continue; run the command again to wait for them, or drain a node to cancel the moves to it"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn list<'a>(moves: impl IntoIterator<Item = &'a Move>) -> String {
    indent(&Vec::from_iter(moves.into_iter().map(Move::to_string)).join("\n"))
}
