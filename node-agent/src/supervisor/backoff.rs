//! Decides how long to wait before a worker is started again. Pure.

use std::time::Duration;

/// A worker that was ready for this time resets the number of failures.
const MIN_STABLE_TIME: Duration = Duration::from_secs(1);
/// Pause after the second consecutive failure. Doubles with each further one.
pub(super) const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// Pause after the fourth consecutive failure, from which on requests do not wait for the next start. With the default
/// `attempts`, one request causes at most three.
const CRASH_LOOP_PAUSE: Duration = FIRST_PAUSE.saturating_mul(4);
/// Maximum pause. It is short, so that a worker starts soon after an operator has removed the cause.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Counts the consecutive failures of a replica.
#[derive(Debug, Default)]
pub(crate) struct BackOff {
    failures: u32,
}

impl BackOff {
    /// Records a failure, and returns the pause before the next start.
    ///
    /// `ready_for`: time for which the worker was ready, `None` if it never was. After the first failure there is no pause,
    /// because requests may wait for this replica.
    pub(crate) fn next_pause(&mut self, ready_for: Option<Duration>) -> Duration {
        if ready_for.is_some_and(|time| time >= MIN_STABLE_TIME) {
            self.failures = 0;
        }
        let pause = match self.failures {
            0 => Duration::ZERO,
            n => FIRST_PAUSE.saturating_mul(1 << (n - 1).min(16)).min(MAX_PAUSE),
        };
        self.failures = self.failures.saturating_add(1);
        pause
    }
}

/// Returns whether requests wait for the start that follows `pause`. They do not after a failed start or in a crash loop.
pub(super) fn is_worth_waiting(ready_for: Option<Duration>, pause: Duration) -> bool {
    ready_for.is_some() && pause < CRASH_LOOP_PAUSE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_until_a_worker_was_ready_long_enough() {
        let mut backoff = BackOff::default();
        let pauses: Vec<_> = (0..5).map(|_| backoff.next_pause(None).as_millis()).collect();
        assert_eq!(pauses, [0, 100, 200, 400, 800]);
        assert_eq!(backoff.next_pause(Some(MIN_STABLE_TIME / 2)).as_millis(), 1600);
        assert_eq!(backoff.next_pause(Some(MIN_STABLE_TIME)), Duration::ZERO);
        assert_eq!(backoff.next_pause(Some(Duration::ZERO)).as_millis(), 100);
    }

    #[test]
    fn requests_wait_for_three_restarts_in_a_row_but_not_after_a_failed_start() {
        let (mut backoff, brief) = (BackOff::default(), Some(Duration::ZERO));
        let runs = [brief, brief, brief, brief, Some(MIN_STABLE_TIME), None];
        let waits = runs.map(|ready_for| is_worth_waiting(ready_for, backoff.next_pause(ready_for)));
        assert_eq!(waits, [true, true, true, false, true, false]);
    }

    #[test]
    fn pauses_have_a_maximum() {
        let mut backoff = BackOff::default();
        let longest = (0..100).map(|_| backoff.next_pause(None)).max();
        assert_eq!(longest, Some(MAX_PAUSE));
    }
}
