//! Finds one place for each stage if the revision's own replicas are in the way.

use std::collections::BTreeSet;

use mosec_types::topology::Placement;
use mosec_types::{NodeId, StageIndex, StageSpec};

use super::{Input, Planner};

/// Returns one placement for each stage, and the current placements that fit beside them. No new one is on an `excluded` node.
///
/// Stages that have a replica come first, so that they can keep it. A stage that finds no place is first in the next attempt.
pub(super) fn rearrange(input: Input<'_>, excluded: &BTreeSet<NodeId>) -> Option<Vec<Placement>> {
    let deployment = input.deployment;
    let mut stages = Vec::from_iter(
        deployment
            .stages()
            .filter(|&(stage, _)| deployment.replica_count(stage) > 0),
    );
    let mut attempt = Attempt::new(input);
    stages.sort_by_cached_key(|&(stage, spec)| attempt.best_current(stage, spec).is_none());
    for _ in 0..stages.len() {
        match stages
            .iter()
            .position(|&(stage, spec)| attempt.place_one(stage, spec, excluded).is_none())
        {
            None => return Some(attempt.keep_others()),
            Some(0) => break,
            Some(failed) => stages[..=failed].rotate_right(1),
        }
        attempt = Attempt::new(input);
    }
    None
}

struct Attempt<'a> {
    planner: Planner<'a>,
    /// The placements that the revision does not have yet.
    added: Vec<Placement>,
}

impl<'a> Attempt<'a> {
    fn new(input: Input<'a>) -> Self {
        let mut planner = Planner::new(input, &input.deployment.placements);
        planner.usage = input.usage.clone();
        Self {
            planner,
            added: Vec::new(),
        }
    }

    fn place_one(&mut self, stage: StageIndex, spec: &StageSpec, excluded: &BTreeSet<NodeId>) -> Option<()> {
        if let Some(kept) = self.best_current(stage, spec) {
            self.planner.add_placement(kept.clone(), spec);
            return Some(());
        }
        let replica = self.planner.select_replicas(stage, spec).into_keys().next()?;
        let target = self.planner.stage_to_place(stage, spec);
        let (node, gpus) = self
            .planner
            .best_node(&target, replica, |node| !excluded.contains(&node.id))?;
        let placement = Placement {
            stage,
            replica,
            node,
            gpus,
            rank: None,
        };
        self.added.push(placement.clone());
        self.planner.add_placement(placement, spec);
        Some(())
    }

    fn best_current(&self, stage: StageIndex, spec: &StageSpec) -> Option<&'a Placement> {
        let current = self.planner.select_replicas(stage, spec).into_values().flatten();
        let ranked = current
            .filter(|at| self.may_stay(at, spec))
            .map(|at| (self.planner.defects(at, spec), at));
        let ([is_lost, is_stuck, ..], best) = ranked.min()?;
        (!is_lost && !is_stuck).then_some(best)
    }

    fn may_stay(&self, at: &Placement, spec: &StageSpec) -> bool {
        let has_room = || {
            self.planner
                .usage
                .admits(&self.planner.input.nodes[&at.node], at, &spec.needs)
        };
        let displaces = |new: &Placement| {
            (new.stage, new.replica) == (at.stage, at.replica) || (new.node == at.node && !has_room())
        };
        self.planner.is_allowed(at, spec) && !self.added.iter().any(displaces)
    }

    fn keep_others(mut self) -> Vec<Placement> {
        let first = self.planner.plan.placements.clone();
        let deployment = self.planner.input.deployment;
        for (stage, spec) in deployment.stages() {
            for at in self.planner.select_replicas(stage, spec).into_values().flatten() {
                if !first.contains(at) && self.may_stay(at, spec) {
                    self.planner.add_placement(at.clone(), spec);
                }
            }
        }
        self.planner.plan.placements
    }
}
