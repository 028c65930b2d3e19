//! Hot path. Finds the requests that a replica can no longer finish before their deadline (ADR 75). Pure.
//!
//! An overloaded queue gives an old request whenever no new one waits. If batches are long compared with the timeout, such a
//! request wastes a batch, and delays the next new one.

use std::time::Duration;

use tokio::time::Instant;

/// With random times, about one in this many batches is quicker than all that are remembered.
const SAMPLES: usize = 32;
const MIN_SAMPLES: usize = 3;
/// Time after a late batch in which requests are skipped, in multiples of its duration. An overload then costs another one.
const ACTIVE_BATCHES: u32 = 50;

/// The recent batches of one replica.
#[derive(Debug, Default)]
pub struct Cutoff {
    times: [Duration; SAMPLES],
    count: usize,
    active_until: Option<Instant>,
    last_end: Option<Instant>,
}

impl Cutoff {
    /// `time`: how long the first response took. `is_late`: whether a deadline passed while the batch ran.
    #[inline]
    pub fn record(&mut self, time: Duration, is_late: bool, now: Instant) {
        self.times[self.count % SAMPLES] = time;
        self.count += 1;
        self.last_end = Some(now);
        if is_late {
            self.active_until = Some(now + time * ACTIVE_BATCHES);
        }
    }

    /// Returns the time that a request needs at least. `None` while the replica is in time or idle, so that each gets its chance.
    #[inline]
    pub fn min_time(&self, now: Instant) -> Option<Duration> {
        self.active_until
            .filter(|&until| now < until && self.count >= MIN_SAMPLES)?;
        let quickest = self.quickest();
        (now < self.last_end? + quickest / 2).then_some(quickest)
    }

    /// Returns the duration of the quickest recent batch, or zero before the first one.
    pub fn quickest(&self) -> Duration {
        self.times
            .iter()
            .take(self.count)
            .min()
            .copied()
            .unwrap_or_default()
    }
}

/// Returns whether to skip a request that has the time `left` of its `timeout`.
///
/// One that has hardly waited always runs, because only that shows whether the replica has become quicker.
pub fn is_too_late(left: Duration, timeout: Duration, min_time: Duration) -> bool {
    left < min_time.min(timeout / 4 * 3)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_a_recently_late_replica_skips_and_only_what_no_recent_batch_would_have_finished(
            batches in prop::collection::vec((1..5000u64, prop::bool::weighted(0.01)), 0..300),
        ) {
            let (mut cutoff, timeout) = (Cutoff::default(), Duration::from_secs(3));
            let mut now = Instant::now();
            for &(millis, is_late) in &batches {
                now += Duration::from_millis(millis);
                cutoff.record(Duration::from_millis(millis), is_late, now);
                prop_assert!(!is_late || cutoff.count < MIN_SAMPLES || cutoff.min_time(now).is_some());
            }
            prop_assert_eq!(cutoff.min_time(now + timeout), None);
            if let Some(min_time) = cutoff.min_time(now) {
                prop_assert!(batches.iter().any(|&(_, is_late)| is_late));
                prop_assert!(is_too_late(Duration::ZERO, timeout, min_time));
                for left in batches.iter().rev().take(SAMPLES).map(|&(millis, _)| Duration::from_millis(millis)).chain([timeout]) {
                    prop_assert!(!is_too_late(left, timeout, min_time));
                }
            }
        }
    }
}
