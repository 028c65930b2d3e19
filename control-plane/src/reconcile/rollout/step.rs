//! Decides the next step of one rollout. The functions have no side effects.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use mosec_types::topology::{Deployment, Phase};
use mosec_types::traffic::ThresholdResult;
use mosec_types::{PipelineName, PipelineSpec, StageIndex, StageSpec};

use crate::reconcile::rollout::{Progress, StepHealth, placed_counts, plan_rollout};
use crate::reconcile::view::RevisionView;
use crate::reports::traffic::Traffic;
use crate::state::{Command, Origin, Rollout, Step};

/// User name in the audit trail for canaries that were promoted automatically.
const AUTO_PROMOTE: &str = "auto_promote";

/// The condition that a rollout waits for. Its text is shown to users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitReason {
    /// Stages without enough ready replicas, such as `decode 1/2`.
    Replicas(Vec<String>),
    /// Stopping replicas still use GPUs that new ones need.
    Gpus,
    /// All replicas are ready, but not for long enough yet.
    Health {
        healthy_for: Duration,
        required: Duration,
    },
    /// A user must promote the canary of this pipeline.
    Promotion(PipelineName),
    /// The canary needs more requests before it can be promoted automatically.
    Requests { found: u64, wanted: u32 },
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replicas(missing) => write!(f, "ready replicas: {}", missing.join(", ")),
            Self::Gpus => f.write_str("GPUs: stopping replicas are finishing their requests"),
            Self::Health {
                healthy_for,
                required,
            } => {
                write!(f, "min_healthy_time: {}s of {required:?}", healthy_for.as_secs())
            }
            Self::Promotion(pipeline) => write!(f, "promotion: mosectl rollout promote {pipeline}"),
            Self::Requests { found, wanted } => {
                write!(f, "requests before automatic promotion: {found} of {wanted}")
            }
        }
    }
}

/// One rollout, and everything that its next step depends on.
pub(crate) struct Update<'a> {
    pub(crate) view: RevisionView<'a>,
    pub(crate) rollout: &'a Rollout,
    /// The serving revision, which the rollout replaces. `None` if the pipeline has none yet.
    pub(crate) serving: Option<&'a Rollout>,
    pub(crate) progress: &'a Progress,
    pub(crate) traffic: &'a Traffic,
}

impl Update<'_> {
    fn deployment(&self) -> &Deployment {
        &self.rollout.deployment
    }

    fn spec(&self) -> &PipelineSpec {
        &self.rollout.deployment.spec
    }

    /// Returns the next command, or `None` if the rollout must wait.
    pub(crate) fn next_command(&self) -> Option<Command> {
        if let Some(reason) = self.view.start_failure().or_else(|| self.exceeded_threshold()) {
            return Some(self.set_phase(Phase::Failed { reason }));
        }
        match self.progress.state {
            StepHealth::Healthy(since) => self.after_healthy_step(self.time_since(since)),
            StepHealth::Unhealthy(since) => self
                .free_capacity()
                .or_else(|| self.fail_if_late(self.time_since(since))),
        }
    }

    fn time_since(&self, since: Instant) -> Duration {
        self.view.now.saturating_duration_since(since)
    }

    fn set_phase(&self, phase: Phase) -> Command {
        Command::SetPhase {
            revision: self.deployment().revision,
            phase,
        }
    }

    /// Returns the reason if the revision's requests exceed an error or latency threshold.
    fn exceeded_threshold(&self) -> Option<String> {
        if !self.deployment().phase.accepts_requests() {
            return None;
        }
        match self.check_thresholds() {
            ThresholdResult::Exceeded(reason) => {
                Some(format!("as {}, {reason}", self.deployment().phase.name()))
            }
            ThresholdResult::WithinLimits | ThresholdResult::TooFewRequests => None,
        }
    }

    fn check_thresholds(&self) -> ThresholdResult {
        let counts = self.traffic.counts(self.deployment().revision);
        counts.check_thresholds(&self.spec().rollout.thresholds)
    }

    /// Returns how long replicas must be ready before the next step.
    fn min_healthy_time(&self) -> Duration {
        if self.rollout.skip_canary {
            Duration::ZERO
        } else {
            self.spec().rollout.min_healthy_time
        }
    }

    /// Returns the next command after all replicas of the current step have been ready for `healthy_for`.
    fn after_healthy_step(&self, healthy_for: Duration) -> Option<Command> {
        let Some(serving) = self.serving else {
            return Some(self.set_phase(Phase::Serving));
        };
        if healthy_for < self.min_healthy_time() {
            return None;
        }
        if !self.rollout.promoted {
            return self.canary_step(serving);
        }
        let deployment = self.deployment();
        let goal = self.rollout.goal();
        if deployment.replicas == goal {
            return Some(self.set_phase(Phase::Serving));
        }
        let max_parallel = match self.spec().rollout.max_parallel {
            0 => u32::MAX,
            limit => limit,
        };
        let next_count = |(&count, &goal): (&u32, &u32)| count.saturating_add(max_parallel).min(goal);
        let replicas = deployment.replicas.iter().zip(&goal).map(next_count).collect();
        let ready = &deployment.replicas;
        Some(self.advance(Step {
            phase: Phase::Rolling,
            weight: traffic_share(ready, &goal).max(deployment.weight),
            replicas,
            predecessor: self.remaining_replicas(serving, ready),
        }))
    }

    /// Starts the canary phase, or promotes the canary if `auto_promote` is set and the canary has stayed
    /// within its thresholds for long enough.
    fn canary_step(&self, serving: &Rollout) -> Option<Command> {
        let canary = self.spec().rollout.canary.as_ref()?;
        let deployment = self.deployment();
        if deployment.phase == Phase::Starting {
            return Some(self.advance(Step {
                phase: Phase::Canary,
                weight: canary.weight,
                replicas: deployment.replicas.clone(),
                predecessor: serving.deployment.replicas.clone(),
            }));
        }
        // Only the time in the canary phase counts, because the canary receives no requests before that
        // phase.
        let is_due = self.time_since(self.progress.phase_start()) >= self.min_healthy_time();
        let is_promoted =
            canary.auto_promote && is_due && self.check_thresholds() == ThresholdResult::WithinLimits;
        is_promoted.then(|| Command::Promote {
            pipeline: self.spec().name.clone(),
            revision: Some(deployment.revision),
            origin: Origin {
                by: AUTO_PROMOTE.into(),
                at_unix_ms: 0,
            },
        })
    }

    fn advance(&self, step: Step) -> Command {
        Command::Advance {
            revision: self.deployment().revision,
            step,
            based_on: self.view.model.version,
        }
    }

    /// Returns how many replicas of each stage the serving revision keeps. Each `ready` replica of the new
    /// revision replaces one. At least one replica remains, because the serving revision still receives
    /// requests.
    fn remaining_replicas(&self, serving: &Rollout, ready: &[u32]) -> Vec<u32> {
        let goal = serving.goal();
        let remaining = |(index, stage): (StageIndex, &StageSpec)| {
            let at = usize::from(index.0);
            let current = serving.deployment.replica_count(index);
            let replaced = self.stage_index(&stage.name).and_then(|at| ready.get(at));
            let remaining = goal[at].saturating_sub(replaced.copied().unwrap_or(0));
            remaining.max(1).min(current)
        };
        serving.deployment.stages().map(remaining).collect()
    }

    pub(crate) fn wait_reason(&self) -> Option<WaitReason> {
        let spec = &self.spec().rollout;
        let StepHealth::Healthy(since) = self.progress.state else {
            if self.view.waits_for_gpus() {
                return Some(WaitReason::Gpus);
            }
            let ready = self.view.ready_counts();
            let stages = self.deployment().stages().zip(ready);
            let missing = |((index, stage), ready): ((StageIndex, &StageSpec), u32)| {
                let count = self.deployment().replica_count(index);
                (ready < count).then(|| format!("{} {ready}/{count}", stage.name))
            };
            let missing: Vec<_> = stages.filter_map(missing).collect();
            return (!missing.is_empty()).then_some(WaitReason::Replicas(missing));
        };
        self.serving?;
        let is_canary = self.deployment().phase == Phase::Canary;
        let canary = spec
            .canary
            .as_ref()
            .filter(|_| is_canary && !self.rollout.promoted);
        // Report this before the minimum time, because the rollout never continues without the user.
        if canary.is_some_and(|canary| !canary.auto_promote) {
            return Some(WaitReason::Promotion(self.spec().name.clone()));
        }
        let since = match canary {
            Some(_) => since.max(self.progress.phase_start()),
            None => since,
        };
        let (healthy_for, required) = (self.time_since(since), self.min_healthy_time());
        if healthy_for < required {
            return Some(WaitReason::Health {
                healthy_for,
                required,
            });
        }
        canary?;
        let found = self.traffic.counts(self.deployment().revision).requests;
        let wanted = spec.thresholds.min_requests;
        (self.check_thresholds() == ThresholdResult::TooFewRequests)
            .then_some(WaitReason::Requests { found, wanted })
    }

    fn stage_index(&self, name: &str) -> Option<usize> {
        self.spec().stages.iter().position(|stage| stage.name == name)
    }

    /// Returns a command that frees capacity, if the replicas of the new revision do not fit while the
    /// serving replicas keep their resources. Tries these changes in order: make the step smaller, remove
    /// replicas of the serving revision, replace the serving revision now.
    fn free_capacity(&self) -> Option<Command> {
        let serving = self.serving?;
        let deployment = self.deployment();
        let ready: BTreeSet<_> = self.view.ready_placements().cloned().collect();
        let plan = plan_rollout(
            self.view.model,
            self.view.leases.outdated_nodes(),
            self.rollout,
            &ready,
        );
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
            self.advance(Step {
                phase: deployment.phase.clone(),
                weight: deployment.weight,
                replicas,
                predecessor,
            })
        };
        let current = serving.deployment.replica_counts();
        let placed = placed_counts(deployment);
        let ready = self.view.ready_counts();
        if placed != ready && placed.iter().all(|&count| count > 0) {
            // Reduce the step to the replicas that are already placed.
            return Some(step(placed, current));
        }
        let smallest = smallest_step(&ready, &deployment.replicas);
        if smallest != deployment.replicas {
            return Some(step(smallest, current));
        }
        let mut reduced = current.clone();
        for ((_, stage), count) in serving.deployment.stages().zip(&mut reduced) {
            let wanted = self
                .stage_index(&stage.name)
                .and_then(|at| u16::try_from(at).ok());
            if wanted.is_some_and(|at| full_stages.contains(&StageIndex(at))) && *count > 1 {
                *count -= 1;
            }
        }
        if reduced != current {
            let would_help = self.fits_better_without(serving, &current, &reduced, plan.unplaced.len());
            return would_help.then(|| step(deployment.replicas.clone(), reduced));
        }
        self.can_replace_now(&ready)
            .then(|| self.set_phase(Phase::Serving))
    }

    /// Returns whether removing replicas of the serving revision would free enough capacity for the new
    /// revision. `current` and `reduced` are the replica counts of the serving revision before and after the
    /// removal. `unplaced` is the number of new replicas that do not fit now.
    ///
    /// The check assumes that the reduced stages have no serving replicas at all, because removing a single
    /// replica may not free enough capacity.
    fn fits_better_without(
        &self,
        serving: &Rollout,
        current: &[u32],
        reduced: &[u32],
        unplaced: usize,
    ) -> bool {
        let mut without_serving = self.view.model.clone();
        if let Some(serving) = without_serving.rollouts.get_mut(&serving.deployment.revision) {
            let stays = |stage: StageIndex| {
                let at = usize::from(stage.0);
                current.get(at) == reduced.get(at)
            };
            serving
                .deployment
                .placements
                .retain(|placement| stays(placement.stage));
        }
        plan_rollout(
            &without_serving,
            self.view.leases.outdated_nodes(),
            self.rollout,
            &BTreeSet::new(),
        )
        .unplaced
        .len()
            < unplaced
    }

    /// Returns whether the new revision may replace the serving one before all its replicas are ready. This
    /// is necessary if the missing replicas need the capacity of the last serving ones.
    fn can_replace_now(&self, ready: &[u32]) -> bool {
        let accepts_requests = self.rollout.promoted && self.deployment().phase.accepts_requests();
        if !accepts_requests || ready.contains(&0) {
            return false;
        }
        // All replicas of the new revision must fit once the serving one is removed.
        let mut without_serving = self.view.model.clone();
        if let Some(serving) = self.serving {
            without_serving.rollouts.remove(&serving.deployment.revision);
        }
        let mut complete = self.rollout.clone();
        complete.deployment.replicas = complete.goal();
        plan_rollout(
            &without_serving,
            self.view.leases.outdated_nodes(),
            &complete,
            &BTreeSet::new(),
        )
        .unplaced
        .is_empty()
    }

    /// Fails a rollout that does not become healthy in time.
    fn fail_if_late(&self, unhealthy_for: Duration) -> Option<Command> {
        let stalled_for = || {
            self.view
                .now
                .saturating_duration_since(self.progress.last_progress())
        };
        let limit = Duration::from_millis(self.rollout.healthy_deadline_ms);
        let missed_limit = match self.spec().rollout.progress_deadline {
            Some(limit) if stalled_for() >= limit => format!("no further replica was ready within {limit:?}"),
            None if unhealthy_for >= limit => format!("not healthy within {limit:?}"),
            _ => return None,
        };
        let plan = plan_rollout(
            self.view.model,
            self.view.leases.outdated_nodes(),
            self.rollout,
            &BTreeSet::new(),
        );
        let reason = self.view.missed_deadline_reason(missed_limit, &plan);
        Some(self.set_phase(Phase::Failed { reason }))
    }
}

/// Returns the smallest step that makes progress, limited to `wanted`. If some stages have no ready replica,
/// only these stages get a replica. Otherwise, every stage gets one more.
fn smallest_step(ready: &[u32], wanted: &[u32]) -> Vec<u32> {
    let increment = if ready.contains(&0) { 0 } else { 1 };
    let smallest_count = |(&ready, &wanted): (&u32, &u32)| (ready + increment).max(1).min(wanted);
    ready.iter().zip(wanted).map(smallest_count).collect()
}

/// Returns the percentage of requests that a revision with `ready` of `goal` replicas receives. This is the
/// lowest percentage of ready replicas among its stages.
fn traffic_share(ready: &[u32], goal: &[u32]) -> u32 {
    let percent = |(&ready, &goal): (&u32, &u32)| u64::from(ready) * 100 / u64::from(goal.max(1));
    let least = ready.iter().zip(goal).map(percent).min().unwrap_or(100);
    // Both revisions get some requests until the rollout ends.
    least.clamp(1, 99) as u32
}
