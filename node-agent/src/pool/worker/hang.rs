//! Decides when a worker whose `forward` does not end is replaced. Pure.
//!
//! At its timeout, the worker process interrupts a `forward` itself. This does not work in native code, so the agent also
//! checks how long a batch runs. If the worker switches between batches, it checks each turn.

use std::time::Duration;

/// Time that an interrupted `forward` needs to end, except in native code. A worker that needs longer is late.
const INTERRUPTION_TIME: Duration = Duration::from_secs(1);
/// Maximum duration of a `forward` while a process warms up. For example, it may compile GPU kernels.
const MAX_WARM_UP: Duration = Duration::from_secs(600);
/// Interval of the checks whether a late worker is free again.
const LATE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Limits for the duration of a batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ForwardLimits {
    /// Timeout of a `forward`.
    pub(crate) timeout: Duration,
    /// Additional time before the worker is killed.
    pub(crate) grace: Duration,
    /// As in [`Pool::warm_up`](crate::pool::Pool::warm_up).
    pub(crate) warm_up: Option<Duration>,
}

/// The batch that a worker runs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunningBatch {
    /// When the batch or its current turn started, as a value of [`now_micros`](mosec_shm_ring::now_micros).
    pub(crate) since_micros: u64,
    /// Whether no batch of the process was successful yet.
    pub(crate) is_warming_up: bool,
}

impl RunningBatch {
    pub(crate) fn runs_for(self, now_micros: u64) -> Duration {
        Duration::from_micros(now_micros.saturating_sub(self.since_micros))
    }
}

/// Whether the running `forward` of a worker exceeds its limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ForwardState {
    /// The worker is in time. The next check is due after this time.
    InTime(Duration),
    /// The worker gets no new batches until it is free. The next check is due after this time.
    Late(Duration),
    /// The worker has to be killed.
    Hung,
}

impl ForwardLimits {
    /// Compares the running batch, if there is one, with the limits.
    pub(crate) fn check(self, running: Option<RunningBatch>, now_micros: u64) -> ForwardState {
        let late_after = self.timeout + INTERRUPTION_TIME;
        let Some(running) = running else {
            // A batch that starts now becomes late after this time.
            return ForwardState::InTime(late_after);
        };
        let runs_for = running.runs_for(now_micros);
        let mut hung_after = self.timeout + self.grace;
        if running.is_warming_up {
            let warm_up = self.warm_up.map_or(MAX_WARM_UP, |time| time * 2);
            hung_after = hung_after.max(warm_up.min(MAX_WARM_UP));
        }
        if runs_for >= hung_after {
            ForwardState::Hung
        } else if runs_for >= late_after {
            ForwardState::Late(LATE_CHECK_INTERVAL.min(hung_after - runs_for))
        } else {
            ForwardState::InTime((late_after - runs_for).min(hung_after - runs_for))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_is_late_after_its_timeout_and_hung_after_its_grace() {
        let ms = Duration::from_millis;
        let limits = ForwardLimits {
            timeout: ms(3000),
            grace: ms(10_000),
            warm_up: None,
        };
        let warmed_up_in = |time| ForwardLimits {
            warm_up: Some(ms(time)),
            ..limits
        };
        // Limits, milliseconds for which the batch has run, whether the process is warming up, and the result.
        for (limits, ran_for, is_warming_up, expected) in [
            (limits, 0, false, ForwardState::InTime(ms(4000))),
            (limits, 3500, false, ForwardState::InTime(ms(500))),
            (limits, 4000, false, ForwardState::Late(LATE_CHECK_INTERVAL)),
            (limits, 12_950, false, ForwardState::Late(ms(50))),
            (limits, 13_000, false, ForwardState::Hung),
            (limits, 13_000, true, ForwardState::Late(LATE_CHECK_INTERVAL)),
            (limits, 600_000, true, ForwardState::Hung),
            (warmed_up_in(20), 12_950, true, ForwardState::Late(ms(50))),
            (warmed_up_in(20), 13_000, true, ForwardState::Hung),
            (
                warmed_up_in(30_000),
                59_000,
                true,
                ForwardState::Late(LATE_CHECK_INTERVAL),
            ),
            (warmed_up_in(30_000), 59_000, false, ForwardState::Hung),
            (warmed_up_in(30_000), 60_000, true, ForwardState::Hung),
        ] {
            let running = RunningBatch {
                since_micros: 7_000_000,
                is_warming_up,
            };
            let now = 7_000_000 + ran_for * 1000;
            assert_eq!(
                limits.check(Some(running), now),
                expected,
                "{ran_for} ms, warming up: {is_warming_up}"
            );
        }
        assert_eq!(limits.check(None, 9_000_000), ForwardState::InTime(ms(4000)));
    }

    #[test]
    fn a_worker_without_a_grace_period_is_hung_at_its_timeout() {
        let limits = ForwardLimits {
            timeout: Duration::from_secs(1),
            grace: Duration::ZERO,
            warm_up: None,
        };
        let running = RunningBatch {
            since_micros: 1,
            is_warming_up: false,
        };
        assert_eq!(
            limits.check(Some(running), 1),
            ForwardState::InTime(Duration::from_secs(1))
        );
        assert_eq!(limits.check(Some(running), 1_000_001), ForwardState::Hung);
    }
}
