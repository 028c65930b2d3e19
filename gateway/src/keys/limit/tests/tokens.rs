//! The bucket of a limit in tokens, at one gateway and at several.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::cluster::Cluster;
use super::*;

fn cluster(limit: &str, gateways: u32) -> Cluster {
    let mut cluster = Cluster::new(limit, gateways);
    cluster.share.counts_tokens = true;
    cluster
}

#[test]
fn a_debt_stops_the_key_until_it_is_regained() {
    let (share, mut usage) = (cluster("1000/s", 1).share, LocalKeyUse::default());
    assert_eq!(usage.start(&share, Duration::ZERO), Ok(()));
    usage.correct(&share, 1, 999, Duration::ZERO);
    assert_eq!(usage.start(&share, Duration::ZERO), Ok(()), "one token is enough");
    usage.correct(&share, 1, 3000, Duration::ZERO);
    let retry_after = 3 * SECOND;
    assert_eq!(
        usage.start(&share, Duration::ZERO),
        Err(ExceededKeyLimit::Rate { retry_after })
    );
    assert!(!usage.has_room(&share, retry_after - Duration::from_nanos(1)));
    assert!(usage.has_room(&share, retry_after));
}

#[test]
fn a_debt_also_stops_the_key_at_a_gateway_that_has_not_seen_it() {
    let mut cluster = cluster("6000/min", 2);
    let share = cluster.share;
    cluster.gateways[0].correct(&share, 0, 12_000, Duration::ZERO);
    for (time, has_room) in [(3 * SECOND, false), (50 * SECOND, false), (70 * SECOND, true)] {
        while cluster.now() < time {
            cluster.step();
        }
        let now = cluster.now();
        assert_eq!(
            cluster.gateways[1].has_room(&share, now),
            has_room,
            "after {time:?}"
        );
    }
}

#[test]
fn a_returned_reservation_is_available_at_once_but_does_not_enlarge_the_bucket() {
    let (share, mut usage) = (cluster("1000/min", 1).share, LocalKeyUse::default());
    usage.correct(&share, 0, 1000, Duration::ZERO);
    assert!(!usage.has_room(&share, Duration::ZERO));
    usage.correct(&share, 1000, 0, 30 * SECOND);
    assert_eq!(fill(&mut usage, &share, 30 * SECOND), 1000);
}

#[test]
fn a_client_that_mostly_uses_one_gateway_is_not_sent_away_for_long() {
    const TOKENS: u32 = 1000;
    for seed in 0..20 {
        // The whole rate regains one request in 3 s.
        let (mut cluster, mut random) = (cluster("20000/min", 2), StdRng::seed_from_u64(seed));
        let (mut used, mut longest) = (0, Duration::ZERO);
        while cluster.now() < 600 * SECOND {
            let gateway = usize::from(random.random_bool(0.15));
            let result = cluster.request(gateway);
            let (share, now) = (cluster.share, cluster.now());
            if let Err(ExceededKeyLimit::Rate { retry_after }) = result {
                longest = longest.max(retry_after);
                cluster.wait_until(now + retry_after.max(SECOND));
            } else {
                cluster.gateways[gateway].correct(&share, 1, TOKENS, now);
                used += TOKENS;
            }
        }
        assert!(longest < 10 * SECOND, "seed {seed}: {longest:?}");
        assert!((198_000..242_000).contains(&used), "seed {seed}: {used}");
    }
}

#[test]
fn extreme_numbers_cause_no_overflow() {
    for limit in ["1/h", "4294967295/s"] {
        let mut cluster = cluster(limit, 2);
        for _ in 0..100 {
            let (share, now) = (cluster.share, cluster.now());
            cluster.gateways[0].correct(&share, 0, u32::MAX, now);
            cluster.gateways[1].admit(&share, now, now);
            cluster.step();
        }
        let (share, now) = (cluster.share, cluster.now());
        assert!(cluster.gateways[0].start(&share, now).is_err(), "{limit}");
    }
}

/// A client that sends one request after another. Each step of an answer has a hundredth of the limit.
#[derive(Default, Clone, Copy)]
struct Client {
    waits_since: Option<Duration>,
    steps_left: u32,
}

/// Returns the tokens that clients at these gateways get in some periods, as a share of the limit. The first bucket does not count.
fn used_share(limit: &str, gateways: u32, homes: &[usize], periods: u32) -> f64 {
    let (mut cluster, mut random) = (cluster(limit, gateways), StdRng::seed_from_u64(0));
    let (share, rate) = (cluster.share, cluster.share.rate.unwrap());
    let per_step = rate.requests().get() / 100;
    let mut clients = vec![Client::default(); homes.len()];
    let mut used = 0;
    while cluster.now() < rate.period() * (periods + 1) {
        let now = cluster.now();
        cluster.gateways.iter_mut().for_each(|it| it.waiting = 0);
        for (client, &home) in clients.iter_mut().zip(homes) {
            let usage = &mut cluster.gateways[home];
            if client.steps_left > 0 {
                client.steps_left -= 1;
                usage.correct(&share, 0, per_step, now);
                used += if now >= rate.period() { per_step } else { 0 };
                continue;
            }
            let arrived = client.waits_since.take().unwrap_or(now);
            match usage.admit(&share, arrived, now) {
                KeyAdmission::Decided(Ok(())) => {
                    usage.correct(&share, 1, 0, now);
                    client.steps_left =
                        random.random_range(1..=(rate.period().as_secs() as u32).clamp(5, 40));
                }
                KeyAdmission::Decided(Err(_)) => {}
                KeyAdmission::Waits { .. } => {
                    client.waits_since = Some(arrived);
                    usage.waiting += 1;
                }
            }
        }
        cluster.step();
    }
    f64::from(used) / f64::from(rate.requests().get() * periods)
}

#[test]
fn eager_clients_get_the_whole_limit_and_no_more_at_any_gateways() {
    let spread = Vec::from_iter((0..24).map(|client| client % 3));
    for (limit, periods) in [("10000/s", 60), ("200000/min", 40)] {
        for (gateways, homes) in [
            (1, &[0; 8][..]),
            (3, &[0; 8]),
            (2, &[0, 0, 0, 0, 0, 0, 1]),
            (3, &spread),
        ] {
            let used = used_share(limit, gateways, homes, periods);
            println!("{limit} at {gateways} gateways, {homes:?}: {used:.3}");
            assert!((0.9..1.1).contains(&used));
        }
    }
}
