//! Decides when the lease of another gateway has ended.
//!
//! It compares no clocks. It adds up the ticks in which this gateway could write and the other one did not, so neither
//! an outage of the store nor a jump of a clock ends a lease.

use std::collections::HashMap;
use std::time::Duration;

pub(super) struct Lease {
    pub(super) runner: i64,
    pub(super) renewed: i64,
    pub(super) length: Duration,
}

/// The time for which each runner has had the same renewal.
#[derive(Default)]
pub(super) struct Silence(HashMap<(i64, i64), Duration>);

impl Silence {
    /// Takes the leases at least `tick` after the last call, and returns the runners whose leases have ended.
    pub(super) fn observe(&mut self, leases: &[Lease], tick: Duration) -> Vec<i64> {
        let before = std::mem::take(&mut self.0);
        let mut ended = Vec::new();
        for lease in leases {
            let key = (lease.runner, lease.renewed);
            let silence = before.get(&key).map_or(Duration::ZERO, |silence| *silence + tick);
            self.0.insert(key, silence);
            if silence >= lease.length {
                ended.push(lease.runner);
            }
        }
        ended
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_lease_ends_only_after_its_length_without_a_renewal(renewals in prop::collection::vec(0..2_i64, 0..60)) {
            let (mut silence, tick) = (Silence::default(), Duration::from_secs(1));
            for (index, &renewed) in renewals.iter().enumerate() {
                let ended = silence.observe(&[Lease { runner: 7, renewed, length: 3 * tick }], tick);
                prop_assert_eq!(ended == [7], renewals[..index].ends_with(&[renewed; 3]));
            }
        }
    }
}
