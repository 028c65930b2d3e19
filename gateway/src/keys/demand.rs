//! Remembers how much of its limits a key has needed at this gateway. Pure.

use std::time::Duration;

use mosec_types::key_use::{Limits, WHOLE};

/// A shorter time has too few requests for a rate. Reports ahead of their interval repeat the last demand.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// A demand outlasts the pauses of a client, because a share needs some seconds to return.
const HALF_LIFE: Duration = Duration::from_secs(2);

/// The requests between two samples.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Requests {
    /// Includes those that have exceeded the rate.
    pub(super) arrivals: u32,
    pub(super) most_in_flight: u32,
    pub(super) has_exceeded_parallel: bool,
}

/// The highest recent demand, as a share of each limit.
#[derive(Debug, Default)]
pub(super) struct Demand {
    pub(super) requests: Requests,
    sampled: Duration,
    peak: Limits<u32>,
}

impl Demand {
    /// Returns the demand. `measure` converts the requests of an interval into shares.
    pub(super) fn sample(
        &mut self,
        now: Duration,
        measure: impl FnOnce(Requests, Duration) -> Limits<u32>,
    ) -> Limits<u32> {
        let interval = now.saturating_sub(self.sampled);
        if interval >= MIN_INTERVAL {
            let latest = measure(std::mem::take(&mut self.requests), interval);
            let decay = (-interval.div_duration_f64(HALF_LIFE)).exp2();
            let next = |peak: u32, latest: u32| latest.min(WHOLE).max((f64::from(peak) * decay) as u32);
            self.peak = Limits {
                rate: next(self.peak.rate, latest.rate),
                parallel: next(self.peak.parallel, latest.parallel),
            };
            self.sampled = now;
        }
        self.peak
    }
}
