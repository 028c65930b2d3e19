//! Closes the gaps in the numbers of replicas that a smaller size has left, because programs may use `worker_id` as an index.

use std::collections::BTreeSet;

use mosec_types::topology::{Deployment, Node, Phase, Placement};
use mosec_types::{ReplicaId, StageIndex, StageSpec};

use super::Planner;

/// Returns whether a replica stays only until one with a lower number is ready.
pub(crate) fn is_substitute(deployment: &Deployment, at: &Placement) -> bool {
    at.replica.0 > deployment.replica_count(at.stage) && deployment.phase == Phase::Serving
}

/// Returns whether this is a substitute whose successor already has a place.
pub(crate) fn is_replaced(deployment: &Deployment, at: &Placement) -> bool {
    let lower = deployment
        .placements
        .iter()
        .filter(|it| it.stage == at.stage && it.replica < at.replica);
    is_substitute(deployment, at)
        && BTreeSet::from_iter(lower.map(|it| it.replica)).len()
            >= deployment.replica_count(at.stage).max(1) as usize
}

impl Planner<'_> {
    /// Places the lowest missing number beside the substitutes, if resources are free.
    pub(super) fn close_gap(&mut self, stage: StageIndex, spec: &StageSpec) -> Option<()> {
        let input = self.input;
        let count = self.input.deployment.replica_count(stage);
        let planned = || self.plan.placements.iter().filter(|at| at.stage == stage);
        planned().find(|at| is_substitute(input.deployment, at) && input.ready.contains(at))?;
        // A rollout needs the resources that the stage has given up.
        if input.goal.get(usize::from(stage.0)) != Some(&count) || !self.plan.unplaced.is_empty() {
            return None;
        }
        let numbers = BTreeSet::from_iter(planned().map(|at| at.replica));
        let replica = (1..=count).map(ReplicaId).find(|it| !numbers.contains(it))?;
        self.count_usage();
        let doubtful = &input.avoid.partitions.doubtful;
        let is_starting = |at: &&Placement| {
            let [is_lost, is_stuck, _, is_suspect, is_drained] = self.defects(at, spec);
            !(is_lost || is_stuck || is_suspect || is_drained || doubtful.contains(&at.node))
                && self.usage.admits(&input.nodes[&at.node], at, &spec.needs)
        };
        let mut current = self
            .current
            .iter()
            .filter(|at| (at.stage, at.replica) == (stage, replica));
        let is_good = |node: &Node| !input.avoid.failed.contains(&node.id) && !doubtful.contains(&node.id);
        let (node, gpus) = match current.find(is_starting) {
            Some(at) => (at.node.clone(), at.gpus.clone()),
            None => self.best_node(&self.stage_to_place(stage, spec), replica, is_good)?,
        };
        self.add_placement(
            Placement {
                stage,
                replica,
                node,
                gpus,
                rank: None,
            },
            spec,
        );
        Some(())
    }
}
