//! Starts and ends the ranks of a replica on several nodes together (ADR 110). The functions have no side effects.
//!
//! ```text
//!          all ranks wait            rank 0 is ready          another rank drains
//! no run ──────────────────> starting ──────────────> serving ───────────────────> stopping
//!    ▲                           │                       │                             │
//!    └───────────────────────────┴───── a rank has ended ┴─────────────────────────────┘
//! ```
//!
//! A node without a recent report changes nothing, because its rank may still work. If it is down, the planner removes the group.

use std::collections::BTreeSet;
use std::time::Instant;

use mosec_types::topology::{Deployment, GroupRun, NodeHealth, Placement, Rank, RunId, RunPhase};
use mosec_types::{NodeId, RankState, WorkerState, WorkerStatus};

use super::view::{RevisionView, view_of};
use crate::reports::lease::Leases;
use crate::state::{Command, Model};

/// The first value of `{leader_port}`. All are below the defaults of PyTorch and SGLang, and below the ports that Linux assigns.
const FIRST_PORT: u16 = 21_000;
/// SGLang also uses the ports that follow.
const PORT_STEP: u16 = 20;
const PORT_COUNT: u16 = 400;

/// Returns the next command that changes the run of a group.
pub(super) fn next_change(model: &Model, leases: &Leases, now: Instant) -> Option<Command> {
    let has_groups = |it: &Deployment| it.phase.needs_replicas() && it.spec.stage_with_nodes().is_some();
    let mut rollouts = model.rollouts.values().filter(|it| has_groups(&it.deployment));
    rollouts.find_map(|rollout| {
        let view = view_of(model, leases, rollout, now);
        let mut leaders = view.deployment.request_targets().filter(|at| at.rank.is_some());
        leaders.find_map(|leader| {
            let group = Vec::from_iter(leader.group_in(&view.deployment.placements));
            let run = next_run(&view, leader, &group);
            (run != leader.run()).then(|| set_run(&view, &group, run))
        })
    })
}

/// `leader`: rank 0 of the `group`.
fn next_run(view: &RevisionView<'_>, leader: &Placement, group: &[&Placement]) -> Option<GroupRun> {
    let state = |at: &Placement| view.worker(at).and_then(|worker| worker.rank);
    let Some(GroupRun { id, phase }) = leader.run() else {
        let nodes = view.deployment.spec.stage(leader.stage)?.nodes()?;
        let can_start =
            group.len() == nodes as usize && group.iter().all(|at| state(at) == Some(RankState::Waiting));
        return can_start.then(|| GroupRun {
            id: new_id(view.model, view.leases),
            phase: RunPhase::Starting,
        });
    };
    let has_ended = |at: &&Placement| match state(at) {
        // Its agent has not seen the run yet.
        Some(RankState::Waiting) => false,
        Some(RankState::Running { run, .. }) => run != id,
        None => view.has_report(at),
    };
    if group.iter().any(has_ended) {
        return None;
    }
    let is_in = |at: &Placement, state| view.worker(at).is_some_and(|worker| worker.state == state);
    let is_draining = |at: &&Placement| !at.gets_requests() && is_in(at, WorkerState::Draining);
    let phase = match phase {
        RunPhase::Starting if is_in(leader, WorkerState::Ready) => RunPhase::Serving,
        RunPhase::Serving if group.iter().any(is_draining) => RunPhase::Stopping,
        unchanged => unchanged,
    };
    Some(GroupRun { id, phase })
}

/// Chooses a port that no other run has, if possible. Runs take the ports in turn, so that a rank never meets a process
/// that is left from the previous one.
fn new_id(model: &Model, leases: &Leases) -> RunId {
    let placements = model.rollouts.values().flat_map(|it| &it.deployment.placements);
    let placed = placements.filter_map(|at| Some(at.run()?.id));
    // Ranks without a placement may still finish their requests.
    let reported = model.nodes.values().filter_map(|node| leases.get(node));
    let reported = reported.flat_map(|lease| &lease.workers).filter_map(running);
    let used = BTreeSet::from_iter(placed.chain(reported.map(|(_, run)| run)).map(|run| run.port));
    let port_at = |turn: u64| FIRST_PORT + (turn % u64::from(PORT_COUNT)) as u16 * PORT_STEP;
    let mut ports = (model.version..).take(PORT_COUNT.into()).map(port_at);
    RunId {
        version: model.version,
        port: ports
            .find(|port| !used.contains(port))
            .unwrap_or(port_at(model.version)),
    }
}

fn set_run(view: &RevisionView<'_>, group: &[&Placement], run: Option<GroupRun>) -> Command {
    let changed = |&at: &&Placement| Placement {
        rank: at.rank.map(|rank| Rank { run, ..rank }),
        ..at.clone()
    };
    Command::SetPlacement {
        revision: view.deployment.revision,
        places: group.iter().map(changed).collect(),
        instead_of: Some(group.iter().copied().cloned().collect()),
        based_on: view.model.version,
    }
}

/// Returns the runs whose draining ranks on `node` may stop, because their rank 0 has ended.
///
/// The topology cannot say this, because these ranks usually have no placement any more.
pub fn finished_runs(model: &Model, leases: &Leases, node: &NodeId) -> BTreeSet<RunId> {
    let own = model.nodes.get(node).and_then(|node| leases.get(node));
    let workers = own.iter().flat_map(|lease| &lease.workers);
    let draining = workers.filter(|worker| worker.state == WorkerState::Draining);
    let mut runs = BTreeSet::from_iter(draining.filter_map(running).map(|(_, run)| run));
    if runs.is_empty() {
        return runs;
    }
    for node in model
        .nodes
        .values()
        .filter(|node| node.health != NodeHealth::Down)
    {
        // A new leader does not know yet what the node runs.
        let Some(lease) = leases.get(node).filter(|lease| lease.last_heartbeat.is_some()) else {
            return BTreeSet::new();
        };
        for (_, run) in lease
            .workers
            .iter()
            .filter_map(running)
            .filter(|&(number, _)| number == 0)
        {
            runs.remove(&run);
        }
    }
    runs
}

/// Returns the number and the run of a rank that has a process.
fn running(worker: &WorkerStatus) -> Option<(u32, RunId)> {
    match worker.rank? {
        RankState::Waiting => None,
        RankState::Running { number, run } => Some((number, run)),
    }
}

#[cfg(test)]
mod tests;
