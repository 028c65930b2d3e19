mod cluster;
mod tokens;

use std::num::NonZeroU32;

use mosec_types::{ApiKey, KeyHash};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::keys::shortage::MAX_WAIT;

fn share(rate: Option<&str>, parallel: u32, gateways: u32) -> Share {
    let key = ApiKey {
        rate: rate.map(|text| text.parse().unwrap()),
        parallel: NonZeroU32::new(parallel),
        ..ApiKey::new("app".parse().unwrap(), KeyHash([0; 32]))
    };
    Share::new(&key, gateways.try_into().unwrap())
}

impl LocalKeyUse {
    /// Decides on a request that does not wait.
    fn start(&mut self, share: &Share, now: Duration) -> Result<(), ExceededKeyLimit> {
        self.advance(share, now);
        let result = self.check(share);
        self.record(share, result, now);
        result
    }
}

fn both(granted: u32) -> KeyShare {
    KeyShare {
        limits: Limits::both(granted),
        unregained_elsewhere: 0,
    }
}

fn waits_until(until: Duration) -> KeyAdmission {
    KeyAdmission::Waits { until }
}

fn is_waiting(usage: &mut LocalKeyUse, share: &Share, now: Duration) -> bool {
    matches!(usage.admit(share, now, now), KeyAdmission::Waits { .. })
}

#[test]
fn a_request_beyond_the_parallel_limit_does_not_use_the_rate() {
    let (share, mut usage) = (share(Some("2/min"), 1, 1), LocalKeyUse::default());
    assert_eq!(usage.start(&share, Duration::ZERO), Ok(()));
    assert_eq!(
        usage.start(&share, Duration::ZERO),
        Err(ExceededKeyLimit::Parallel)
    );
    usage.end();
    assert_eq!(usage.start(&share, Duration::ZERO), Ok(()));
    usage.end();
    let retry_after = Duration::from_secs(30);
    assert_eq!(
        usage.start(&share, Duration::ZERO),
        Err(ExceededKeyLimit::Rate { retry_after })
    );
}

const SECOND: Duration = Duration::from_secs(1);

/// Starts requests until one is rejected, and returns their number.
fn fill(usage: &mut LocalKeyUse, share: &Share, now: Duration) -> usize {
    (0..).take_while(|_| usage.start(share, now).is_ok()).count()
}

#[test]
fn a_granted_rate_applies_until_it_expires() {
    let accepted = |granted| {
        let (share, mut usage) = (share(Some("30/s"), 0, 3), LocalKeyUse::default());
        usage.set_grants(&share, both(granted), Duration::ZERO, Duration::ZERO);
        [0, 2, 4, 6, 9].map(|seconds| fill(&mut usage, &share, SECOND * seconds))
    };
    assert_eq!(accepted(WHOLE), [30, 30, 10, 10, 10]);
    assert_eq!(accepted(0), [1, 0, 0, 0, 10]);
}

#[test]
fn the_whole_burst_of_a_long_period_moves_and_is_not_repeated_without_a_leader() {
    let share = share(Some("600/min"), 0, 2);
    for (granted, burst) in [(WHOLE, 600), (0, 1)] {
        let mut usage = LocalKeyUse::default();
        usage.set_grants(&share, both(granted), Duration::ZERO, Duration::ZERO);
        assert_eq!(fill(&mut usage, &share, Duration::ZERO), burst);
        assert_eq!(fill(&mut usage, &share, SMALLER_SHARE_TIME + SECOND), 5);
    }
}

#[test]
fn open_requests_hold_their_share_after_their_grant() {
    let (share, mut usage) = (share(None, 10, 2), LocalKeyUse::default());
    assert_eq!(usage.sample(&share, SECOND), None);
    usage.set_grants(&share, both(WHOLE), SECOND, SECOND);
    assert_eq!(fill(&mut usage, &share, SECOND), 10);
    usage.set_grants(&share, both(0), SECOND, SECOND);
    (0..7).for_each(|_| usage.end());
    let LimitUse { demand, held } = usage.sample(&share, 2 * SECOND).unwrap().limits.parallel;
    assert_eq!((demand, held), (WHOLE, WHOLE / 5 + 1));
    (0..3).for_each(|_| usage.end());
    assert_eq!(fill(&mut usage, &share, 3 * SECOND), 1);
    assert_eq!(fill(&mut usage, &share, 8 * SECOND), 4);
}

#[test]
fn used_requests_hold_their_share_until_the_bucket_has_regained_them() {
    let (share, mut usage) = (share(Some("40/s"), 0, 4), LocalKeyUse::default());
    usage.set_grants(&share, both(WHOLE), Duration::ZERO, Duration::ZERO);
    assert_eq!(fill(&mut usage, &share, Duration::ZERO), 40);
    usage.set_grants(&share, both(WHOLE / 2), Duration::ZERO, Duration::ZERO);
    let held = [0, 1, 2, 6].map(|quarters| {
        usage
            .sample(&share, SECOND * quarters / 4)
            .unwrap()
            .limits
            .rate
            .held
            / 1000
    });
    assert_eq!(held, [975, 750, 550, 500]);
}

#[test]
fn the_demand_after_a_rejection_fades_unless_it_is_forgotten() {
    for (is_forgotten, expected) in [(false, 50), (true, 1)] {
        let (share, mut usage) = (share(Some("100/s"), 0, 4), LocalKeyUse::default());
        let percent = |usage: &mut LocalKeyUse, seconds| {
            Some(usage.sample(&share, SECOND * seconds)?.limits.rate.demand / 10_000)
        };
        assert_eq!(fill(&mut usage, &share, Duration::ZERO), 25);
        assert_eq!(percent(&mut usage, 1), Some(100));
        if is_forgotten {
            usage.forget_earlier_needs();
        }
        assert_eq!(percent(&mut usage, 3).unwrap_or(0), expected);
        assert_eq!(percent(&mut usage, 60), None);
    }
}

#[test]
fn the_only_request_of_a_low_rate_asks_for_the_whole_share_at_once() {
    let (share, mut usage) = (share(Some("1/s"), 0, 3), LocalKeyUse::default());
    usage.start(&share, SECOND).unwrap();
    assert!(usage.is_short(SECOND));
    assert_eq!(usage.sample(&share, SECOND).unwrap().limits.rate.demand, WHOLE);
    usage.set_grants(&share, both(WHOLE), SECOND, SECOND);
    assert!(!usage.is_short(SECOND));
    for (tenths, demand) in [(19, WHOLE / 10), (20, 0)] {
        usage.forget_earlier_needs();
        assert_eq!(
            usage
                .sample(&share, SECOND * tenths / 10)
                .unwrap()
                .limits
                .rate
                .demand,
            demand
        );
    }
    assert_eq!(usage.start(&share, 2 * SECOND), Ok(()));
}

#[test]
fn without_a_leader_the_second_retry_time_of_a_single_request_is_that_of_the_equal_share() {
    let (share, mut usage) = (share(Some("1/min"), 0, 3), LocalKeyUse::default());
    usage.start(&share, Duration::ZERO).unwrap();
    for (now, retry_after) in [(Duration::ZERO, 60 * SECOND), (60 * SECOND, 120 * SECOND)] {
        assert_eq!(
            usage.start(&share, now),
            Err(ExceededKeyLimit::Rate { retry_after })
        );
    }
    assert_eq!(usage.start(&share, 180 * SECOND), Ok(()));
}

#[test]
fn the_used_requests_stay_the_same_if_the_number_of_gateways_changes() {
    for gateways in [2, 3, 4] {
        let (before, after) = (share(Some("1/s"), 0, 3), share(Some("1/s"), 0, gateways));
        let mut usage = LocalKeyUse::default();
        usage.set_grants(&before, both(WHOLE), SECOND, SECOND);
        usage.start(&before, SECOND).unwrap();
        assert!(usage.start(&after, SECOND * 19 / 10).is_err());
        assert_eq!(usage.start(&after, 2 * SECOND), Ok(()));
    }
}

#[test]
fn a_request_waits_only_if_a_larger_share_would_allow_it() {
    for (gateways, granted, waits) in [
        (1, WHOLE, false),
        (2, WHOLE, false),
        (2, WHOLE / 2, true),
        (2, 0, true),
    ] {
        for share in [share(Some("10/s"), 0, gateways), share(None, 10, gateways)] {
            let mut usage = LocalKeyUse::default();
            usage.set_grants(&share, both(granted), SECOND, SECOND);
            assert_eq!(usage.admit(&share, SECOND, SECOND), KeyAdmission::Decided(Ok(())));
            fill(&mut usage, &share, SECOND);
            let until = match usage.admit(&share, SECOND, SECOND) {
                KeyAdmission::Waits { until } => Some(until),
                KeyAdmission::Decided(_) => None,
            };
            assert_eq!(
                until,
                waits.then_some(SECOND + MAX_WAIT),
                "{share:?} with {granted}"
            );
        }
    }
}

#[test]
fn a_request_waits_for_a_bucket_that_a_small_share_has_refilled_too_slowly() {
    let (share, mut usage) = (share(Some("1/s"), 0, 3), LocalKeyUse::default());
    usage.start(&share, SECOND).unwrap();
    let granted_at = SECOND * 12 / 10;
    usage.set_grants(&share, both(WHOLE), granted_at, granted_at);
    let admit_at =
        |usage: &mut LocalKeyUse, tenths| usage.admit(&share, SECOND * tenths / 10, SECOND * tenths / 10);
    assert!(matches!(admit_at(&mut usage, 19), KeyAdmission::Decided(Err(_))));
    assert_eq!(admit_at(&mut usage, 20), waits_until(2 * SECOND + MAX_WAIT));
    assert_eq!(admit_at(&mut usage, 22), KeyAdmission::Decided(Ok(())));
}

#[test]
fn further_requests_wait_only_after_the_leader_has_granted_what_the_key_needs() {
    for granted in [5, 6] {
        let (share, mut usage) = (share(None, 10, 2), LocalKeyUse::default());
        (0..5).for_each(|_| usage.start(&share, SECOND).unwrap());
        assert!(is_waiting(&mut usage, &share, SECOND));
        usage.waiting = 1;
        assert_eq!(
            usage.sample(&share, SECOND).unwrap().limits.parallel.demand,
            WHOLE
        );
        // Requests keep exceeding the share. A grant of six tenths would allow the waiting one.
        let mut is_waiting_with = |granted, now| {
            usage.set_grants(&share, both(granted * WHOLE / 10), now, now);
            usage.in_flight = granted;
            is_waiting(&mut usage, &share, now)
        };
        assert!(is_waiting_with(5, SECOND * 13 / 10));
        assert_eq!(is_waiting_with(granted, SECOND * 16 / 10), granted == 6);
    }
}

#[test]
fn no_request_waits_soon_after_a_rejection() {
    let (share, mut usage) = (share(None, 10, 2), LocalKeyUse::default());
    (0..5).for_each(|_| usage.start(&share, SECOND).unwrap());
    let until = SECOND + MAX_WAIT;
    assert_eq!(usage.admit(&share, SECOND, SECOND), waits_until(until));
    assert_eq!(
        usage.admit(&share, SECOND, until),
        KeyAdmission::Decided(Err(ExceededKeyLimit::Parallel))
    );
    for (seconds, waits) in [(2, false), (3, true)] {
        let now = SECOND * seconds;
        assert_eq!(is_waiting(&mut usage, &share, now), waits);
    }
}

proptest! {
    /// The whole limit moves between the gateways at random times. As from the leader, each gets only what no other holds.
    #[test]
    fn moving_shares_keep_the_rate(
        rate in 1u32..40,
        period in prop_oneof![Just(("s", 1000)), Just(("min", 60_000))],
        gateways in 2u32..5,
        steps in vec((0u64..900, vec(0u32..4, 4), 0u32..12), 0..60),
    ) {
        let share = share(Some(&format!("{rate}/{}", period.0)), 0, gateways);
        let mut usages: Vec<_> = (0..gateways).map(|_| LocalKeyUse::default()).collect();
        let (mut millis, mut accepted) = (0, Vec::new());
        for (pause, weights, gateway) in steps {
            millis += pause;
            let (now, sum) = (Duration::from_millis(millis), weights[..usages.len()].iter().sum::<u32>());
            for (index, weight) in weights[..usages.len()].iter().enumerate() {
                let held = |usage: &mut LocalKeyUse| usage.sample(&share, now).map_or(equal_share(gateways), |it| it.limits.rate.held);
                let held = Vec::from_iter(usages.iter_mut().map(held));
                let free = WHOLE.saturating_sub(held.iter().sum::<u32>() - held[index]);
                usages[index].set_grants(&share, both(free.min(WHOLE * weight / sum.max(1))), now, now);
            }
            let count = fill(&mut usages[(gateway % gateways) as usize], &share, now);
            accepted.extend(std::iter::repeat_n(millis, count));
        }
        let burst = u64::from(rate + gateways - 1);
        for (first, start) in accepted.iter().enumerate() {
            for (count, end) in (1..).zip(&accepted[first..]) {
                prop_assert!(count <= burst + u64::from(rate) * (end - start) / period.1);
            }
        }
    }

    /// The tolerance in docs/guides/keys.md, for every window and any distribution of the requests.
    #[test]
    fn gateways_together_keep_the_rate(
        rate in 1u32..40,
        gateways in 1u32..5,
        arrivals in vec((prop_oneof![9 => 0u64..20, 1 => 0u64..3000], 0u32..12), 0..300),
    ) {
        let share = share(Some(&format!("{rate}/s")), 0, gateways);
        let mut usages: Vec<_> = (0..gateways).map(|_| LocalKeyUse::default()).collect();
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
        let (share, mut usage) = (share(Some(&format!("{rate}/s")), 0, gateways), LocalKeyUse::default());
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
        // Several gateways expect a grant for a rate of one request. That case has its own test.
        prop_assume!(gateways == 1 || !rate.starts_with("1/"));
        let (share, mut usage) = (share(Some(&rate), 0, gateways), LocalKeyUse::default());
        let now = Duration::from_millis(start);
        let rejection = (0..100).find_map(|_| usage.start(&share, now).err());
        let Some(ExceededKeyLimit::Rate { retry_after }) = rejection else {
            return Err(TestCaseError::fail("the rate was not exceeded"));
        };
        prop_assert!(usage.start(&share, now + retry_after - Duration::from_nanos(gateways.into())).is_err());
        prop_assert_eq!(usage.start(&share, now + retry_after), Ok(()));
    }

    #[test]
    fn a_gateway_accepts_exactly_its_share_of_parallel_requests(
        parallel in 1u32..20,
        gateways in 1u32..5,
        starts in vec(proptest::bool::weighted(0.7), 0..200),
    ) {
        let (share, mut usage) = (share(None, parallel, gateways), LocalKeyUse::default());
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
        let (share, mut usage) = (share(Some(&format!("{requests}/h")), requests, gateways), LocalKeyUse::default());
        prop_assert_eq!(usage.start(&share, Duration::from_secs(1 << 32)), Ok(()));
    }
}
