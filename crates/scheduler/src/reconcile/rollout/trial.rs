//! Keeps the serving revision until a new one with an engine has answered a request (ADR 11). Pure.
//!
//! An engine may pass its health check long before it can serve, and has no warm-up that would show this. Only requests do.
//! A trial therefore needs traffic that succeeds in the serving revision, and ends with the first success of the new one.

use std::time::Duration;

use mosec_types::topology::Phase;

use super::step::Update;
use crate::state::{Command, Rollout, Step};

/// Share of the requests with which a trial begins, in percent. It falls with each error.
const FIRST_WEIGHT: u64 = 25;
/// Maximum wait for the first result. Requests may be rare or long, and an update must not depend on them.
const FIRST_RESULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without a success in the serving revision after which no first result is expected.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// Replaces [`QUIET_TIME`] after an error. If the serving revision fails too, there is no reason to keep it.
const QUIET_TIME_AFTER_ERROR: Duration = Duration::from_secs(60);
/// Errors that fail an update at its time limit. Fewer may be due to bad inputs.
const MIN_ERRORS: u64 = 3;

/// A trial in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Trial {
    /// Number of the new revision's requests, all of which have failed.
    pub(super) errors: u64,
    age: Duration,
}

impl Update<'_> {
    /// Returns `None` if the update needs no trial, or no longer does.
    pub(super) fn trial(&self) -> Option<Trial> {
        let new = self.deployment();
        let old = &self.serving?.deployment;
        let settings = &new.spec.rollout;
        let has_engine = new.spec.stages.iter().any(|stage| stage.engine.is_some());
        let has_own_rules = settings.canary.is_some() || !settings.thresholds.is_empty();
        let can_keep_old =
            old.activity.is_active() && self.view.stopped_predecessor().is_none() && new.weight < 100;
        if !has_engine || has_own_rules || self.rollout.skip_canary || !can_keep_old {
            return None;
        }
        let counts = self.traffic.counts(new.revision);
        if counts.requests > counts.errors {
            return None;
        }
        let age = match new.phase {
            Phase::Starting => Duration::ZERO,
            _ => self.time_since(self.progress.phase_start()),
        };
        let quiet_for = self.time_since(self.traffic.last_success(old.revision)?);
        let continues = match counts.errors {
            0 => quiet_for < QUIET_TIME && age < FIRST_RESULT_TIMEOUT,
            1..MIN_ERRORS => quiet_for < QUIET_TIME_AFTER_ERROR && age < self.trial_timeout(),
            // A pause of the clients does not mend the new revision.
            _ => quiet_for < QUIET_TIME_AFTER_ERROR || !self.traffic.has_failed_last(old.revision),
        };
        continues.then_some(Trial {
            errors: counts.errors,
            age,
        })
    }

    /// Returns the trial if it has errors. It then decides the weight, whatever the replicas could serve.
    pub(super) fn failing_trial(&self) -> Option<Trial> {
        self.trial().filter(|trial| trial.errors > 0)
    }

    /// Begins a trial, lowers its weight, or fails the update. Returns `None` if it must wait.
    pub(super) fn trial_step(&self, trial: Trial, serving: &Rollout) -> Option<Command> {
        let Trial { errors, age } = trial;
        let limit = self.trial_timeout();
        if errors >= MIN_ERRORS && age >= limit {
            let reason = format!(
                "all its {errors} requests failed within {limit:?}, while revision {} served others: read `mosectl logs {}`; \
                 if the engine was still loading, set `health` or `health_contains` so that its health check fails until then",
                serving.deployment.revision,
                self.spec().name,
            );
            return Some(self.set_phase(Phase::Failed { reason }));
        }
        let deployment = self.deployment();
        let step = Step {
            phase: Phase::Rolling,
            weight: (FIRST_WEIGHT / errors.saturating_add(1)).max(1) as u32,
            replicas: deployment.replicas.clone(),
            predecessor: serving.deployment.replicas.clone(),
        };
        if deployment.phase == Phase::Starting {
            return Some(self.advance(self.balanced(step)));
        }
        (errors > 0 && step.weight < deployment.weight).then(|| self.advance(step))
    }

    /// Returns the time that the replicas would have had if their health checks had failed.
    fn trial_timeout(&self) -> Duration {
        let of_user = self
            .spec()
            .rollout
            .progress_deadline
            .or(self.rollout.time_limit());
        of_user.unwrap_or_else(|| self.spec().step_timeout())
    }
}
