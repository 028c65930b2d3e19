//! Decides for how long the requests of a key wait for a larger share, and when reports ask for it early. Pure.
//!
//! Only the first requests of a key beyond its limits wait, so that a limit never becomes a queue.

use std::time::Duration;

/// Time for which requests wait for a larger share. A share moves within about five reports ahead of their interval.
pub(super) const MAX_WAIT: Duration = Duration::from_millis(400);
/// Time in which a few gateways report ahead of their interval.
const REPORTS_TIME: Duration = Duration::from_millis(100);
/// A key counts as beyond its limits for this long after a rejection.
const REJECTION_MEMORY: Duration = Duration::from_secs(1);

/// The recent times at which the share of this gateway was too small for a key.
#[derive(Debug, Default)]
pub(super) struct Shortage {
    /// When the first of the recent requests has exceeded the share.
    since: Option<Duration>,
    last_excess: Duration,
    last_rejection: Option<Duration>,
    /// Until when reports ask for a larger share.
    urgent_until: Duration,
}

impl Shortage {
    /// Records that a request exceeds the share. Returns until when it may wait.
    pub(super) fn wait_until(&mut self, arrived: Duration, now: Duration) -> Option<Duration> {
        if arrived > self.last_excess + MAX_WAIT {
            self.end_urgency();
            self.allow_waits(now);
        }
        self.last_excess = now;
        let since = *self.since.get_or_insert(now);
        let until = since.min(arrived) + MAX_WAIT;
        self.urgent_until = self.urgent_until.max(until);
        (now < until).then_some(until)
    }

    /// Returns until when the rejection of a request waits for the reports that are due, so that its time includes the other gateways.
    pub(super) fn await_reports(&self, arrived: Duration, now: Duration) -> Option<Duration> {
        Some(arrived + REPORTS_TIME).filter(|&until| now < until && self.is_urgent(now))
    }

    /// Asks for a larger share before a request has to wait for it.
    pub(super) fn anticipate(&mut self, now: Duration) {
        if !self.is_beyond_limits(now) {
            self.urgent_until = now + MAX_WAIT;
        }
    }

    pub(super) fn record_rejection(&mut self, now: Duration) {
        self.last_rejection = Some(now);
    }

    /// Records that the share is large enough.
    pub(super) fn end_urgency(&mut self) {
        self.urgent_until = Duration::ZERO;
    }

    /// Lets further requests wait again, unless the key is beyond its limits.
    pub(super) fn allow_waits(&mut self, now: Duration) {
        if !self.is_beyond_limits(now) {
            self.since = None;
        }
    }

    pub(super) fn is_urgent(&self, now: Duration) -> bool {
        now < self.urgent_until
    }

    fn is_beyond_limits(&self, now: Duration) -> bool {
        self.last_rejection.is_some_and(|at| now < at + REJECTION_MEMORY)
    }
}
