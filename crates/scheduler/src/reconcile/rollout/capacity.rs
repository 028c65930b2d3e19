//! Decides how a rollout continues if the nodes have no capacity for both revisions.

use std::collections::BTreeSet;

use mosec_types::StageSpec;
use mosec_types::topology::Phase;

use super::share;
use super::step::Update;
use crate::planner::{Coverage, Plan, Unplaced};
use crate::reconcile::placement::fit::{Fit, UpdateRoom};
use crate::reconcile::placement::{in_place, is_placed, placed_counts};
use crate::reconcile::retire;
use crate::reconcile::view::RevisionView;
use crate::state::{Command, Rollout, Step};

impl Update<'_> {
    /// Returns a command that frees capacity, if the replicas of the new revision do not fit while the
    /// serving replicas keep their resources. Tries these changes in order: make the step smaller, remove
    /// replicas of the serving revision, replace the serving revision now. If none of them can help, the
    /// rollout is in place, or not at all.
    pub(super) fn free_capacity(&self) -> Option<Command> {
        let serving = self.serving?;
        let deployment = self.deployment();
        let plan = self.plan();
        let full_stages: BTreeSet<_> = plan
            .unplaced
            .iter()
            .filter(|unplaced| unplaced.lacks_resources())
            .map(|unplaced| unplaced.stage)
            .collect();
        if full_stages.is_empty() {
            return None;
        }
        let step = |replicas, predecessor| {
            self.advance(self.balanced(Step {
                phase: deployment.phase.clone(),
                weight: deployment.weight,
                replicas,
                predecessor,
            }))
        };
        let current = serving.deployment.replica_counts();
        let placed = placed_counts(deployment);
        let ready = self.view.ready_counts();
        let has_stopped = self.view.stopped_predecessor().is_some();
        if has_stopped
            && placed == ready
            && ready
                .iter()
                .zip(self.rollout.minimum())
                .all(|(&ready, minimum)| ready >= minimum)
            && self.rollout.promoted
            && !self.rollout.auto.is_empty()
        {
            // Only replicas that the load of the serving revision had needed are missing.
            return Some(self.set_phase(Phase::Serving));
        }
        if has_stopped || self.stops_first(serving) {
            // Stages that fit start first, so that their errors cause no outage.
            let may_stop = has_stopped || placed == ready;
            let remaining = retire::remaining_replicas(&RevisionView {
                deployment: &serving.deployment,
                ..self.view
            });
            return (may_stop && remaining != current).then(|| step(deployment.replicas.clone(), remaining));
        }
        if self.rollout.time_limit().is_none() && self.in_place_proposal().is_some() {
            let reason = format!("does not fit beside revision {}", serving.deployment.revision);
            return Some(self.fail_unready(reason, &plan));
        }
        if placed != ready && placed != deployment.replicas && !placed.contains(&0) {
            // Reduce the step to the replicas that are already placed.
            return Some(step(placed, current));
        }
        let smallest = smallest_step(&ready, &deployment.replicas, &self.rollout.goal());
        if smallest != deployment.replicas {
            return Some(step(smallest, current));
        }
        let without_one = |is_selected: &dyn Fn(usize) -> bool| -> Vec<u32> {
            let reduce = |(at, &count): (usize, &u32)| count - u32::from(count > 1 && is_selected(at));
            current.iter().enumerate().map(reduce).collect()
        };
        let full_specs = full_stages.iter().filter_map(|&stage| self.spec().stage(stage));
        let full_names: Vec<_> = full_specs.map(|stage| &stage.name).collect();
        let counterparts = without_one(&|at| full_names.contains(&&serving.deployment.spec.stages[at].name));
        let has_counterparts = serving
            .deployment
            .stages()
            .any(|(_, it)| full_names.contains(&&it.name));
        if has_counterparts && counterparts == current && self.can_replace_now() {
            return Some(self.set_phase(Phase::Serving));
        }
        // Another stage gives up a replica only if those with the same names cannot help.
        let others = (0..current.len()).map(|stage| without_one(&|at| at == stage));
        let mut choices = std::iter::once(counterparts).chain(others);
        let helps = |reduced: &Vec<u32>| *reduced != current && self.fits_better_without(&current, reduced);
        match choices.find(helps) {
            Some(reduced) => Some(step(deployment.replicas.clone(), reduced)),
            None => (!has_counterparts && self.can_replace_now()).then(|| self.set_phase(Phase::Serving)),
        }
    }

    /// Gives further replicas to a canary that has begun with fewer than its setting, as far as its weight needs them.
    /// The serving revision may give up those that its own weight does not need. The canary already gets these requests,
    /// so it does not wait for `min_healthy_time` again.
    pub(super) fn grow_canary(&self, serving: &Rollout) -> Option<Command> {
        if !self.is_unpromoted_canary() {
            return None;
        }
        let deployment = self.deployment();
        let goal = self.rollout.goal();
        let limit = match self.spec().rollout.canary.as_ref()?.replicas {
            0 => u32::MAX,
            limit => limit,
        };
        let for_weight = |replicas: u32| replicas * deployment.weight / 100;
        let wanted = |(&count, &goal): (&u32, &u32)| for_weight(goal).min(limit).max(count);
        let wanted = Vec::from_iter(deployment.replicas.iter().zip(&goal).map(wanted));
        let replicas = smallest_step(&deployment.replicas, &wanted, &goal);
        let fits = || {
            let old_goal = serving.goal();
            let kept = |stage: usize| (old_goal[stage] - for_weight(old_goal[stage])).max(1);
            self.with_room(|room| {
                let (evicted, plan) = room.plan(&replicas, kept);
                evicted.is_empty() && plan.unplaced.is_empty()
            })
        };
        (replicas != deployment.replicas && fits()).then(|| {
            self.advance(Step {
                phase: Phase::Canary,
                weight: deployment.weight,
                replicas,
                predecessor: serving.deployment.replicas.clone(),
            })
        })
    }

    /// Returns replicas of a canary to the serving revision, if a lower weight has left that one with too few.
    pub(super) fn shrink_canary(&self) -> Option<Command> {
        let serving = self
            .serving
            .filter(|it| self.is_unpromoted_canary() && it.deployment.activity.is_active())?;
        let deployment = self.deployment();
        let old_goal = serving.goal();
        let for_weight = |replicas: u32| replicas * deployment.weight / 100;
        let current = serving.deployment.replica_counts();
        let lacks_replicas = |(&count, &goal): (&u32, &u32)| count < goal - for_weight(goal);
        if !current.iter().zip(&old_goal).any(lacks_replicas) {
            return None;
        }
        let needed = |(&count, goal): (&u32, u32)| for_weight(goal).max(1).min(count);
        let replicas = Vec::from_iter(deployment.replicas.iter().zip(self.rollout.goal()).map(needed));
        let freed = |stage: usize| deployment.replicas[stage] - replicas[stage];
        let most_freed = (0..replicas.len()).map(freed).max().filter(|&count| count > 0)?;
        let restored = |(at, stage): (usize, &StageSpec)| {
            let added = self.stage_index(&stage.name).map_or(most_freed, freed);
            (current[at] + added).min(old_goal[at]).max(current[at])
        };
        let predecessor = serving
            .deployment
            .spec
            .stages
            .iter()
            .enumerate()
            .map(restored)
            .collect();
        Some(self.advance(Step {
            phase: Phase::Canary,
            weight: deployment.weight,
            replicas,
            predecessor,
        }))
    }

    /// Returns whether the rollout is in place, and the serving revision still has resources that it needs.
    pub(super) fn stops_first(&self, serving: &Rollout) -> bool {
        in_place::is_allowed(self.rollout, serving) && self.needs_in_place()
    }

    /// Returns whether the first step only fits after the serving revision has stopped.
    fn needs_in_place(&self) -> bool {
        self.deployment().phase == Phase::Starting
            && !is_placed(self.deployment())
            && self.with_room(|room| room.fit()) == Fit::InPlace
    }

    fn with_room<T>(&self, ask: impl FnOnce(UpdateRoom<'_>) -> T) -> T {
        let failures = self.view.leases.obstacles();
        ask(UpdateRoom::new(self.view.model, &failures, self.rollout))
    }

    /// Fails a revision that has a share of the requests but no place for a stage, if the serving one can take them.
    pub(super) fn fail_without_room(&self) -> Option<Command> {
        let serving = RevisionView {
            deployment: &self.serving?.deployment,
            ..self.view
        };
        if !self.deployment().phase.accepts_requests() || self.view.can_serve() || !serving.can_serve() {
            return None;
        }
        let plan = self.plan();
        let reason = format!("no longer fits beside revision {}", serving.deployment.revision);
        (plan.coverage == Coverage::Missing).then(|| self.fail_unready(reason, &plan))
    }

    /// Returns a proposal for the user if the rollout needs to stop the serving revision, but may not.
    pub(super) fn in_place_proposal(&self) -> Option<String> {
        (!in_place::may_stop(self.rollout, self.serving?) && self.needs_in_place())
            .then(|| in_place::proposal(self.rollout))
    }

    /// Returns a proposal for the user if the revision would not even fit without the serving one.
    pub(super) fn size_proposal(&self, plan: &Plan) -> Option<String> {
        let can_shrink = self.rollout.minimum().iter().any(|&count| count > 1);
        let lacks_resources = plan.unplaced.iter().any(Unplaced::lacks_resources);
        (can_shrink && lacks_resources && self.with_room(|room| room.fit()) == Fit::No).then(|| {
            "a rollout needs room for all its replicas: add a node, or lower `replicas` (before a restart, with `mosectl scale`)".into()
        })
    }

    /// Returns whether removing replicas of the serving revision would free enough capacity for the new
    /// revision. `current` and `reduced` are the replica counts of the serving revision before and after the
    /// removal.
    ///
    /// The check assumes that the reduced stages have no serving replicas at all, because removing a single
    /// replica may not free enough capacity.
    fn fits_better_without(&self, current: &[u32], reduced: &[u32]) -> bool {
        let size = self.deployment().replica_counts();
        let kept = |stage: usize| {
            if current[stage] == reduced[stage] {
                u32::MAX
            } else {
                0
            }
        };
        self.with_room(|room| {
            room.plan(&size, kept).1.unplaced.len() < room.plan(&size, |_| u32::MAX).1.unplaced.len()
        })
    }

    /// Returns whether the new revision may replace the serving one before all its replicas are ready. This
    /// is necessary if the missing replicas need the capacity of the last serving ones.
    fn can_replace_now(&self) -> bool {
        let accepts_requests = self.rollout.promoted && self.deployment().phase.accepts_requests();
        accepts_requests && self.view.can_serve() && self.with_room(|room| room.fit()) != Fit::No
    }
}

/// Returns the smallest step that makes progress, limited to `wanted`. If some stages have no ready replica,
/// only these stages get a replica. Otherwise, every stage gets at most one more.
fn smallest_step(ready: &[u32], wanted: &[u32], goal: &[u32]) -> Vec<u32> {
    let smallest = if ready.contains(&0) {
        ready.iter().map(|&count| count.max(1)).collect()
    } else {
        share::next_size(ready, goal, 1)
    };
    let limited = |(count, &wanted): (u32, &u32)| count.min(wanted);
    smallest.into_iter().zip(wanted).map(limited).collect()
}
