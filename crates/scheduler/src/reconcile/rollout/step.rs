//! Decides the next step of one rollout. The functions have no side effects.

use std::fmt;
use std::time::{Duration, Instant};

use mosec_types::rollout::MIN_STEP_TIMEOUT;
use mosec_types::topology::{Activity, Deployment, Phase};
use mosec_types::traffic::ThresholdResult;
use mosec_types::{PipelineName, PipelineSpec, StageIndex, StageSpec};

use super::{Progress, StepHealth, share};
use crate::planner::Plan;
use crate::reconcile::placement::{is_placed, plan_rollout};
use crate::reconcile::view::RevisionView;
use crate::reports::traffic::Traffic;
use crate::state::{Command, Origin, Rollout, Step};

/// User name in the audit trail for canaries that were promoted automatically.
const AUTO_PROMOTE: &str = "auto_promote";
/// Time in which a new leader hears from all nodes. A stopped revision that has no room after that gets none.
const ROOM_TIMEOUT: Duration = Duration::from_secs(10);
/// Crashes before `min_healthy_time` after which a rollout fails. Each of them restarts its time limit.
const MAX_RELAPSES: u32 = 5;

/// The condition that a rollout waits for. Its text is shown to users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitReason {
    /// Stages without enough ready replicas, such as `decode 1/2`.
    Replicas(Vec<String>),
    /// Stopping replicas still use GPUs that new ones need.
    Gpus,
    /// Other pipelines make room.
    Room(String),
    /// A canary needs the serving revision of this pipeline, which is stopped.
    Serving(PipelineName),
    /// The serving revision uses resources that the new one needs. Contains the proposal for the user.
    Resources(String),
    /// All replicas are ready, but not for long enough yet.
    Health {
        healthy_for: Duration,
        required: Duration,
    },
    /// A user must promote the canary of this pipeline.
    Promotion(PipelineName),
    /// Replaces `Promotion` while the requests so far exceed a threshold.
    Thresholds { wanted: u32 },
    /// The canary needs more requests before it can be promoted automatically.
    Requests { found: u64, wanted: u32 },
    /// An engine is on trial, and none of its requests has succeeded.
    FirstSuccess { has_errors: bool },
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replicas(missing) => write!(f, "ready replicas: {}", missing.join(", ")),
            Self::Gpus => f.write_str("GPUs or memory: stopping replicas are finishing their requests"),
            Self::Room(reason) => f.write_str(reason),
            Self::Serving(pipeline) => write!(
                f,
                "the start of the serving revision; to skip the canary: mosectl rollout promote {pipeline}"
            ),
            Self::Resources(proposal) => write!(f, "free resources; {proposal}"),
            Self::Health {
                healthy_for,
                required,
            } => {
                write!(f, "min_healthy_time: {}s of {required:?}", healthy_for.as_secs())
            }
            Self::Promotion(pipeline) => write!(f, "promotion: mosectl rollout promote {pipeline}"),
            Self::Thresholds { wanted } => {
                write!(
                    f,
                    "{wanted} requests before its thresholds apply, and exceeds them so far"
                )
            }
            Self::Requests { found, wanted } => {
                write!(f, "requests before automatic promotion: {found} of {wanted}")
            }
            Self::FirstSuccess { has_errors: false } => f.write_str("a first successful request"),
            Self::FirstSuccess { has_errors: true } => {
                f.write_str("a first successful request: all have failed so far")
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
    pub(super) fn deployment(&self) -> &Deployment {
        &self.rollout.deployment
    }

    pub(super) fn spec(&self) -> &PipelineSpec {
        &self.rollout.deployment.spec
    }

    /// Returns the next command, or `None` if the rollout must wait.
    pub(crate) fn next_step(&self) -> Option<Command> {
        if let Some(reason) = self.view.start_failure().or_else(|| self.exceeded_threshold()) {
            return Some(self.set_phase(Phase::Failed { reason }));
        }
        if let Some(step) = self.fail_crash_loop().or_else(|| self.take_all_requests()) {
            return Some(step);
        }
        let find_room = || {
            if self.progress.awaits_room {
                None
            } else {
                self.free_capacity().or_else(|| self.fail_without_room())
            }
        };
        let step = match (self.deployment().activity, self.progress.state) {
            (Activity::Active, StepHealth::Healthy(since)) => self.after_healthy_step(self.time_since(since)),
            (Activity::Active, StepHealth::Unhealthy(_)) if self.progress.awaits_room => None,
            (Activity::Active, StepHealth::Unhealthy(since)) => {
                find_room().or_else(|| self.fail_if_late(self.time_since(since)))
            }
            // A canary stops and starts with the serving revision.
            (Activity::Starting, _) => find_room(),
            (Activity::Stopping | Activity::Stopped | Activity::Failed, _) => None,
        };
        step.or_else(|| self.shrink_canary())
            .or_else(|| self.follow_replicas())
    }

    /// Corrects the weight between two steps, after a replica of either revision has become ready or was lost.
    fn follow_replicas(&self) -> Option<Command> {
        if self.failing_trial().is_some() {
            return None;
        }
        let deployment = self.deployment();
        let step = self.balanced(Step {
            phase: deployment.phase.clone(),
            weight: deployment.weight,
            replicas: deployment.replicas.clone(),
            predecessor: self.serving?.deployment.replicas.clone(),
        });
        (step.weight != deployment.weight).then(|| self.advance(step))
    }

    /// Adapts the weight of a step to the replicas that serve during it. The weight of a canary is the user's.
    pub(super) fn balanced(&self, step: Step) -> Step {
        let is_divided = step.phase == Phase::Rolling && self.deployment().weight < 100;
        let serving = match self.serving {
            Some(serving) if is_divided => serving,
            _ => return step,
        };
        let percent = |rollout: &Rollout, kept: &[u32]| {
            let view = RevisionView {
                deployment: &rollout.deployment,
                ..self.view
            };
            let usable = view.usable_counts().into_iter().zip(kept);
            let usable = Vec::from_iter(usable.map(|(count, &kept)| count.min(kept)));
            share::part_of(100, &usable, &rollout.goal())
        };
        let new = percent(self.rollout, &step.replicas);
        let old = percent(serving, &step.predecessor);
        Step {
            weight: share::weight(step.weight, new, old),
            ..step
        }
    }

    pub(super) fn is_unpromoted_canary(&self) -> bool {
        self.deployment().phase == Phase::Canary && !self.rollout.promoted
    }

    /// A canary is left to its thresholds and to the user.
    fn fail_crash_loop(&self) -> Option<Command> {
        let crashes = self.progress.relapses >= MAX_RELAPSES && self.view.restarts() >= MAX_RELAPSES;
        (crashes && !self.is_unpromoted_canary()).then(|| {
            let time = self.min_healthy_time();
            self.fail_unready(
                format!("its workers ended {MAX_RELAPSES} times before `min_healthy_time` ({time:?})"),
                &self.plan(),
            )
        })
    }

    /// Gives the revision all requests if no other one can serve. The thresholds still apply during `min_healthy_time`.
    fn take_all_requests(&self) -> Option<Command> {
        let serving = &self.serving?.deployment;
        let is_stopped = self.view.stopped_predecessor().is_some() || !serving.activity.is_active();
        let has_all = self.deployment().phase == Phase::Rolling && self.deployment().weight == 100;
        (is_stopped && self.rollout.promoted && !has_all && self.view.can_serve()).then(|| {
            self.advance(Step {
                phase: Phase::Rolling,
                weight: 100,
                replicas: self.deployment().replicas.clone(),
                predecessor: serving.replicas.clone(),
            })
        })
    }

    pub(super) fn time_since(&self, since: Instant) -> Duration {
        self.view.now.saturating_duration_since(since)
    }

    pub(super) fn set_phase(&self, phase: Phase) -> Command {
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
        let reason = match self.check_thresholds() {
            ThresholdResult::Exceeded(reason) => reason,
            ThresholdResult::WithinLimits | ThresholdResult::TooFewRequests => self.check_deadlines()?,
        };
        Some(match self.deployment().phase.name() {
            "canary" => format!("as canary, {reason}"),
            phase => format!("while {phase}, {reason}"),
        })
    }

    /// Compares the same period of both revisions, if it is known and both get requests.
    fn check_deadlines(&self) -> Option<String> {
        let new = self.deployment();
        let old = self.serving?.deployment.revision;
        let recent = if new.weight < 100 {
            self.traffic.counts_in_rollout(old)
        } else {
            None
        };
        let serving = recent.unwrap_or_else(|| self.traffic.counts(old));
        let counts = self.traffic.counts(new.revision);
        counts.check_deadlines(&serving, &new.spec.rollout.thresholds)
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
        if self.awaits_serving_revision() {
            let problem = match serving.deployment.activity {
                Activity::Failed => "fails to start",
                Activity::Stopped if !self.progress.awaits_room && healthy_for >= ROOM_TIMEOUT => {
                    "does not fit beside it"
                }
                _ => return None,
            };
            let old = serving.deployment.revision;
            let reason =
                format!("a canary needs revision {old}, which {problem}: deploy without `rollout.canary`");
            return Some(self.set_phase(Phase::Failed { reason }));
        }
        if healthy_for < self.min_healthy_time() {
            return self.grow_canary(serving);
        }
        if !self.rollout.promoted {
            return self.canary_step(serving).or_else(|| self.grow_canary(serving));
        }
        if let Some(trial) = self.trial() {
            return self.trial_step(trial, serving);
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
        let ready = &deployment.replicas;
        Some(self.advance(self.balanced(Step {
            phase: Phase::Rolling,
            weight: share::part_of(100, ready, &goal).max(deployment.weight),
            replicas: share::next_size(ready, &goal, max_parallel),
            predecessor: self.remaining_replicas(serving, ready),
        })))
    }

    /// Returns whether this is a canary, and the revision for the other requests has yet to start.
    fn awaits_serving_revision(&self) -> bool {
        !self.rollout.promoted && self.serving.is_some_and(|it| !it.deployment.activity.is_active())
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

    pub(super) fn advance(&self, step: Step) -> Command {
        Command::Advance {
            revision: self.deployment().revision,
            step,
            based_on: self.view.model.version,
        }
    }

    /// Returns how many replicas of each stage the serving revision keeps. Each `ready` replica of the new
    /// revision replaces at most one, and each stage keeps enough for the requests that the new revision cannot take
    /// yet. At least one replica remains, because the serving revision still receives requests.
    fn remaining_replicas(&self, serving: &Rollout, ready: &[u32]) -> Vec<u32> {
        let goal = serving.goal();
        let new_goal = self.rollout.goal();
        let remaining = |(index, stage): (StageIndex, &StageSpec)| {
            let at = usize::from(index.0);
            let current = serving.deployment.replica_count(index);
            let replaced = self
                .stage_index(&stage.name)
                .and_then(|new| ready.get(new))
                .map_or(0, |&count| count.min(share::part_of(goal[at], ready, &new_goal)));
            let remaining = goal[at].saturating_sub(replaced);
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
            if let Some(proposal) = self.in_place_proposal() {
                return Some(WaitReason::Resources(proposal));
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
        if self.awaits_serving_revision() && !is_canary {
            return Some(WaitReason::Serving(self.spec().name.clone()));
        }
        let canary = if is_canary && !self.rollout.promoted {
            spec.canary.as_ref()
        } else {
            None
        };
        // Report this before the minimum time, because the rollout never continues without the user.
        if canary.is_some_and(|canary| !canary.auto_promote) {
            return Some(self.manual_canary_reason());
        }
        let since = match canary {
            Some(_) => since.max(self.progress.phase_start()),
            None => since,
        };
        let healthy_for = self.time_since(since);
        let required = self.min_healthy_time();
        if healthy_for < required {
            return Some(WaitReason::Health {
                healthy_for,
                required,
            });
        }
        if let Some(trial) = self.trial() {
            return Some(WaitReason::FirstSuccess {
                has_errors: trial.errors > 0,
            });
        }
        canary?;
        let found = self.traffic.counts(self.deployment().revision).requests;
        let wanted = spec.thresholds.min_requests;
        (self.check_thresholds() == ThresholdResult::TooFewRequests)
            .then_some(WaitReason::Requests { found, wanted })
    }

    /// Suggests no promotion of a canary that only `min_requests` keeps from being reverted.
    fn manual_canary_reason(&self) -> WaitReason {
        let mut thresholds = self.spec().rollout.thresholds.clone();
        let wanted = std::mem::replace(&mut thresholds.min_requests, 1);
        let counts = self.traffic.counts(self.deployment().revision);
        match counts.check_thresholds(&thresholds) {
            ThresholdResult::Exceeded(_) => WaitReason::Thresholds { wanted },
            ThresholdResult::WithinLimits | ThresholdResult::TooFewRequests => {
                WaitReason::Promotion(self.spec().name.clone())
            }
        }
    }

    pub(super) fn stage_index(&self, name: &str) -> Option<usize> {
        self.spec().stages.iter().position(|stage| stage.name == name)
    }

    /// Fails a rollout that does not become healthy in time.
    fn fail_if_late(&self, unhealthy_for: Duration) -> Option<Command> {
        let stalled_for = || {
            self.view
                .now
                .saturating_duration_since(self.progress.last_progress())
        };
        // A slow start explains no delay of replicas that fit nowhere.
        let makes_room = || self.serving.is_some_and(|serving| self.stops_first(serving));
        let limit = match self.rollout.time_limit() {
            Some(limit) => limit,
            None if is_placed(self.deployment()) || makes_room() => self.spec().step_timeout(),
            None => MIN_STEP_TIMEOUT,
        };
        let missed_limit = match self.spec().rollout.progress_deadline {
            Some(limit) if stalled_for() >= limit => format!("no further replica was ready within {limit:?}"),
            None if unhealthy_for >= limit => format!("not healthy within {limit:?}"),
            _ => return None,
        };
        Some(self.fail_unready(missed_limit, &self.plan()))
    }

    pub(super) fn plan(&self) -> Plan {
        let ready = self.view.ready_placements().cloned().collect();
        plan_rollout(
            self.view.model,
            &self.view.leases.obstacles(),
            self.rollout,
            &ready,
        )
    }

    /// Fails the rollout. Adds the replicas that are not ready to `reason`.
    pub(super) fn fail_unready(&self, reason: String, plan: &Plan) -> Command {
        let mut reason = self.view.missed_deadline_reason(reason, plan);
        if let Some(proposal) = self.in_place_proposal().or_else(|| self.size_proposal(plan)) {
            reason = format!("{reason}\n{proposal}");
        }
        self.set_phase(Phase::Failed { reason })
    }
}
