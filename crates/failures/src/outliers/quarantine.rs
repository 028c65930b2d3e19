//! Tests a replica that has failed too many requests in a row, up to its ejection. Pure.
//!
//! The replica rests, and gets a single request as a *trial* after some successes of the others. If it succeeds, inputs were the
//! cause, and the quarantine ends. If too many trials fail to be bad luck, the replica is [ejected](super::ejection).
//! If no trial comes because the others have no successes, it gets requests again after its rest, and the next rest is longer.
//! Before an ejection, the quarantine also ends if bad inputs become so frequent that they explain its failures.

use std::time::Duration;

use mosec_types::AffinityKey;
use mosec_types::peers::Tally;
use tokio::time::Instant;

use super::TRIAL_GAP;
use super::attempt::{Access, Attempt, FailureKind, ResultKind};
use super::ejection::{EJECTION_CHANCE, Ejection, FIRST_RESTART, MIN_TRIALS};

/// Minimum time until an ejection, and between the trials after it.
const MIN_TIME: Duration = Duration::from_secs(1);
/// The time for which a replica gets only trials after a failure. It grows fourfold if it then fails as the last choice.
const FIRST_REST: Duration = Duration::from_millis(16);
const MAX_REST: Duration = Duration::from_secs(16);
/// An ejected replica gets requests again if no other has succeeded for this long, because they may be unreachable.
const EJECTED_REST: Duration = Duration::from_secs(60);
/// Replaces [`TRIAL_GAP`] if the others are busy. The trials of a replica still fail under 2 % of the requests.
const BUSY_TRIAL_GAP: u32 = 64;
/// If a replica has had no trial for this time after its rest, its node offers to take over, in order to attract one.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// Time in which a slow node that rests learns from its heartbeat that it is needed, and offers to take over.
const OFFER_TIME: Duration = Duration::from_secs(2);

pub(super) struct Quarantine {
    /// The start of the quarantine, the ejection or the last restart.
    since: Instant,
    /// The results of the other replicas at the start of the quarantine.
    start: Tally,
    trials: u32,
    /// Trials that are no evidence, because they had the affinity key of an earlier failure.
    pub(super) trials_with_failed_key: u32,
    /// The key of the last trial.
    affinity: Option<AffinityKey>,
    /// The time after a failure in which it gets only trials.
    rest: Duration,
    last_failure: Instant,
    pub(super) ejection: Option<Ejection>,
}

impl Quarantine {
    pub(super) fn new(attempt: &Attempt, others: Tally, now: Instant) -> Self {
        Self {
            since: now,
            start: others,
            trials: 0,
            trials_with_failed_key: 0,
            affinity: attempt.affinity,
            rest: match attempt.result_kind {
                // Its trial may take as long.
                ResultKind::Failure(FailureKind::Timeout) => (attempt.time * 2).clamp(FIRST_REST, MAX_REST),
                _ => FIRST_REST,
            },
            last_failure: now,
            ejection: None,
        }
    }

    /// `input_failure_rate`: the share of batches that recently failed because of their inputs.
    pub(super) fn record_failure(
        &mut self,
        attempt: &Attempt,
        fault: FailureKind,
        others: Tally,
        input_failure_rate: f64,
        now: Instant,
    ) {
        if attempt.access == Access::LastChoice && now >= self.last_failure + self.rest {
            self.rest = (self.rest * 4).min(MAX_REST);
        }
        self.last_failure = now;
        if attempt.access != Access::Trial {
            return;
        }
        self.trials += 1;
        if attempt.affinity.is_some() && attempt.affinity == self.affinity {
            self.trials_with_failed_key += 1;
        }
        self.affinity = attempt.affinity;
        let elapsed = now - self.since;
        if let Some(ejection) = &mut self.ejection {
            ejection.record_failed_trial(fault, &mut self.since, now);
        } else if elapsed >= MIN_TIME && self.is_proven(others.since(self.start), input_failure_rate) {
            self.ejection = Some(Ejection { fault, restarts: 0 });
            self.since = now;
        }
    }

    fn is_proven(&self, others: Tally, input_failure_rate: f64) -> bool {
        // Half a failure is added, because a few successes do not show that there are no bad inputs.
        let share = (f64::from(others.failures) + 0.5) / (f64::from(others.total()) + 1.0);
        let trials = self.trials - self.trials_with_failed_key;
        trials >= MIN_TRIALS && share.max(input_failure_rate).powf(trials.into()) < EJECTION_CHANCE
    }

    /// `others`: the results of the other replicas since the last trial.
    pub(super) fn is_trial_due(&self, others: Tally, now: Instant) -> bool {
        match self.ejection {
            Some(_) => others.successes >= TRIAL_GAP && now >= self.last_failure + MIN_TIME,
            None => {
                // The gaps grow irregularly, so that the trials do not follow a rhythm of bad inputs.
                let random = AffinityKey::of(&self.trials.to_le_bytes()).0.get();
                let gap = (self.trials / 2 + random % (2 * self.trials + 1)) % TRIAL_GAP;
                others.successes > 0 && others.total() > gap
            }
        }
    }

    /// Like [`Self::is_trial_due`], if the others are busy. With slow models, a replica that has recovered would otherwise rest for minutes.
    pub(super) fn is_early_trial_due(&self, others: Tally, now: Instant) -> bool {
        others.successes >= BUSY_TRIAL_GAP && now >= self.last_failure + FIRST_RESTART
    }

    /// Returns the end of the rest. `last_success`: when any other replica has last succeeded.
    pub(super) fn rests_until(&self, last_success: Option<Instant>) -> Instant {
        match self.ejection.and(last_success) {
            Some(success) => success.max(self.last_failure) + EJECTED_REST,
            None => self.last_failure + self.rest,
        }
    }

    /// Returns whether other nodes may not have had the time to offer to take over.
    pub(super) fn is_new(&self, now: Instant) -> bool {
        now < self.since + OFFER_TIME
    }

    /// Returns whether the replica has had no request for a while, although its rest has ended.
    pub(super) fn is_stale(&self, now: Instant) -> bool {
        self.ejection.is_none() && now >= self.last_failure + self.rest + STALE_AFTER
    }
}
