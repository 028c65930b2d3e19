//! Plans only the revisions that a change can affect (ADR 50). Does not read the clock: the caller passes `now`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use mosec_types::feature::Feature;
use mosec_types::topology::{Deployment, Node, NodeHealth, Phase, Placement};
use mosec_types::{NodeId, PipelineSpec, Revision};

use super::{in_place, placement_command, plan_with_usage};
use crate::planner::failures::StartFailures;
use crate::planner::gaps::is_substitute;
use crate::planner::{Coverage, Usage};
use crate::reconcile::view::view_of;
use crate::reports::lease::Leases;
use crate::state::{Command, Format, Model, Rollout};

/// Places that a waiting revision will get. Only revisions that are earlier in the queue may take them.
#[derive(Clone, PartialEq)]
pub(crate) struct Reservation {
    pub(crate) revision: Revision,
    pub(crate) spec: Arc<PipelineSpec>,
    pub(crate) placements: Vec<Placement>,
}

/// The resources that waiting revisions will get.
#[derive(Clone, PartialEq, Default)]
pub(crate) struct Reservations {
    /// In the order of the queue.
    pub(crate) places: Vec<Reservation>,
    /// The replicas that give way to them.
    pub(crate) evicted: BTreeMap<Revision, BTreeSet<Placement>>,
}

/// The inputs of the leader's earlier plans, and the revisions that need another one.
#[derive(Default)]
pub struct PlacementTracker {
    /// Version and format of the state that `nodes` and `rollouts` are copies of.
    state: Option<(u64, Format)>,
    nodes: BTreeMap<NodeId, Node>,
    rollouts: BTreeMap<Revision, Rollout>,
    failures: StartFailures,
    /// Resources that `rollouts` use.
    usage: Usage,
    reservations: Reservations,
    /// Revisions to plan now.
    due: BTreeSet<Revision>,
    /// Revisions with a replica that needs another place. They are due when a replica has left its node.
    waiting: BTreeMap<Revision, Coverage>,
}

impl PlacementTracker {
    /// Returns the next change of placements, if any. Placements change one at a time, because each plan depends on the
    /// previous ones.
    pub fn next_placement(&mut self, model: &Model, leases: &Leases, now: Instant) -> Option<Command> {
        self.observe_state(model);
        self.observe_failures(leases.start_failures(now));
        let running = |revision: &Revision| {
            let rollout = model.rollouts.get(revision);
            rollout.filter(|rollout| rollout.deployment.phase.needs_replicas())
        };
        self.due.retain(|revision| running(revision).is_some());
        let mut due: Vec<_> = self.due.iter().filter_map(running).collect();
        if due.len() > 1 {
            // Other pipelines must not take the resources that one revision passes to another.
            let first = in_place::pipelines_in_transition(model);
            due.sort_by_cached_key(|Rollout { deployment, .. }| {
                let is_up = |at: &&Placement| {
                    model
                        .nodes
                        .get(&at.node)
                        .is_some_and(|it| it.health != NodeHealth::Down)
                };
                let stages =
                    BTreeSet::from_iter(deployment.placements.iter().filter(is_up).map(|at| at.stage));
                let spec = &deployment.spec;
                let phase = &deployment.phase;
                let is_down = phase.accepts_requests() && stages.len() < spec.stages.len();
                (!first.contains(&spec.name), Reverse(spec.priority), !is_down)
            });
        }
        due.into_iter().find_map(|rollout| {
            let view = view_of(model, leases, rollout, now);
            // A drained node may still serve its moving replicas if it has not reported to this leader yet, or if it misses
            // some heartbeats while it leaves. The same applies to substitutes.
            let may_be_ready = |placement: &&Placement| {
                model
                    .nodes
                    .get(&placement.node)
                    .filter(|node| node.draining || is_substitute(&rollout.deployment, placement))
                    .is_some_and(|node| {
                        let is_late =
                            node.health == NodeHealth::Suspect && model.leaving_nodes.contains(&node.id);
                        is_late || self.failures.unreported.contains(&node.id)
                    })
            };
            let presumed = rollout.deployment.placements.iter().filter(may_be_ready);
            let mut ready = BTreeSet::from_iter(view.ready_placements().chain(presumed).cloned());
            // They also outlast a pause of their links.
            let served = BTreeSet::from_iter(ready.iter().map(|at| at.stage));
            let stays = |at: &&Placement| {
                model.nodes[&at.node].draining
                    || (is_substitute(&rollout.deployment, at) && !served.contains(&at.stage))
            };
            ready.extend(view.running_placements().filter(stays).cloned());
            self.plan(model, rollout, &ready)
        })
    }

    /// Sets the reservations for the next plans. Returns whether these may differ from the earlier ones.
    pub(crate) fn reserve(&mut self, reservations: &Reservations) -> bool {
        if self.reservations == *reservations {
            return false;
        }
        self.reservations = reservations.clone();
        self.due.extend(self.waiting.keys());
        !self.waiting.is_empty()
    }

    /// Returns the resources that all revisions used at the last call of [`Self::next_placement`].
    pub(crate) fn usage(&self) -> &Usage {
        &self.usage
    }

    pub(crate) fn failures(&self) -> &StartFailures {
        &self.failures
    }

    /// Returns whether the last plan of a revision has left a replica without a suitable place.
    pub(crate) fn is_waiting(&self, revision: Revision) -> bool {
        self.waiting.contains_key(&revision)
    }

    pub(crate) fn coverage(&self, revision: Revision) -> Coverage {
        self.waiting.get(&revision).copied().unwrap_or_default()
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    fn observe_state(&mut self, model: &Model) {
        let state = (model.version, model.format);
        if self.state == Some(state) {
            return;
        }
        if self.nodes != model.nodes {
            // A change of a node can affect each revision.
            *self = Self {
                nodes: model.nodes.clone(),
                reservations: std::mem::take(&mut self.reservations),
                ..Self::default()
            };
        }
        let mut may_have_room = self.state.is_some_and(|(_, format)| format != model.format);
        self.state = Some(state);
        self.rollouts.retain(|revision, known| {
            let current = model.rollouts.get(revision);
            let is_current = current == Some(known);
            if !is_current {
                let Deployment { spec, placements, .. } = &known.deployment;
                self.usage.remove_all(spec, placements);
                self.waiting.remove(revision);
                let kept = current.map_or(&[][..], |it| &it.deployment.placements);
                may_have_room |= placements.iter().any(|at| kept.binary_search(at).is_err());
            }
            is_current
        });
        if may_have_room {
            self.due.extend(self.waiting.keys());
        }
        for (&revision, rollout) in &model.rollouts {
            self.rollouts.entry(revision).or_insert_with(|| {
                self.usage
                    .add_all(&rollout.deployment.spec, &rollout.deployment.placements);
                self.due.insert(revision);
                rollout.clone()
            });
        }
    }

    fn observe_failures(&mut self, failures: StartFailures) {
        let known = &self.failures;
        if *known == failures {
            return;
        }
        // The first heartbeat of each node reports its features. They matter to few revisions.
        let affects_all = known.stuck != failures.stuck
            || known.nodes != failures.nodes
            || known.partitions != failures.partitions;
        let may_lose_replicas = known.outdated != failures.outdated;
        let has_other_stops = known.occupied != failures.occupied;
        let is_occupied = |at: &Placement| failures.occupied.contains_key(&at.node);
        for (revision, rollout) in &self.rollouts {
            if has_other_stops && rollout.deployment.placements.iter().any(is_occupied) {
                self.due.insert(*revision);
            }
            let may_change = may_lose_replicas || self.waiting.contains_key(revision);
            if affects_all || (may_change && !Feature::needed_by(&rollout.deployment.spec).is_empty()) {
                self.due.insert(*revision);
            }
        }
        self.failures = failures;
    }

    /// Plans one revision. It stays due until its plan changes nothing, because a command may get lost.
    fn plan(&mut self, model: &Model, rollout: &Rollout, ready: &BTreeSet<Placement>) -> Option<Command> {
        let deployment = &rollout.deployment;
        let mut avoid = self.failures.to_avoid(deployment);
        avoid.evicted = self
            .reservations
            .evicted
            .get(&deployment.revision)
            .cloned()
            .unwrap_or_default();
        self.usage.remove_all(&deployment.spec, &deployment.placements);
        let earlier = || {
            self.reservations
                .places
                .iter()
                .take_while(|it| it.revision != deployment.revision)
        };
        earlier().for_each(|it| self.usage.add_all(&it.spec, &it.placements));
        let plan = plan_with_usage(model, rollout, ready, &self.usage, &avoid);
        earlier().for_each(|it| self.usage.remove_all(&it.spec, &it.placements));
        self.usage.add_all(&deployment.spec, &deployment.placements);
        let command = placement_command(model, deployment, &plan.placements);
        if command.is_none() {
            if !has_moving_replica(deployment) && plan.blocked.is_empty() {
                self.due.remove(&deployment.revision);
            }
            self.waiting.remove(&deployment.revision);
            let needs_later_format = plan.placements != deployment.placements;
            let is_blocked = deployment.phase == Phase::Serving && plan.coverage == Coverage::Doubtful;
            if needs_later_format || is_blocked || !plan.unplaced.is_empty() || !avoid.stuck.is_empty() {
                self.waiting.insert(deployment.revision, plan.coverage);
            }
        }
        command
    }
}

/// Returns whether a replica has two placements or a substitute. The old one is removed as soon as the new one is ready.
fn has_moving_replica(deployment: &Deployment) -> bool {
    // Placements are sorted by stage and replica.
    let replicas = || deployment.request_targets().map(|at| (at.stage, at.replica));
    replicas().zip(replicas().skip(1)).any(|(one, next)| one == next)
        || deployment
            .placements
            .iter()
            .any(|at| is_substitute(deployment, at))
}

#[cfg(test)]
mod tests {
    use super::super::next_placement;
    use super::*;
    use crate::fixtures::{
        RandomChanges, deploy, gpu_stage, model, new_leases, pipeline, placement, rollout, stage, up_node,
    };
    use crate::state::apply;

    mod slow {
        use super::*;

        #[test]
        fn earlier_plans_never_change_a_decision() {
            let mut commands = 0;
            for seed in 0..30 {
                let (mut cluster, mut tracker) = (RandomChanges::new(seed), PlacementTracker::default());
                for step in 0..400 {
                    let RandomChanges {
                        model, leases, now, ..
                    } = &cluster;
                    let command = tracker.next_placement(model, leases, *now);
                    assert_eq!(
                        command,
                        next_placement(model, leases, *now),
                        "seed {seed}, step {step}"
                    );
                    // Some commands get lost.
                    match command.filter(|_| step % 7 != 0) {
                        Some(command) => {
                            commands += 1;
                            cluster.apply(command);
                        }
                        None => cluster.change(),
                    }
                }
            }
            assert!(commands > 500, "{commands}");
        }
    }

    #[test]
    fn a_moving_replica_stays_on_its_drained_node_while_reports_are_missing() {
        let spec = pipeline("p", vec![stage("s", 1)]);
        let moving = vec![placement(0, 1, "a"), placement(0, 1, "b")];
        let mut drained = up_node("a");
        drained.draining = true;
        let mut model = model(
            9,
            [drained, up_node("b")],
            vec![rollout(5, &spec, Phase::Serving, moving)],
        );
        let now = Instant::now();
        let mut leases = new_leases(&model, now);
        assert_eq!(next_placement(&model, &leases, now), None, "the leader is new");

        let leaving = model.nodes.values_mut().next().unwrap();
        leases
            .renew(Some(leaving), leaving.incarnation, Vec::new(), now)
            .unwrap();
        leaving.health = NodeHealth::Suspect;
        model.leaving_nodes.insert(leaving.id.clone());
        assert_eq!(next_placement(&model, &leases, now), None, "heartbeats are late");
    }

    #[test]
    fn a_deployment_plans_no_other_revision() {
        let spec = |number| pipeline(&format!("p{number}"), vec![stage("s", 1)]);
        let placed = |number| rollout(number, &spec(number), Phase::Serving, vec![placement(0, 1, "a")]);
        let mut model = model(50, [up_node("a")], (1..=50).map(placed).collect());
        let lacks_gpu = rollout(
            0,
            &pipeline("gpu", vec![gpu_stage("s", 1)]),
            Phase::Serving,
            Vec::new(),
        );
        model.rollouts.insert(Revision(0), lacks_gpu);
        let (mut tracker, now) = (PlacementTracker::default(), Instant::now());
        assert_eq!(
            tracker.next_placement(&model, &new_leases(&model, now), now),
            None
        );
        apply(&mut model, 51, deploy(&spec(51), 1000).into());
        tracker.observe_state(&model);
        assert_eq!(tracker.due, [Revision(51)].into());
        assert!(tracker.is_waiting(Revision(0)));
    }
}
