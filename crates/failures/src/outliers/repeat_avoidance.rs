//! Decides whether a replica leaves the repeat of a job to the others (ADR 82). Pure.
//!
//! A good job that always returns to the same broken replica would fail for good. A replica therefore *diverts* a repeat: it closes
//! for a moment, so that the repeat moves to another replica or node. It does so in two cases:
//!
//! 1. It is in quarantine, and another replica is not. If that one restarts, repeats wait for it, because a bad job may have crashed it.
//! 2. It has failed three runs in a row, the last of which was a repeat, and another replica has not.
//!
//! Among many bad jobs, the second case would keep healthy replicas idle. The gateway then marks repeats as *likely bad*. These
//! avoid only a replica that has failed a repeat of the same job, or far more runs in a row.

use std::time::Duration;

use mosec_types::RequestId;
use tokio::time::Instant;

use super::MIN_FAILURES;

/// Time for which a replica is closed, so that a repeat reaches another. It covers the way to an upstream and back.
const CLOSED_TIME: Duration = Duration::from_millis(200);
/// Time for which repeats wait for a working replica to return. A bad job among them may have ended it.
const RETURN_TIME: Duration = Duration::from_secs(60);
/// Replaces [`RETURN_TIME`] while that replica restarts. Large models load for minutes, but a start may also never succeed.
const RESTART_TIME: Duration = Duration::from_secs(1800);
/// Time for which failed repeats keep others away. It is short, because one bad job may have caused them all.
const FAILING_TIME: Duration = Duration::from_secs(10);
/// Replaces [`MIN_FAILURES`] for repeats that are likely bad. A bad job runs four times, so with 30 % bad jobs, 63 % of the runs fail.
/// One run in a thousand then ends such a series.
const MIN_FAILURES_AMONG_BAD_JOBS: u32 = 15;

/// A run of a job that has failed before.
#[derive(Clone, Copy)]
pub struct Repeat {
    /// All runs of a job have this ID.
    pub job: RequestId,
    /// As in `QueueClass::is_likely_bad` of the dispatcher.
    pub is_likely_bad: bool,
}

/// The state of one replica since its last success.
#[derive(Default)]
pub(super) struct RepeatAvoidance {
    /// The jobs whose repeats have failed, up to [`MIN_FAILURES_AMONG_BAD_JOBS`].
    failed_repeats: Vec<RequestId>,
    /// The number of all failures, as of the last of those repeats.
    failures: u32,
    failing_until: Option<Instant>,
    /// When it was last in quarantine and another replica was not.
    avoided_at: Option<Instant>,
    closed_until: Option<Instant>,
}

impl RepeatAvoidance {
    /// `other_failures`: the failures of first runs and of other requests since the last success.
    pub(super) fn record_failed_repeat(&mut self, job: RequestId, other_failures: u32, now: Instant) {
        if self.failures < MIN_FAILURES_AMONG_BAD_JOBS {
            self.failed_repeats.push(job);
            self.failures = other_failures.saturating_add(self.failed_repeats.len() as u32);
        }
        if self.failures >= MIN_FAILURES {
            self.failing_until = Some(now + FAILING_TIME);
        }
    }

    /// Returns whether it has recently failed several runs in a row, the last of which was a repeat.
    pub(super) fn has_failed_recently(&self, now: Instant) -> bool {
        self.failing_until > Some(now)
    }

    /// Returns whether the replica has recently left a repeat to the others, or failed several.
    pub(super) fn needs_others(&self, now: Instant) -> bool {
        self.has_failed_recently(now) || self.closed_until.is_some_and(|until| now < until + FAILING_TIME)
    }

    pub(super) fn is_avoided(&self) -> bool {
        self.avoided_at.is_some()
    }

    /// Returns whether the replica closes instead of taking a repeat. `has_better`: whether another replica has not failed recently.
    pub(super) fn divert(
        &mut self,
        repeat: Repeat,
        has_better: bool,
        awaits_restart: bool,
        now: Instant,
    ) -> bool {
        let wait = if awaits_restart { RESTART_TIME } else { RETURN_TIME };
        let is_avoided = self.avoided_at.is_some_and(|at| now < at + wait);
        let closes = is_avoided || (has_better && self.is_risky_for(repeat, now));
        self.closed_until = closes.then(|| now + CLOSED_TIME);
        closes
    }

    /// Among many bad jobs, healthy replicas often fail several runs in a row. They would idle if they closed each time.
    fn is_risky_for(&self, repeat: Repeat, now: Instant) -> bool {
        let is_explained = repeat.is_likely_bad
            && self.failures < MIN_FAILURES_AMONG_BAD_JOBS
            && !self.failed_repeats.contains(&repeat.job);
        self.has_failed_recently(now) && !is_explained
    }

    /// Sets whether repeats avoid the replica, because it is in quarantine or ejected while another one is not.
    pub(super) fn set_avoided(&mut self, is_avoided: bool, now: Instant) {
        self.avoided_at = is_avoided.then_some(now);
    }

    /// Returns when the replica opens again, if it is closed.
    pub(super) fn closed_until(&self, now: Instant) -> Option<Instant> {
        self.closed_until.filter(|&until| now < until)
    }
}
