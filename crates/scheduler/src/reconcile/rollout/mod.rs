//! Decides how a revision replaces another one. Does not read the clock: the caller passes `now`.
//!
//! A rollout proceeds in steps. Each step sets the number of replicas of each stage of the new revision. Once
//! they have been ready for long enough, the next step sends more requests to the new revision. It also
//! removes the same number of replicas from the serving revision. If there is no capacity for both, the
//! serving revision loses replicas first. It keeps at least one replica of each stage until the new revision
//! replaces it, unless the rollout is in place. In each step and between them, the [`share`] of the requests
//! follows the ready replicas of both revisions. An update of an engine begins with a [`trial`].

mod capacity;
mod share;
pub(crate) mod step;
mod trial;

use std::collections::BTreeMap;
use std::time::Instant;

use mosec_types::Revision;
use mosec_types::topology::Phase;

use self::step::{Update, WaitReason};
use super::view::{RevisionView, view_of};
use crate::reports::lease::Leases;
use crate::reports::traffic::Traffic;
use crate::state::{Command, Model, Rollout};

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
    /// How often in a row the step has become unhealthy before its minimum healthy time.
    relapses: u32,
    /// The maximum number of replicas that were ready at once in this step, and when it was reached.
    max_ready: (u32, Instant),
    /// Whether other pipelines make room for this revision, or for the serving one.
    awaits_room: bool,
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
        // A canary that has stopped with its pipeline keeps the time for which it was healthy.
        let is_paused = |it: &&Self| {
            !rollout.deployment.activity.is_active() && matches!(it.state, StepHealth::Healthy(_))
        };
        if let Some(known) = known.as_ref().filter(is_paused) {
            return Self {
                awaits_room: false,
                ..known.clone()
            };
        }
        let ready = view.ready_counts();
        let is_healthy = ready == rollout.deployment.replica_counts();
        let ready = ready.iter().sum();
        let deployment = &rollout.deployment;
        let phase = match &known {
            Some(known) if known.phase.0 == deployment.phase => known.phase.clone(),
            _ => (deployment.phase.clone(), now),
        };
        let stopped = view
            .stopped_predecessor()
            .filter(|old| old.activity.is_active())
            .into_iter()
            .flat_map(|old| &old.replicas);
        let stopped_stages = stopped.filter(|&&count| count == 0).count();
        let known = known
            .filter(|known| known.replicas == deployment.replicas && known.stopped_stages == stopped_stages);
        let max_ready = match &known {
            Some(known) if known.max_ready.0 >= ready => known.max_ready,
            _ => (ready, now),
        };
        let relapses = known.as_ref().map_or(0, |known| match known.state {
            StepHealth::Healthy(since)
                if now.saturating_duration_since(since) >= deployment.spec.rollout.min_healthy_time =>
            {
                0
            }
            StepHealth::Healthy(_) => known.relapses + u32::from(!is_healthy),
            StepHealth::Unhealthy(_) => known.relapses,
        });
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
            relapses,
            max_ready,
            awaits_room: false,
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
    /// Marks the rollouts for which other pipelines make room. Their time limits start after that.
    pub(super) fn await_room(&mut self, is_selected: impl Fn(Revision) -> bool, now: Instant) {
        for (_, progress) in self.0.iter_mut().filter(|(revision, _)| is_selected(**revision)) {
            progress.awaits_room = true;
            if let StepHealth::Unhealthy(since) = &mut progress.state {
                *since = now;
            }
        }
    }

    /// Returns whether a revision is replacing a serving one.
    pub(super) fn has_update(&self, model: &Model) -> bool {
        let mut unfinished = self.0.keys().filter_map(|revision| model.rollouts.get(revision));
        unfinished.any(|it| model.serving(&it.deployment.spec.name).is_some())
    }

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
        update.next_step()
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

#[cfg(test)]
mod tests;
