//! The trials of a replica whose requests fail, up to its ejection and its restarts. Pure.

use std::time::Duration;

use mosec_dispatch::{AffinityKey, affinity};
use mosec_types::peers::Tally;
use tokio::time::Instant;

use super::{Access, Attempt, Ejection, Fault, REFUSAL, TRIAL_GAP, Verdict};

/// A replica is ejected if bad inputs would fail all of its trials with less than this probability.
pub(super) const EJECTION_CHANCE: f64 = 1e-5;
/// The first three may follow successes from before all replicas began to fail, because those of other nodes arrive late.
pub(super) const MIN_TRIALS: u32 = 4;
/// Minimum time until an ejection, and between the trials after it.
const MIN_TIME: Duration = Duration::from_secs(1);
/// The time for which a replica gets only trials after a failure. It grows fourfold if the next request fails too.
const FIRST_REST: Duration = Duration::from_millis(16);
const MAX_REST: Duration = Duration::from_secs(16);
/// An ejected replica gets requests again if no other has succeeded for this long, because they may be unreachable.
const EJECTED_REST: Duration = Duration::from_secs(60);
/// Time from the ejection to the first restart. It doubles with each one, up to 43 minutes.
const FIRST_RESTART: Duration = Duration::from_secs(10);
const MAX_DOUBLINGS: u32 = 8;
/// Replaces [`TRIAL_GAP`] if the others are busy. The trials of a replica still fail under 2 % of the requests.
const BUSY_TRIAL_GAP: u32 = 64;
/// Time after its rest from which a replica that waits for a trial would take the requests of another node.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// Time in which a slow node that rests learns from its heartbeat that it is needed, and offers to take over.
const OFFER_TIME: Duration = Duration::from_secs(2);

pub(super) struct Doubt {
    /// The start of the doubt, the ejection or the last restart.
    since: Instant,
    /// The results of the other replicas at the start of the doubt.
    start: Tally,
    trials: u32,
    /// Trials that are no evidence, because they had the affinity key of an earlier failure.
    pub(super) repeated: u32,
    affinity: Option<AffinityKey>,
    rest: Duration,
    last_failure: Instant,
    pub(super) ejection: Option<Ejection>,
}

impl Doubt {
    pub(super) fn new(attempt: &Attempt, others: Tally, now: Instant) -> Self {
        Self {
            since: now,
            start: others,
            trials: 0,
            repeated: 0,
            affinity: attempt.affinity,
            rest: match attempt.verdict {
                // Its trial may take as long.
                Verdict::Failure(Fault::Timeout) => (attempt.time * 2).clamp(FIRST_REST, MAX_REST),
                _ => FIRST_REST,
            },
            last_failure: now,
            ejection: None,
        }
    }

    /// `usual`: the share of batches that recently failed because of their inputs.
    pub(super) fn record_failure(
        &mut self,
        attempt: &Attempt,
        fault: Fault,
        others: Tally,
        usual: f64,
        now: Instant,
    ) {
        if attempt.access == Access::LastChoice && now >= self.last_failure + self.rest {
            self.rest = (self.rest * 4).min(MAX_REST);
        }
        self.last_failure = now;
        if attempt.access != Access::Trial {
            return;
        }
        let previous = std::mem::replace(&mut self.affinity, attempt.affinity);
        self.trials += 1;
        self.repeated += u32::from(previous.is_some() && previous == attempt.affinity);
        let elapsed = now - self.since;
        if let Some(ejection) = &mut self.ejection {
            ejection.record_failed_trial(fault, &mut self.since, now);
        } else if elapsed >= MIN_TIME && self.is_proven(others.since(self.start), usual) {
            (self.ejection, self.since) = (Some(Ejection { fault, restarts: 0 }), now);
        }
    }

    fn is_proven(&self, others: Tally, usual: f64) -> bool {
        // Half a failure is added, because a few successes do not show that there are no bad inputs.
        let share = (f64::from(others.failures) + 0.5) / (f64::from(others.total()) + 1.0);
        let trials = self.trials - self.repeated;
        trials >= MIN_TRIALS && share.max(usual).powf(trials.into()) < EJECTION_CHANCE
    }

    /// `others`: their results since the last trial.
    pub(super) fn is_trial_due(&self, others: Tally, now: Instant) -> bool {
        match self.ejection {
            Some(_) => others.successes >= TRIAL_GAP && now >= self.last_failure + MIN_TIME,
            None => {
                // The gaps grow irregularly, so that the trials do not follow a rhythm of bad inputs.
                let random = affinity::key_of(&self.trials.to_le_bytes()).0.get();
                let gap = (self.trials / 2 + random % (2 * self.trials + 1)) % TRIAL_GAP;
                others.successes > 0 && others.total() > gap
            }
        }
    }

    /// The same if the others are busy. With slow models, a replica that has recovered would otherwise rest for minutes.
    pub(super) fn is_early_trial_due(&self, others: Tally, now: Instant) -> bool {
        others.successes >= BUSY_TRIAL_GAP && now >= self.last_failure + FIRST_RESTART
    }

    /// `last_success`: that of any other replica.
    pub(super) fn rests_until(&self, last_success: Option<Instant>) -> Instant {
        match self.ejection.and(last_success) {
            Some(success) => success.max(self.last_failure) + EJECTED_REST,
            None => self.last_failure + self.rest,
        }
    }

    pub(super) fn is_new(&self, now: Instant) -> bool {
        now < self.since + OFFER_TIME
    }

    pub(super) fn is_stale(&self, now: Instant) -> bool {
        self.ejection.is_none() && now >= self.last_failure + self.rest + STALE_AFTER
    }
}

impl Ejection {
    /// Asks for a restart if it is due. `since`: the time of the ejection or the last restart.
    pub(super) fn record_failed_trial(&mut self, fault: Fault, since: &mut Instant, now: Instant) {
        self.fault = fault;
        // An engine may refuse requests because of its own limits, which a restart does not change.
        if fault != REFUSAL && now >= *since + FIRST_RESTART * (1 << self.restarts.min(MAX_DOUBLINGS)) {
            self.restarts += 1;
            *since = now;
        }
    }
}
