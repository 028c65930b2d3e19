//! Decides whether a replica fails so much more often than the [reference](super::reference) that operators should see it. Pure.
//!
//! This needs no rests, so it also works in a busy stage. It does not show that the replica is the cause, and has no effect on it.
//! The score is a cumulative sum of log-likelihood ratios (CUSUM) for where the failures of each period have happened.

use std::time::Duration;

use mosec_types::peers::Tally;
use tokio::time::Instant;

/// Only results of the same period are compared, because bad inputs come and go. A period is longer than a heartbeat, and
/// lasts until the replica has failed.
const MIN_PERIOD: Duration = Duration::from_secs(2);
/// How many times as often as the reference a healthy and a flaky replica fail. The score grows above a ratio of about 2.2,
/// which is more than the [margin](super::failure_score::MARGIN).
const HEALTHY_RATIO: f64 = 1.2;
const FLAKY_RATIO: f64 = 3.6;
/// The failures of other nodes arrive late, so one period is weak evidence.
const MAX_GAIN: f64 = 4.0;
/// Bad inputs cause this score about once in a million failures.
const EVIDENT_SCORE: f64 = 14.0;
const MAX_SCORE: f64 = 20.0;

#[derive(Default)]
pub(super) struct FailureRatio {
    score: f64,
    is_evident: bool,
    period: Option<RatioPeriod>,
}

/// The start of a period, and the results until then.
#[derive(Clone, Copy)]
struct RatioPeriod {
    start: Instant,
    own: Tally,
    reference: Tally,
}

impl FailureRatio {
    /// The tallies have all results so far: those of the replica, and those of the others in the reference.
    pub(super) fn update(&mut self, own: Tally, reference: Tally, now: Instant) {
        let next = RatioPeriod {
            start: now,
            own,
            reference,
        };
        let period = *self.period.get_or_insert(next);
        let own = own.since(period.own);
        if now < period.start + MIN_PERIOD || own.failures == 0 {
            return;
        }
        self.period = Some(next);
        let gain = gain(own, reference.since(period.reference));
        self.score = (self.score + gain.min(MAX_GAIN)).clamp(0.0, MAX_SCORE);
        self.is_evident = self.score >= EVIDENT_SCORE || self.is_evident && self.score > 0.0;
    }

    pub(super) fn is_evident(&self) -> bool {
        self.is_evident
    }
}

/// Returns the log-likelihood ratio of the failures of one period.
fn gain(own: Tally, reference: Tally) -> f64 {
    let share_of_failures = |ratio: f64| {
        let weight = ratio * f64::from(own.total());
        weight / (weight + f64::from(reference.total()))
    };
    let healthy = share_of_failures(HEALTHY_RATIO);
    let flaky = share_of_failures(FLAKY_RATIO);
    let of_own = f64::from(own.failures) * (flaky / healthy).ln();
    // This equals `(1.0 - flaky) / (1.0 - healthy)`, but is also defined if the reference has no results.
    let of_reference = (flaky / healthy * HEALTHY_RATIO / FLAKY_RATIO).ln();
    of_own + f64::from(reference.failures) * of_reference
}
