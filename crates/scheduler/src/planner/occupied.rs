//! Keeps new replicas away from GPUs on which stopping replicas still finish long requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mosec_types::topology::{Node, NodeHealth, Placement};
use mosec_types::{ReplicaId, StageKey};

use super::Planner;

/// Time after which others avoid a stopping replica. Most end sooner, and another node may have to download the model.
pub(crate) const SLOW_STOP: Duration = Duration::from_secs(5);

/// The GPUs of a node that replicas have used for [`SLOW_STOP`] after losing their placements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Occupied {
    /// The hundredths of each GPU, by its number.
    pub(crate) shares: BTreeMap<u32, u32>,
    /// The replicas of the node that do not wait for their GPUs.
    pub(crate) started: BTreeSet<(StageKey, ReplicaId)>,
}

impl Planner<'_> {
    /// Moves the replicas that would wait for occupied GPUs. Those without another place are recorded as blocked.
    pub(super) fn avoid_occupied_gpus(&mut self) {
        let deployment = self.input.deployment;
        let avoid = self.input.avoid;
        let affected = Vec::from_iter(
            self.plan
                .placements
                .iter()
                .filter(|at| self.may_wait(at))
                .cloned(),
        );
        if affected.is_empty() {
            return;
        }
        self.count_usage();
        for (node, occupied) in &avoid.occupied {
            self.usage.add_gpu_shares(node, &occupied.shares);
        }
        for (stage, spec) in deployment.stages() {
            let target = self.stage_to_place(stage, spec);
            for at in affected.iter().filter(|at| at.stage == stage) {
                self.usage.remove(at, &spec.needs);
                let waits = !self.usage.admits(&self.input.nodes[&at.node], at, &spec.needs);
                let is_good = |node: &Node| !avoid.failed.contains(&node.id);
                let place = waits
                    .then(|| self.best_node(&target, at.replica, is_good))
                    .flatten();
                self.usage.add(at, &spec.needs);
                match place {
                    Some(place) => self.move_replica(at, spec, place),
                    None => self.plan.blocked.extend(waits.then(|| at.clone())),
                }
            }
        }
    }

    /// Returns whether a replica has yet to start, and shares a GPU with a stopping one.
    fn may_wait(&self, at: &Placement) -> bool {
        self.input.avoid.occupied.get(&at.node).is_some_and(|occupied| {
            let node = &self.input.nodes[&at.node];
            let revision = self.input.deployment.revision;
            // The replicas of other nodes move anyway.
            node.health == NodeHealth::Up
                // A rank cannot move without the others.
                && at.rank.is_none()
                && !node.draining
                // Its replica still serves on the old node, which must not become its target.
                && !self.input.arriving.contains(at)
                && at.gpus.iter().any(|gpu| occupied.shares.contains_key(gpu))
                && !occupied.started.contains(&(
                    StageKey {
                        revision,
                        stage: at.stage,
                    },
                    at.replica,
                ))
        })
    }
}
