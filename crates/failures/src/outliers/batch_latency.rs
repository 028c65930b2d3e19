//! Measures the batches of a replica, and compares them with those of the fastest one. Pure.

use std::time::Duration;

use mosec_types::peers::Speed;
use tokio::time::Instant;

/// A replica is slow if each of its last [`SAMPLES`] batches took this many times the mean of the fastest one.
const SLOW_FACTOR: f64 = 4.0;
const SAMPLES: usize = 5;
/// Number of batches on which the mean mainly depends.
const MEMORY: usize = 16;
/// Seconds that are added to each batch for its way to the replica. Smaller differences therefore do not count.
const OVERHEAD: f64 = 0.001;

#[derive(Default)]
pub(super) struct BatchLatency {
    /// In seconds, like `mean`.
    latest: [f64; SAMPLES],
    mean: f64,
    count: usize,
    last_success: Option<Instant>,
}

impl BatchLatency {
    pub(super) fn record(&mut self, time: Duration, now: Instant) {
        let seconds = time.as_secs_f64() + OVERHEAD;
        self.latest[self.count % SAMPLES] = seconds;
        self.count += 1;
        self.mean += (seconds - self.mean) / self.count.min(MEMORY) as f64;
        self.last_success = Some(now);
    }

    /// `places`: the number of batches that the replica runs at the same time.
    pub(super) fn speed(&self, places: u32, now: Instant) -> Option<Speed> {
        let is_active = (now - self.last_success?).as_secs_f64() < 1.0 + SLOW_FACTOR * self.mean;
        (self.count >= SAMPLES).then(|| Speed {
            seconds: self.mean,
            capacity: if is_active {
                f64::from(places) / self.mean
            } else {
                0.0
            },
        })
    }

    pub(super) fn is_slow(&self, fastest: Speed) -> bool {
        self.latest
            .iter()
            .all(|&seconds| seconds > SLOW_FACTOR * fastest.seconds)
    }
}
