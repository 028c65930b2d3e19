//! Limits the rate of traces, because clients decide whether theirs are sampled. Pure.

use std::time::{Duration, Instant};

/// Allows 100 traces per second.
const INTERVAL: Duration = Duration::from_millis(10);
/// After a pause, the traces of this time may begin at once.
const BURST: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Budget {
    /// The time up to which earlier traces have used the budget.
    used_until: Option<Instant>,
}

impl Budget {
    /// Returns whether another trace may begin, and counts it if so.
    pub(super) fn take(&mut self, now: Instant) -> bool {
        let used_until = self.used_until.map_or(now, |time| time.max(now)) + INTERVAL;
        let is_allowed = used_until <= now + BURST;
        if is_allowed {
            self.used_until = Some(used_until);
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_flood_gets_one_burst_and_100_traces_per_second(pauses in prop::collection::vec(0..4u64, 500..2000)) {
            let (mut budget, mut now) = (Budget::default(), Instant::now());
            let mut allowed = u64::from(budget.take(now));
            for &pause in &pauses {
                now += Duration::from_millis(pause);
                allowed += u64::from(budget.take(now));
            }
            prop_assert_eq!(allowed, 100 + pauses.iter().sum::<u64>() / 10);
        }
    }
}
