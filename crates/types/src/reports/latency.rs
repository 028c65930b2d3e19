//! Buckets of latencies, which gateways count and the leader adds up. Their numbers are part of the protocol.
//!
//! A number is the exponent and the first four bits of the microseconds as a float, so a bucket's middle is within 3.2 %.

use std::time::Duration;

/// Sixteen for each power of two from 1 µs to 71 minutes.
pub const BUCKETS: u32 = 16 * 32;
const UNUSED_BITS: u32 = 23 - 4;
const FIRST: u32 = 1f32.to_bits() >> UNUSED_BITS;

#[inline]
pub fn bucket_of(latency: Duration) -> u32 {
    let micros = (latency.as_secs_f32() * 1e6).max(1.0);
    ((micros.to_bits() >> UNUSED_BITS) - FIRST).min(BUCKETS - 1)
}

/// Returns the seconds within which this share of the requests has ended. `buckets`: sorted numbers with their weights.
pub fn percentile(buckets: &[(u32, f32)], share: f64) -> Option<f64> {
    let mut rest = share * buckets.iter().map(|it| f64::from(it.1)).sum::<f64>();
    let &(bucket, _) = buckets.iter().find(|it| {
        rest -= f64::from(it.1);
        rest < 0.0
    })?;
    let middle = ((bucket.min(BUCKETS) + FIRST) << UNUSED_BITS) | (1 << (UNUSED_BITS - 1));
    Some(f64::from(f32::from_bits(middle)) / 1e6)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_numbers_of_buckets_never_change() {
        let times = [Duration::ZERO, Duration::from_millis(10), Duration::MAX];
        assert_eq!(times.map(bucket_of), [0, 211, 511]);
        assert_eq!(percentile(&[], 0.5), None);
    }

    proptest! {
        #[test]
        fn percentiles_are_close_to_the_exact_ones(powers in prop::collection::vec(0.0..32f64, 1..300), share in 0.0..1f64) {
            let mut times = Vec::from_iter(powers.iter().map(|it| Duration::from_secs_f64(it.exp2() / 1e6)));
            times.sort();
            let buckets = Vec::from_iter(times.iter().map(|&time| (bucket_of(time), 1.0)));
            let exact = times[(share * times.len() as f64) as usize].as_secs_f64();
            prop_assert!((percentile(&buckets, share).unwrap() / exact - 1.0).abs() < 0.032);
        }
    }
}
