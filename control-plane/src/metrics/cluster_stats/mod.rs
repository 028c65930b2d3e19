//! Counts nodes, replicas and rollouts by state, with the same names as `mosectl status`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use mosec_scheduler::reconcile::placement::placed_counts;
use mosec_scheduler::reports::lease::Leases;
use mosec_scheduler::state::{Model, Outcome, Rollout};
use mosec_telemetry::saturating_i64;
use mosec_types::topology::{Node, NodeHealth, Phase, Placement};
use mosec_types::{NodeId, PipelineName, ReplicaId, Revision, StageKey, StageSpec, WorkerState};

/// Number of items in each state.
type Counts = BTreeMap<&'static str, i64>;

const NODE_HEALTHS: [NodeHealth; 3] = [NodeHealth::Up, NodeHealth::Suspect, NodeHealth::Down];

const WORKER_STATES: [WorkerState; 6] = [
    WorkerState::Starting,
    WorkerState::Ready,
    WorkerState::Overdue,
    WorkerState::BackOff,
    WorkerState::Draining,
    WorkerState::Replacing,
];

fn phases() -> [Phase; 6] {
    let reason = String::new();
    let failed = Phase::Failed { reason };
    [
        Phase::Starting,
        Phase::Canary,
        Phase::Rolling,
        Phase::Serving,
        Phase::Retiring,
        failed,
    ]
}

/// The counts at one moment, as seen by the leader.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClusterStats {
    /// Nodes by health.
    pub(crate) nodes: Counts,
    /// Replicas by worker state. A replica is `placed` if its node has not reported a worker for it,
    /// `unknown` if its node is not up, and `unplaced` if it has no node.
    pub(crate) replicas: Counts,
    /// Pipelines by the phase of their newest revision.
    pub(crate) rollouts: Counts,
    /// Pipelines with a running revision.
    pub(crate) pipelines: i64,
}

impl ClusterStats {
    pub(crate) fn collect(model: &Model, leases: &Leases) -> Self {
        let mut nodes = zero_counts(NODE_HEALTHS.map(NodeHealth::name));
        for node in model.nodes.values() {
            *nodes.entry(node.health.name()).or_default() += 1;
        }
        let mut newest = BTreeMap::<&PipelineName, &Phase>::new();
        // Iterates in revision order, so the newest revision wins.
        for Rollout { deployment, .. } in model.rollouts.values() {
            newest.insert(&deployment.spec.name, &deployment.phase);
        }
        let mut rollouts = zero_counts(phases().map(|phase| phase.name()));
        for phase in newest.into_values() {
            *rollouts.entry(phase.name()).or_default() += 1;
        }
        let running = model.rollouts.values().map(|rollout| &rollout.deployment);
        let running = running.filter(|deployment| deployment.phase.needs_replicas());
        let pipelines: BTreeSet<_> = running.map(|deployment| &deployment.spec.name).collect();
        Self {
            nodes,
            replicas: count_replicas(model, leases),
            rollouts,
            pipelines: saturating_i64(pipelines.len()),
        }
    }
}

fn count_replicas(model: &Model, leases: &Leases) -> Counts {
    let states = WORKER_STATES.map(WorkerState::name).into_iter();
    let mut counts = zero_counts(states.chain(["placed", "unknown", "unplaced"]));
    for ((_, _, state), count) in count_stage_replicas(model, leases) {
        *counts.entry(state).or_default() += count;
    }
    counts
}

/// Counts the replicas by pipeline, stage and state.
pub(super) fn count_stage_replicas<'a>(
    model: &'a Model,
    leases: &Leases,
) -> BTreeMap<(&'a PipelineName, &'a str, &'static str), i64> {
    let mut workers = HashMap::<(&NodeId, StageKey, ReplicaId), WorkerState>::new();
    let up_nodes = || {
        let is_up = |node: &&Node| node.health == NodeHealth::Up;
        model.nodes.values().filter(is_up)
    };
    for (node, lease) in up_nodes().filter_map(|node| Some((node, leases.get(node)?))) {
        let reported = lease.workers.iter();
        workers.extend(reported.map(|worker| ((&node.id, worker.stage, worker.replica), worker.state)));
    }
    let up_node_ids: BTreeSet<_> = up_nodes().map(|node| &node.id).collect();
    let replica_state = |revision: Revision, placement: &Placement| {
        let stage = StageKey {
            revision,
            stage: placement.stage,
        };
        match workers.get(&(&placement.node, stage, placement.replica)) {
            _ if !up_node_ids.contains(&placement.node) => "unknown",
            Some(state) => state.name(),
            None => "placed",
        }
    };
    let mut counts = BTreeMap::new();
    for deployment in model.rollouts.values().map(|rollout| &rollout.deployment) {
        let spec = &deployment.spec;
        let mut add = |stage: &'a StageSpec, state, count: u32| {
            *counts
                .entry((&spec.name, stage.name.as_str(), state))
                .or_default() += i64::from(count);
        };
        for placement in deployment.request_targets() {
            if let Some(stage) = spec.stage(placement.stage) {
                // A replica on several nodes is ready only if all its ranks are.
                let ranks = placement.group_in(&deployment.placements);
                let mut states = ranks.map(|rank| replica_state(deployment.revision, rank));
                let ready = WorkerState::Ready.name();
                add(stage, states.find(|&state| state != ready).unwrap_or(ready), 1);
            }
        }
        if deployment.phase.needs_replicas() {
            for ((index, stage), placed) in deployment.stages().zip(placed_counts(deployment)) {
                add(
                    stage,
                    "unplaced",
                    deployment.replica_count(index).saturating_sub(placed),
                );
            }
        }
    }
    counts.retain(|_, count| *count > 0);
    counts
}

/// Returns zero for each state, so that metrics also exist for states without items.
fn zero_counts(states: impl IntoIterator<Item = &'static str>) -> Counts {
    states.into_iter().map(|state| (state, 0)).collect()
}

/// The outcome of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RolloutOutcome {
    /// The revision serves.
    Promoted,
    /// The revision failed or was aborted.
    Reverted,
    /// A newer revision was deployed during the rollout.
    Superseded,
    /// The pipeline was deleted.
    Deleted,
}

impl RolloutOutcome {
    pub(crate) const ALL: [Self; 4] = [Self::Promoted, Self::Reverted, Self::Superseded, Self::Deleted];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Promoted => "promoted",
            Self::Reverted => "reverted",
            Self::Superseded => "superseded",
            Self::Deleted => "deleted",
        }
    }

    /// Returns the outcome of a rollout, or `None` while it is in progress.
    fn find(model: &Model, revision: Revision) -> Option<Self> {
        let phase = model
            .rollouts
            .get(&revision)
            .map(|rollout| &rollout.deployment.phase);
        if phase.is_some_and(Phase::is_rollout) {
            return None;
        }
        // Deleting a pipeline also deletes its history.
        let mut logs = model.revision_logs.values();
        let outcome = logs.find_map(|log| Some(&log.find(revision)?.outcome));
        Some(match outcome {
            Some(Outcome::Serving | Outcome::Replaced { .. }) => Self::Promoted,
            Some(Outcome::Superseded { .. }) => Self::Superseded,
            Some(Outcome::Failed { .. }) => Self::Reverted,
            Some(Outcome::Starting | Outcome::Canary | Outcome::Rolling) | None => Self::Deleted,
        })
    }
}

/// The rollouts that were unfinished at the last check.
#[derive(Debug)]
pub(crate) struct ActiveRollouts {
    revisions: BTreeSet<Revision>,
    /// The newest revision at the last check. Later revisions were created since then.
    newest: Option<Revision>,
}

impl ActiveRollouts {
    pub(crate) fn new(model: &Model) -> Self {
        let rollouts = model.rollouts.iter();
        let unfinished = rollouts.filter(|(_, rollout)| rollout.deployment.phase.is_rollout());
        Self {
            revisions: unfinished.map(|(revision, _)| *revision).collect(),
            newest: model.rollouts.last_key_value().map(|(revision, _)| *revision),
        }
    }

    /// Returns the outcomes of all rollouts that have ended since the last call, including those that also
    /// started since then.
    pub(crate) fn take_finished(&mut self, model: &Model) -> Vec<RolloutOutcome> {
        let now = Self::new(model);
        let is_new = |revision: &&Revision| self.newest.is_none_or(|newest| **revision > newest);
        let new = model.rollouts.keys().filter(is_new).copied();
        let ended = self.revisions.iter().copied().chain(new);
        let finished = ended
            .filter_map(|revision| RolloutOutcome::find(model, revision))
            .collect();
        *self = Self {
            newest: now.newest.max(self.newest),
            ..now
        };
        finished
    }
}

#[cfg(test)]
mod tests;
