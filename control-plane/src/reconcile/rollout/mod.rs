//! Decides where replicas of revisions go, and how a revision replaces another one. Does not read the clock:
//! the caller passes `now`.
//!
//! A rollout proceeds in steps. Each step sets the number of replicas of each stage of the new revision. Once
//! they have been ready for long enough, the next step sends more requests to the new revision. It also
//! removes the same number of replicas from the serving revision. If there is no capacity for both, the
//! serving revision loses replicas first. It keeps at least one replica of each stage until the new revision
//! replaces it, unless the rollout is [`in_place`].

mod capacity;
pub mod in_place;
pub(crate) mod step;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use mosec_types::feature::Features;
use mosec_types::topology::{Deployment, Phase, Placement};
use mosec_types::{NodeId, ResourceRequirements, Revision};

use super::place::placement_command;
use super::view::RevisionView;
use crate::planner::failures::StartFailures;
use crate::planner::{self, Avoid, Plan, Usage};
use crate::reconcile::rollout::step::{Update, WaitReason};
use crate::reports::lease::Leases;
use crate::reports::traffic::Traffic;
use crate::state::{Command, Model, Rollout};

/// Plans the replicas of one revision. `ready` contains its placements with ready workers, and `outdated` the
/// features that nodes lack.
pub fn plan_rollout(
    model: &Model,
    outdated: BTreeMap<NodeId, Features>,
    rollout: &Rollout,
    ready: &BTreeSet<Placement>,
) -> Plan {
    plan_with_failures(&StartFailures::with_outdated(outdated), model, rollout, ready)
}

/// Like [`plan_rollout`], but takes failed starts into account.
pub fn plan_with_failures(
    failures: &StartFailures,
    model: &Model,
    rollout: &Rollout,
    ready: &BTreeSet<Placement>,
) -> Plan {
    let mut usage = usage_of(model);
    if let Some(known) = model.rollouts.get(&rollout.deployment.revision) {
        update_usage(&mut usage, &known.deployment, Usage::remove);
    }
    plan_with_usage(
        model,
        rollout,
        ready,
        &usage,
        &failures.to_avoid(&rollout.deployment),
    )
}

/// Returns the resources that all revisions use.
fn usage_of(model: &Model) -> Usage {
    let mut usage = Usage::default();
    for rollout in model.rollouts.values() {
        update_usage(&mut usage, &rollout.deployment, Usage::add);
    }
    usage
}

/// Adds or removes the resources of all placements of a revision, depending on `update`.
fn update_usage(
    usage: &mut Usage,
    deployment: &Deployment,
    update: fn(&mut Usage, &Placement, &ResourceRequirements),
) {
    for placement in &deployment.placements {
        let needs = deployment.spec.stage(placement.stage).map(|stage| stage.needs);
        update(usage, placement, &needs.unwrap_or_default());
    }
}

/// Plans the replicas of one revision. `usage` contains the resources that all other revisions use.
fn plan_with_usage(
    model: &Model,
    rollout: &Rollout,
    ready: &BTreeSet<Placement>,
    usage: &Usage,
    avoid: &Avoid,
) -> Plan {
    planner::plan(planner::Input {
        deployment: &rollout.deployment,
        goal: &rollout.goal(),
        nodes: &model.nodes,
        usage,
        ready,
        avoid,
    })
}

/// Returns the next change of placements, if any. Placements change one at a time, because each plan depends
/// on the previous ones.
pub fn next_placement(model: &Model, leases: &Leases, now: Instant) -> Option<Command> {
    let mut usage = usage_of(model);
    let failures = leases.start_failures(now);
    let mut running: Vec<_> = model
        .rollouts
        .values()
        .filter(|rollout| rollout.deployment.phase.needs_replicas())
        .collect();
    // Other pipelines must not take the resources that one revision passes to another.
    let first = in_place::pipelines_in_transition(model);
    running.sort_by_key(|rollout| !first.contains(&rollout.deployment.spec.name));
    running.into_iter().find_map(|rollout| {
        let deployment = &rollout.deployment;
        let view = view_of(model, leases, rollout, now);
        let ready = view.ready_placements().cloned().collect();
        update_usage(&mut usage, deployment, Usage::remove);
        let plan = plan_with_usage(model, rollout, &ready, &usage, &failures.to_avoid(deployment));
        update_usage(&mut usage, deployment, Usage::add);
        placement_command(model, deployment, &plan.placements)
    })
}

/// Returns whether all replicas of a revision's current step are placed.
pub fn is_placed(deployment: &Deployment) -> bool {
    placed_counts(deployment) == deployment.replica_counts()
}

/// Returns whether any replica is moving and therefore has two placements. The old placement is removed as
/// soon as the replica is ready at the new one.
pub fn has_moving_replica(model: &Model) -> bool {
    let running = model.rollouts.values().map(|rollout| &rollout.deployment);
    running.into_iter().any(|deployment| {
        // Placements are sorted by stage and replica.
        let is_same =
            |pair: &[Placement]| (pair[0].stage, pair[0].replica) == (pair[1].stage, pair[1].replica);
        deployment.placements.windows(2).any(is_same)
    })
}

pub(super) fn view_of<'a>(
    model: &'a Model,
    leases: &'a Leases,
    rollout: &'a Rollout,
    now: Instant,
) -> RevisionView<'a> {
    RevisionView {
        model,
        leases,
        deployment: &rollout.deployment,
        now,
    }
}

/// This leader's observations of the current step of a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// Replicas of each stage in this step. A change starts a new step. If only the phase changes, the step
    /// continues, and healthy replicas do not have to wait for the minimum healthy time again.
    replicas: Vec<u32>,
    /// Number of stages of the serving revision that the rollout has stopped. A change starts a new step, too.
    stopped_stages: usize,
    /// The phase and its start time.
    phase: (Phase, Instant),
    pub(super) state: StepHealth,
    /// The maximum number of replicas that were ready at once in this step, and when it was reached.
    max_ready: (u32, Instant),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StepHealth {
    /// Some replicas have not been ready since this time.
    Unhealthy(Instant),
    /// All replicas have been ready since this time.
    Healthy(Instant),
}

impl Progress {
    /// Updates the observations of a rollout.
    fn observe(known: Option<Self>, rollout: &Rollout, view: &RevisionView<'_>, now: Instant) -> Self {
        let ready = view.ready_counts();
        let (is_healthy, ready) = (ready == rollout.deployment.replica_counts(), ready.iter().sum());
        let deployment = &rollout.deployment;
        let phase = match &known {
            Some(known) if known.phase.0 == deployment.phase => known.phase.clone(),
            _ => (deployment.phase.clone(), now),
        };
        let stopped = view
            .stopped_predecessor()
            .into_iter()
            .flat_map(|old| &old.replicas);
        let stopped_stages = stopped.filter(|&&count| count == 0).count();
        let known = known
            .filter(|known| known.replicas == deployment.replicas && known.stopped_stages == stopped_stages);
        let max_ready = match &known {
            Some(known) if known.max_ready.0 >= ready => known.max_ready,
            _ => (ready, now),
        };
        let state = match (known, is_healthy) {
            // Streams of the previous replica may last until its `drain_timeout`. The time limit starts after that.
            (_, false) if view.waits_for_gpus() => StepHealth::Unhealthy(now),
            (
                Some(Self {
                    state: state @ StepHealth::Healthy(_),
                    ..
                }),
                true,
            )
            | (
                Some(Self {
                    state: state @ StepHealth::Unhealthy(_),
                    ..
                }),
                false,
            ) => state,
            (_, true) => StepHealth::Healthy(now),
            (_, false) => StepHealth::Unhealthy(now),
        };
        Self {
            replicas: deployment.replicas.clone(),
            stopped_stages,
            phase,
            state,
            max_ready,
        }
    }

    /// Returns the start of the current phase.
    pub(super) fn phase_start(&self) -> Instant {
        self.phase.1
    }

    /// Returns when the step last made progress: another replica became ready, or the step became healthy or
    /// unhealthy.
    pub(super) fn last_progress(&self) -> Instant {
        let (StepHealth::Unhealthy(since) | StepHealth::Healthy(since)) = self.state;
        since.max(self.max_ready.1)
    }
}

/// The leader's observations of all unfinished rollouts.
#[derive(Debug, Default)]
pub struct RolloutTracker(BTreeMap<Revision, Progress>);

impl RolloutTracker {
    pub fn observe(&mut self, model: &Model, leases: &Leases, now: Instant) {
        let unfinished = model
            .rollouts
            .iter()
            .filter(|(_, rollout)| rollout.deployment.phase.is_rollout());
        let mut known = std::mem::take(&mut self.0);
        let progress = |(&revision, rollout): (&Revision, &Rollout)| {
            let view = view_of(model, leases, rollout, now);
            (
                revision,
                Progress::observe(known.remove(&revision), rollout, &view, now),
            )
        };
        self.0 = unfinished.map(progress).collect();
    }
}

/// Returns the next command for each unfinished rollout.
pub fn next_steps(
    model: &Model,
    leases: &Leases,
    traffic: &Traffic,
    tracker: &RolloutTracker,
    now: Instant,
) -> Vec<Command> {
    let decide = |(revision, progress): (&Revision, &Progress)| {
        let rollout = model.rollouts.get(revision)?;
        let update = Update {
            view: view_of(model, leases, rollout, now),
            rollout,
            serving: model.serving(&rollout.deployment.spec.name),
            progress,
            traffic,
        };
        update.next_command()
    };
    tracker.0.iter().filter_map(decide).collect()
}

/// Returns the reason why a rollout waits, or `None` if it has finished or can continue.
pub fn wait_reason(
    model: &Model,
    leases: &Leases,
    traffic: &Traffic,
    tracker: &RolloutTracker,
    rollout: &Rollout,
    now: Instant,
) -> Option<WaitReason> {
    let progress = tracker.0.get(&rollout.deployment.revision)?;
    let update = Update {
        view: view_of(model, leases, rollout, now),
        rollout,
        serving: model.serving(&rollout.deployment.spec.name),
        progress,
        traffic,
    };
    update.wait_reason()
}

/// Returns the number of placed replicas of each stage, in stage order.
pub(crate) fn placed_counts(deployment: &Deployment) -> Vec<u32> {
    let placed = |(index, _)| {
        let placed = deployment
            .placements
            .iter()
            .filter(|placement| placement.stage == index);
        let replicas: BTreeSet<_> = placed.map(|placement| placement.replica).collect();
        replicas.len() as u32
    };
    deployment.stages().map(placed).collect()
}

#[cfg(test)]
mod tests;
