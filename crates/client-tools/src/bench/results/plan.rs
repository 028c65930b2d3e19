//! Chooses the number of clients for the next level, and the best level.

use std::time::Duration;

use super::level::Level;
use super::outcome::millis;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// The default of `max_start_wait`.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The default `capacity` of a pipeline.
pub(super) const MAX_AUTOMATIC_CLIENTS: u32 = 1024;
/// A figure has grown if it is this many times as high. Smaller differences may be noise.
pub(super) const GROWTH: f64 = 1.1;
/// Rates above this share of the highest count as equal to it.
const EQUAL_RATE: f64 = 0.95;
/// Levels between the last one that met the limits and the first one that did not.
const MAX_REFINEMENTS: usize = 2;

#[derive(Debug)]
pub struct Plan {
    /// If empty, the results decide.
    pub concurrency: Vec<u32>,
    /// The number of clients that the limit of open files permits.
    pub max_clients: u32,
    pub duration: Duration,
    pub max_p99: Option<Duration>,
    pub timeout: Option<Duration>,
}

impl Plan {
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    pub(crate) fn first_timeout(&self) -> Duration {
        self.timeout.unwrap_or(START_TIMEOUT + DEFAULT_TIMEOUT)
    }

    /// Returns the number of clients after these levels, or `None` at the end of the test.
    pub(crate) fn next_level(&self, done: &[Level]) -> Option<u32> {
        let Some(last) = done.last() else {
            return Some(self.concurrency.first().copied().unwrap_or(1));
        };
        // If nothing has succeeded, the service is down or hangs.
        last.latency?;
        if !self.concurrency.is_empty() {
            return self.concurrency.get(done.len()).copied();
        }
        let refinements = done
            .iter()
            .filter(|level| !level.concurrency.is_power_of_two())
            .count();
        let doubled = last.concurrency * 2;
        if refinements == 0
            && doubled <= self.max_clients.min(MAX_AUTOMATIC_CLIENTS)
            && !self.has_passed_peak(done)
        {
            return Some(doubled);
        }
        self.refine(done).filter(|_| refinements < MAX_REFINEMENTS)
    }

    fn has_passed_peak(&self, done: &[Level]) -> bool {
        let median = |level: &Level| {
            level
                .first_token
                .or(level.latency)
                .map_or(0.0, |times| times.p50_ms)
        };
        match done {
            [.., last] if last.is_failing() => true,
            // Until queues grow, a later level may meet the limit: full batches do not wait, and outliers pass.
            [.., previous, last] if !self.accepts(last) && median(last) > median(previous) * GROWTH => true,
            // One level without growth proves little: two clients may take turns instead of sharing a batch.
            [.., earlier, _, last] => last.rate < earlier.rate * GROWTH,
            _ => false,
        }
    }

    fn refine(&self, done: &[Level]) -> Option<u32> {
        let good = done
            .iter()
            .filter(|level| self.accepts(level))
            .max_by_key(|level| level.concurrency)?;
        let above = done.iter().filter(|level| level.concurrency > good.concurrency);
        let bad = above.min_by_key(|level| level.concurrency)?;
        let middle = good.concurrency.midpoint(bad.concurrency);
        (middle > good.concurrency && bad.rate > good.rate * GROWTH).then_some(middle)
    }

    /// An interrupted level does not count, because it lacks its slowest requests.
    pub(super) fn accepts(&self, level: &Level) -> bool {
        !level.interrupted
            && !level.is_failing()
            && self
                .max_p99
                .is_none_or(|limit| level.limited_p99_ms() <= millis(limit))
    }

    /// Returns the level that reaches the highest rate within the limits with the fewest clients.
    pub(super) fn best<'a>(&self, levels: &'a [Level]) -> Option<&'a Level> {
        let accepted = levels.iter().filter(|level| self.accepts(level));
        let highest = accepted.clone().map(|level| level.rate).fold(0.0, f64::max);
        accepted
            .filter(|level| level.rate >= highest * EQUAL_RATE)
            .min_by_key(|level| level.concurrency)
    }
}
