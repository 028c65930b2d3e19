//! Remembers how much of its limits a key has needed at this gateway. Pure.

use std::time::Duration;

use mosec_types::Rate;
use mosec_types::key_use::{Limits, WHOLE};

use super::share::share_of_rate;

/// A demand outlasts the pauses of a client, so that its next requests need not wait for their share.
const HALF_LIFE: Duration = Duration::from_secs(2);

/// The requests between two samples.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Requests {
    pub(super) started: u32,
    pub(super) most_in_flight: u32,
    pub(super) has_exceeded: Limits<bool>,
}

/// The recent needs of a key, as shares of its limits.
#[derive(Debug, Default)]
pub(super) struct KeyDemand {
    pub(super) requests: Requests,
    /// The need at the last sample.
    pub(super) need: Limits<u32>,
    /// The highest recent need.
    pub(super) peak: Limits<u32>,
    /// Started requests per second, as an exponential average over one second. A steady load needs its share although the
    /// bucket is nearly full.
    per_second: f64,
    sampled: Duration,
}

impl KeyDemand {
    /// Updates the needs. `current`: the shares for the requests that are open, waiting, or not yet regained.
    pub(super) fn sample(&mut self, current: Limits<u32>, rate: Option<Rate>, now: Duration) {
        let interval = now.saturating_sub(self.sampled).max(Duration::from_nanos(1));
        self.sampled = now;
        let requests = std::mem::take(&mut self.requests);
        self.need = current;
        if let Some(rate) = rate {
            let seconds = interval.as_secs_f64();
            let weight = -(-seconds).exp_m1();
            self.per_second += weight * (f64::from(requests.started) / seconds - self.per_second);
            // A single request is no rate.
            let per_period = (self.per_second - 1.0) * rate.period().as_secs_f64();
            self.need.rate = current.rate.max(share_of_rate(rate, per_period)).min(WHOLE);
        }
        if requests.has_exceeded.rate {
            self.need.rate = WHOLE;
        }
        if requests.has_exceeded.parallel {
            self.need.parallel = WHOLE;
        }

        let decay = (-interval.div_duration_f64(HALF_LIFE)).exp2();
        let next = |peak: u32, need: u32| need.max((f64::from(peak) * decay) as u32);
        self.peak = Limits {
            rate: next(self.peak.rate, self.need.rate),
            parallel: next(self.peak.parallel, self.need.parallel),
        };
    }
}
