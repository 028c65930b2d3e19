//! Decides whether a request is within the limits of its key. Pure.
//!
//! Each gateway enforces an equal share of the limits, without asking the others. The rate is a token bucket in
//! the form of the generic cell rate algorithm (ITU-T I.371), whose only state is the time at which the bucket is full.

use std::num::NonZeroU32;
use std::time::Duration;

use mosec_types::ApiKey;

/// One gateway's share of the limits of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Share {
    bucket: Option<Bucket>,
    parallel: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Bucket {
    /// Time in which the bucket regains one request.
    interval: Duration,
    /// Number of requests in a full bucket: the share of one period.
    size: u32,
}

impl Share {
    /// Divides the limits of `key`. Numbers of requests are rounded up, so that every gateway accepts some.
    pub(super) fn new(key: &ApiKey, gateways: NonZeroU32) -> Self {
        let gateways = gateways.get();
        Self {
            bucket: key.rate.map(|rate| Bucket {
                interval: rate.period() * gateways / rate.requests().get(),
                size: rate.requests().get().div_ceil(gateways),
            }),
            parallel: key.parallel.map(|parallel| parallel.get().div_ceil(gateways)),
        }
    }
}

/// The limit that a request would exceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exceeded {
    Rate { retry_after: Duration },
    Parallel,
}

/// Use of a key at this gateway. Times count from any fixed start.
#[derive(Debug, Default)]
pub(super) struct Usage {
    bucket_full_at: Duration,
    in_flight: u32,
}

impl Usage {
    /// Starts a request. A rejected request uses nothing, so that clients that retry too early still get their rate.
    pub(super) fn start(&mut self, share: &Share, now: Duration) -> Result<(), Exceeded> {
        if share.parallel.is_some_and(|limit| self.in_flight >= limit) {
            return Err(Exceeded::Parallel);
        }
        if let Some(Bucket { interval, size }) = share.bucket {
            let full_at = self.bucket_full_at.max(now) + interval;
            let retry_after = (full_at - now).saturating_sub(interval * size);
            if !retry_after.is_zero() {
                return Err(Exceeded::Rate { retry_after });
            }
            self.bucket_full_at = full_at;
        }
        self.in_flight += 1;
        Ok(())
    }

    /// Ends a request that has started.
    pub(super) fn end(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use mosec_types::KeyHash;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn share(rate: Option<&str>, parallel: u32, gateways: u32) -> Share {
        let key = ApiKey {
            rate: rate.map(|text| text.parse().unwrap()),
            parallel: NonZeroU32::new(parallel),
            ..ApiKey::new("app".parse().unwrap(), KeyHash([0; 32]))
        };
        Share::new(&key, gateways.try_into().unwrap())
    }

    #[test]
    fn a_request_beyond_the_parallel_limit_does_not_use_the_rate() {
        let (share, mut usage) = (share(Some("2/min"), 1, 1), Usage::default());
        assert_eq!(usage.start(&share, Duration::ZERO), Ok(()));
        assert_eq!(usage.start(&share, Duration::ZERO), Err(Exceeded::Parallel));
        usage.end();
        assert_eq!(usage.start(&share, Duration::ZERO), Ok(()));
        usage.end();
        let retry_after = Duration::from_secs(30);
        assert_eq!(
            usage.start(&share, Duration::ZERO),
            Err(Exceeded::Rate { retry_after })
        );
    }

    proptest! {
        /// The tolerance in docs/guides/keys.md, for every window and any distribution of the requests.
        #[test]
        fn gateways_together_keep_the_rate(
            rate in 1u32..40,
            gateways in 1u32..5,
            arrivals in vec((prop_oneof![9 => 0u64..20, 1 => 0u64..3000], 0u32..12), 0..300),
        ) {
            let share = share(Some(&format!("{rate}/s")), 0, gateways);
            let mut usages: Vec<_> = (0..gateways).map(|_| Usage::default()).collect();
            let (mut now, mut accepted) = (0, Vec::new());
            for (pause, gateway) in arrivals {
                now += pause;
                if usages[(gateway % gateways) as usize].start(&share, Duration::from_millis(now)).is_ok() {
                    accepted.push(now);
                }
            }
            let burst = u64::from(rate.next_multiple_of(gateways));
            for (first, start) in accepted.iter().enumerate() {
                for (count, end) in (1..).zip(&accepted[first..]) {
                    prop_assert!(count <= burst + u64::from(rate) * (end - start) / 1000);
                }
            }
        }

        #[test]
        fn a_client_within_the_share_is_never_rejected(
            rate in 1u32..1000,
            gateways in 1u32..5,
            delays in vec(0u64..3, 0..2000),
        ) {
            let (share, mut usage) = (share(Some(&format!("{rate}/s")), 0, gateways), Usage::default());
            let mut now = Duration::ZERO;
            for _ in 0..rate.div_ceil(gateways) {
                prop_assert_eq!(usage.start(&share, now), Ok(()), "a burst");
            }
            for delay in delays {
                now += Duration::from_secs(gateways.into()) / rate + Duration::from_micros(delay);
                prop_assert_eq!(usage.start(&share, now), Ok(()));
            }
        }

        #[test]
        fn the_retry_time_is_exact(rate in "[1-9][0-9]?/(s|min|h)", gateways in 1u32..5, start in 0u64..10_000) {
            let (share, mut usage) = (share(Some(&rate), 0, gateways), Usage::default());
            let now = Duration::from_millis(start);
            let rejection = (0..100).find_map(|_| usage.start(&share, now).err());
            let Some(Exceeded::Rate { retry_after }) = rejection else {
                return Err(TestCaseError::fail("the rate was not exceeded"));
            };
            prop_assert!(usage.start(&share, now + retry_after - Duration::from_nanos(1)).is_err());
            prop_assert_eq!(usage.start(&share, now + retry_after), Ok(()));
        }

        #[test]
        fn a_gateway_accepts_exactly_its_share_of_parallel_requests(
            parallel in 1u32..20,
            gateways in 1u32..5,
            starts in vec(proptest::bool::weighted(0.7), 0..200),
        ) {
            let (share, mut usage) = (share(None, parallel, gateways), Usage::default());
            let mut in_flight = 0;
            for is_start in starts {
                if is_start {
                    let is_accepted = usage.start(&share, Duration::ZERO).is_ok();
                    prop_assert_eq!(is_accepted, in_flight * gateways < parallel);
                    in_flight += u32::from(is_accepted);
                } else if in_flight > 0 {
                    usage.end();
                    in_flight -= 1;
                }
            }
        }

        #[test]
        fn extreme_limits_do_not_overflow(
            requests in prop_oneof![Just(1), Just(u32::MAX), 1..u32::MAX],
            gateways in prop_oneof![Just(1), Just(u32::MAX), 1..u32::MAX],
        ) {
            let (share, mut usage) = (share(Some(&format!("{requests}/h")), requests, gateways), Usage::default());
            prop_assert_eq!(usage.start(&share, Duration::from_secs(1 << 32)), Ok(()));
        }
    }
}
