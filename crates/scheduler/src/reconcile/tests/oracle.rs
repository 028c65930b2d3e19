//! Checks that a pipeline serves if it fits, and that its health is what a client sees.
//!
//! It shares no code with the scheduler. It counts whole GPUs, and tries every assignment of stages to nodes.

use std::collections::{BTreeMap, BTreeSet};

use mosec_types::NodeId;
use mosec_types::topology::{Activity, Deployment, Node, Phase, Placement};

use super::network::GATEWAY;
use super::simulation::Simulation;
use crate::state::Rollout;

/// A state that may last only for a limited time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    DownBesideFreeGpus,
    GetsNoTurn,
    HealthyWithoutRoom,
    HealthyWhileCutOff,
    UnhealthyWithRoom,
    UnhealthyWhileServing,
    BlocksDrain,
}

impl Fault {
    /// Returns the seconds for which the state may last after the last operation.
    fn limit(self) -> u32 {
        match self {
            // A lost node is down after 36 s. Then come a start of 10 s, and the pause of a client.
            Self::DownBesideFreeGpus => 60,
            // Each of four pipelines and an update needs a start, a turn of 40 s, and 40 s for its streams.
            Self::GetsNoTurn => 450,
            Self::HealthyWithoutRoom | Self::HealthyWhileCutOff | Self::BlocksDrain => 40,
            Self::UnhealthyWithRoom | Self::UnhealthyWhileServing => 5,
        }
    }
}

/// What the clients do in one second, by the names of their pipelines.
#[derive(Default)]
pub(super) struct Use {
    /// Clients want a result, and get none.
    pub(super) unserved: BTreeSet<&'static str>,
    /// There have been clients recently.
    pub(super) busy: BTreeSet<&'static str>,
}

/// The seconds for which each present fault has lasted.
#[derive(Default)]
pub(super) struct Oracle(BTreeMap<(String, Fault), u32>);

impl Oracle {
    /// Must be called once a second.
    pub(super) fn check(&mut self, sim: &Simulation, used: &Use) -> Result<(), String> {
        let known = std::mem::take(&mut self.0);
        for rollout in sim
            .model
            .rollouts
            .values()
            .filter(|it| it.deployment.phase == Phase::Serving)
        {
            for fault in faults(sim, rollout, used) {
                let key = (rollout.deployment.spec.name.to_string(), fault);
                let seconds = known.get(&key).unwrap_or(&0) + 1;
                if seconds > fault.limit() {
                    return Err(format!("{fault:?} of {}", key.0));
                }
                self.0.insert(key, seconds);
            }
        }
        Ok(())
    }

    pub(super) fn oldest_fault(&self) -> u32 {
        self.0.values().copied().max().unwrap_or(0)
    }
}

fn faults(sim: &Simulation, rollout: &Rollout, used: &Use) -> Vec<Fault> {
    let own = &rollout.deployment;
    let name = own.spec.name.as_str();
    let (responds, outage) = (sim.responds(name), sim.outage(name));
    let open = |node: &Node| is_open(sim, node);
    // While starts fail, the leader cannot know that a node has recovered.
    let all_work = sim.model.nodes.keys().all(|node| !sim.fails_on(own, node));
    let working = |node: &Node| {
        let has_failed = sim.failed_starts.contains(&(own.revision, node.id.clone()));
        is_connected(sim, node) && open(node) && (all_work || !(has_failed || sim.fails_on(own, &node.id)))
    };
    // Pipelines keep their replicas during a rollout, except beside a canary that waits for its promotion.
    let is_steady = |other: &Deployment| {
        let update = sim.model.rolling_out(&other.spec.name);
        update.is_none_or(|it| it.deployment.phase == Phase::Canary && !it.promoted)
    };
    let is_idle = |other: &Deployment| is_steady(other) && !used.busy.contains(other.spec.name.as_str());
    let update = sim.model.rolling_out(&own.spec.name);
    let has_given_way = update.is_some_and(|it| it.deployment.spec.rollout.in_place);
    // A revision starts again only after its own streams have ended.
    let is_finishing = sim.draining.keys().any(|(it, _)| {
        sim.model
            .rollouts
            .get(it)
            .is_some_and(|it| it.deployment.spec.name == own.spec.name)
    });
    let waits = used.unserved.contains(name) && !has_given_way && !is_finishing;
    let available = |node: &Node| working(node) && sim.draining.keys().all(|(_, at)| at.node != node.id);
    // Free GPUs may be reserved for another pipeline that waits.
    let others_wait = used.unserved.len() > 1
        || sim
            .model
            .rollouts
            .values()
            .any(|it| it.deployment.spec.name != own.spec.name && lacks_replicas(sim, it));
    // Such a replica keeps its place if the node is drained before it has started.
    let follows_stream = own
        .placements
        .iter()
        .any(|at| sim.draining.keys().any(|(_, old)| old.node == at.node));
    let is_stopped = own.activity == Activity::Stopped && update.is_none();
    let blocks_drain = |at: &Placement| {
        let is_elsewhere = |other: &&Placement| {
            other.stage == at.stage
                && open(&sim.model.nodes[&other.node])
                && is_connected(sim, &sim.model.nodes[&other.node])
                && sim.is_ready(own.revision, other)
        };
        sim.model.nodes.get(&at.node).is_some_and(|node| node.draining)
            && own.placements.iter().filter(is_elsewhere).count() >= rollout.minimum_of(at.stage) as usize
    };
    let found = [
        (
            Fault::DownBesideFreeGpus,
            waits && !others_wait && fits(sim, own, available, is_idle),
        ),
        (Fault::GetsNoTurn, waits && fits(sim, own, available, is_steady)),
        (
            Fault::HealthyWithoutRoom,
            !responds
                && !follows_stream
                && outage.is_none()
                && update.is_none()
                && !fits(sim, own, open, |_| true),
        ),
        (
            Fault::UnhealthyWithRoom,
            is_stopped
                && outage.is_some()
                && !used.busy.contains(name)
                && fits(sim, own, |it| open(it) && is_connected(sim, it), is_steady),
        ),
        (
            Fault::HealthyWhileCutOff,
            !responds && outage.is_none() && update.is_none() && own.activity.is_active(),
        ),
        (Fault::UnhealthyWhileServing, responds && outage.is_some()),
        (
            Fault::BlocksDrain,
            own.activity.is_active() && is_steady(own) && own.placements.iter().any(blocks_drain),
        ),
    ];
    found
        .into_iter()
        .filter_map(|(fault, is_present)| is_present.then_some(fault))
        .collect()
}

fn is_open(sim: &Simulation, node: &Node) -> bool {
    !node.draining && !sim.lost_nodes.contains(&node.id)
}

/// Returns whether the gateway and all agents can connect to a node.
fn is_connected(sim: &Simulation, node: &Node) -> bool {
    let mut upstreams = sim.model.nodes.keys().map(NodeId::as_str).chain([GATEWAY]);
    upstreams.all(|from| sim.network.passes(from, node.id.as_str()))
}

fn is_lasting(sim: &Simulation, at: &Placement) -> bool {
    let node = &sim.model.nodes[&at.node];
    is_open(sim, node) && is_connected(sim, node)
}

fn lacks_replicas(sim: &Simulation, rollout: &Rollout) -> bool {
    let it = &rollout.deployment;
    let placed = it.placements.iter().filter(|at| is_lasting(sim, at));
    it.phase.needs_replicas() && (placed.count() as u32) < it.replicas.iter().sum()
}

/// Returns whether one replica of each stage fits on the `usable` nodes, if the `selected` revisions give way as far as
/// their settings allow.
fn fits(
    sim: &Simulation,
    own: &Deployment,
    usable: impl Fn(&Node) -> bool,
    selected: impl Fn(&Deployment) -> bool,
) -> bool {
    let nodes = sim.model.nodes.values().filter(|node| usable(node));
    let mut free = BTreeMap::from_iter(nodes.map(|node| (&node.id, node.capacity.gpus.len())));
    let mut extras = Vec::new();
    for rollout in sim
        .model
        .rollouts
        .values()
        .filter(|it| it.deployment.revision != own.revision)
    {
        let other = &rollout.deployment;
        let yields =
            other.spec.name != own.spec.name && other.spec.priority <= own.spec.priority && selected(other);
        if !other.phase.needs_replicas() || (yields && other.spec.idle_timeout.is_some()) {
            continue;
        }
        for at in &other.placements {
            free.entry(&at.node).and_modify(|count| *count -= at.gpus.len());
        }
        for (stage, _) in other.stages().filter(|_| yields && other.phase == Phase::Serving) {
            let stays = |at: &&Placement| at.stage == stage && is_lasting(sim, at);
            let replicas = other.placements.iter().filter(stays);
            let (ready, unready): (Vec<_>, Vec<_>) =
                replicas.partition(|at| sim.is_ready(other.revision, at));
            let mut needed = rollout.minimum_of(stage) as usize;
            for replicas in [ready, unready] {
                let kept = needed.min(replicas.len());
                extras.extend(std::iter::repeat_n(replicas.clone(), replicas.len() - kept));
                needed -= kept;
            }
        }
    }
    let needs = Vec::from_iter(
        own.spec
            .stages
            .iter()
            .map(|stage| stage.needs.gpus as usize / 100),
    );
    fits_without(&needs, &free, &extras, &[])
}

/// Tries each way to remove one more replica from each list of `extras`.
fn fits_without(
    needs: &[usize],
    free: &BTreeMap<&NodeId, usize>,
    extras: &[Vec<&Placement>],
    removed: &[&Placement],
) -> bool {
    let Some((choices, extras)) = extras.split_first() else {
        let freed = |node| {
            removed
                .iter()
                .filter(|at| &at.node == node)
                .map(|at| at.gpus.len())
                .sum::<usize>()
        };
        return can_assign(
            needs,
            &Vec::from_iter(free.iter().map(|(&node, count)| count + freed(node))),
        );
    };
    let mut choices = choices.iter().filter(|at| !removed.contains(at));
    choices.any(|&at| fits_without(needs, free, extras, &[removed, &[at]].concat()))
}

fn can_assign(needs: &[usize], free: &[usize]) -> bool {
    let Some((&need, others)) = needs.split_first() else {
        return true;
    };
    (0..free.len()).filter(|&node| free[node] >= need).any(|node| {
        let mut rest = free.to_vec();
        rest[node] -= need;
        can_assign(others, &rest)
    })
}
