//! Places the replicas of a stage with `nodes`: all ranks of a replica, or none (ADR 110).
//!
//! A group is one placement for each rank, on different nodes. It is never repaired. If one of its ranks has to leave its
//! node, the replica gets a new group, which may use some of the same nodes.

use std::collections::BTreeMap;

use mosec_types::topology::{Node, NodeHealth, Placement, Rank, RunPhase};
use mosec_types::{NodeId, ReplicaId, StageIndex, StageSpec};

use super::unplaced::NodeShortage;
use super::{Obstacle, Planner};

type Group<'a> = Vec<&'a Placement>;

/// A replica that needs a new group.
pub(super) struct GroupToPlace<'a> {
    replica: ReplicaId,
    /// Differs from the numbers of its current groups.
    number: u32,
    /// The group that it keeps if it fits nowhere else. Empty if it has none that could run.
    old: Group<'a>,
}

impl<'a> Planner<'a> {
    /// Keeps the stage's groups that may stay, and returns the replicas that need a new one.
    pub(super) fn keep_groups(&mut self, stage: StageIndex, spec: &StageSpec) -> Vec<GroupToPlace<'a>> {
        let replicas = self.select_replicas(stage, spec).into_iter();
        replicas
            .filter_map(|(replica, placements)| self.keep_group(spec, replica, placements))
            .collect()
    }

    fn keep_group(
        &mut self,
        spec: &StageSpec,
        replica: ReplicaId,
        placements: Vec<&'a Placement>,
    ) -> Option<GroupToPlace<'a>> {
        let mut groups = BTreeMap::<u32, Group<'a>>::new();
        for at in placements {
            groups
                .entry(at.rank.map_or(0, |rank| rank.group))
                .or_default()
                .push(at);
        }
        let number = groups.keys().last().map_or(1, |last| last.wrapping_add(1));
        let mut viable = Vec::from_iter(groups.into_values().filter(|group| self.can_run(group, spec)));
        viable.sort_by_key(|group| !self.serves(group));
        let (leaving, staying): (Vec<_>, Vec<_>) = viable.into_iter().partition(|it| self.must_leave(it));
        let mut leaving = leaving.into_iter();
        let Some(kept) = staying.first() else {
            let old = leaving.next().unwrap_or_default();
            self.add_group(&old, spec);
            return Some(GroupToPlace { replica, number, old });
        };
        self.add_group(kept, spec);
        if !self.is_ready(kept)
            && let Some(old) = leaving.find(|old| self.serves(old))
        {
            self.add_group(&old, spec);
        }
        None
    }

    /// Returns whether a group has all its ranks. Without one of them, the others would only block their GPUs.
    fn can_run(&self, group: &Group<'_>, spec: &StageSpec) -> bool {
        let mut numbers = Vec::from_iter(group.iter().filter_map(|at| Some(at.rank?.number)));
        numbers.sort_unstable();
        let may_stay = |at: &&Placement| {
            self.is_allowed(at, spec) && self.input.nodes[&at.node].health != NodeHealth::Down
        };
        numbers.into_iter().eq(0..spec.nodes().unwrap_or(1)) && group.iter().all(may_stay)
    }

    fn must_leave(&self, group: &Group<'_>) -> bool {
        self.is_stuck(group) || self.is_displaced(group)
    }

    fn is_stuck(&self, group: &Group<'_>) -> bool {
        group.iter().any(|at| self.input.avoid.stuck.contains(at))
    }

    fn is_displaced(&self, group: &Group<'_>) -> bool {
        let has_to_move =
            |at: &&Placement| self.input.nodes[&at.node].draining || self.input.avoid.is_stranded(at);
        group.iter().any(has_to_move)
    }

    fn is_ready(&self, group: &Group<'_>) -> bool {
        group.iter().all(|at| self.input.ready.contains(at))
    }

    /// Returns whether a group probably answers requests. This uses the state, because a new leader has no reports yet.
    fn serves(&self, group: &Group<'_>) -> bool {
        let works = |at: &&Placement| {
            at.run().is_some_and(|run| run.phase == RunPhase::Serving) && !self.input.avoid.is_stranded(at)
        };
        group.iter().all(works) && !self.is_stuck(group)
    }

    pub(super) fn place_groups(
        &mut self,
        stage: StageIndex,
        spec: &StageSpec,
        replicas: Vec<GroupToPlace<'a>>,
    ) {
        for pending in replicas {
            let Err(shortage) = self.place_group(stage, spec, &pending) else {
                continue;
            };
            // As with other replicas, the status of one that cannot start shows its error instead.
            if pending.old.is_empty() || self.is_displaced(&pending.old) {
                self.record_unplaced_group(stage, spec, &pending, shortage);
            }
        }
    }

    fn place_group(
        &mut self,
        stage: StageIndex,
        spec: &StageSpec,
        pending: &GroupToPlace<'a>,
    ) -> Result<(), NodeShortage> {
        let old = &pending.old;
        if !old.is_empty() && self.serves(old) {
            let beside = self.add_new_group(stage, spec, pending, |node| !has_node(old, &node.id));
            // With few nodes, the new group needs some of the old ones. Another replica must then take the requests.
            if beside.is_ok() || !self.has_other_serving(stage, pending.replica) {
                return beside;
            }
        }
        for at in old {
            self.usage.remove(at, &spec.needs);
            self.layout.remove(at, spec, &self.input.nodes[&at.node]);
            self.plan.placements.retain(|other| other != *at);
        }
        let failed = &self.input.avoid.failed;
        let is_stuck = self.is_stuck(old);
        self.add_new_group(stage, spec, pending, |node| {
            !(is_stuck && failed.contains(&node.id))
        })
        .inspect_err(|_| self.add_group(old, spec))
    }

    fn has_other_serving(&self, stage: StageIndex, replica: ReplicaId) -> bool {
        let planned = &self.plan.placements;
        let mut others = planned
            .iter()
            .filter(|at| at.stage == stage && at.replica != replica);
        let is_up = |at: &&Placement| self.input.nodes[&at.node].health == NodeHealth::Up;
        others.any(|at| {
            let group = Vec::from_iter(at.group_in(planned));
            self.serves(&group) && group.iter().all(is_up)
        })
    }

    /// Adds a group on the best of the `allowed` nodes, if enough of them have room.
    fn add_new_group(
        &mut self,
        stage: StageIndex,
        spec: &StageSpec,
        pending: &GroupToPlace<'_>,
        allowed: impl Fn(&Node) -> bool,
    ) -> Result<(), NodeShortage> {
        let wanted = spec.nodes().unwrap_or(1);
        let target = self.stage_to_place(stage, spec);
        let mut ranks: Vec<Placement> = Vec::new();
        for number in 0..wanted {
            let is_free = |node: &Node| allowed(node) && ranks.iter().all(|at| at.node != node.id);
            let (node, gpus) = self
                .best_node(&target, pending.replica, is_free)
                .ok_or(NodeShortage {
                    wanted,
                    found: number,
                    gpus: spec.needs.gpus,
                })?;
            let rank = Rank {
                number,
                group: pending.number,
                run: None,
            };
            ranks.push(Placement {
                stage,
                replica: pending.replica,
                node,
                gpus,
                rank: Some(rank),
            });
        }
        self.add_group(&ranks.iter().collect(), spec);
        Ok(())
    }

    fn add_group(&mut self, group: &Group<'_>, spec: &StageSpec) {
        for &at in group {
            self.add_placement(at.clone(), spec);
        }
    }

    fn record_unplaced_group(
        &mut self,
        stage: StageIndex,
        spec: &StageSpec,
        pending: &GroupToPlace<'_>,
        shortage: NodeShortage,
    ) {
        let mut unplaced = self.explain_unplaced(stage, spec, pending.replica);
        unplaced.shortage = Some(shortage);
        for at in &pending.old {
            match unplaced.reasons.iter_mut().find(|(node, _)| *node == at.node) {
                Some((_, reason @ Obstacle::Full(_))) => *reason = Obstacle::HasRank,
                Some(_) => {}
                None => unplaced.reasons.push((at.node.clone(), Obstacle::HasRank)),
            }
        }
        self.plan.unplaced.push(unplaced);
    }
}

fn has_node(group: &Group<'_>, node: &NodeId) -> bool {
    group.iter().any(|at| at.node == *node)
}

#[cfg(test)]
mod tests;
