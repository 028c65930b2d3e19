//! Divides the limits of API keys among gateways by their demand (ADR 26). Does not read the clock: the caller passes
//! `now`.
//!
//! A gateway gets a share only after the previous holder has reported that it no longer has it.

use std::collections::BTreeMap;
use std::time::Instant;

use mosec_types::key_use::{BucketName, KeyShares, KeyUse, KeyUses, Limits, equal_share};

use super::gateways::UNREACHABLE_AFTER;

/// The latest reports of the gateways, by the ID of their run.
#[derive(Debug, Default)]
pub struct KeyReports {
    received: BTreeMap<String, Instant>,
    /// A gateway without an entry has no demand, and the equal share.
    uses: BTreeMap<BucketName, BTreeMap<String, KeyUse>>,
}

impl KeyReports {
    /// Records the report of a run, and returns its shares. `own` is `None` if the gateway ends, or has an earlier release.
    ///
    /// Returns no shares unless all `gateways` report, because the others may hold any share. Earlier grants then expire.
    pub fn exchange(&mut self, run: &str, own: Option<KeyUses>, gateways: u32, now: Instant) -> KeyShares {
        self.record(run, own, now);
        if !self.received.contains_key(run) || self.received.len() != gateways as usize {
            return Vec::new();
        }
        let mut shares = Vec::new();
        let unused = KeyUse::unused(gateways);
        for (key, uses) in &mut self.uses {
            let others = uses.iter().filter(|(other, _)| *other != run).map(|(_, it)| *it);
            let others = others
                .chain(std::iter::repeat(unused))
                .take(gateways as usize - 1);
            let share = uses.get(run).unwrap_or(&unused).share(others, gateways);
            if let Some(own) = uses.get_mut(run) {
                own.hold(share.limits);
            } else if share.limits == Limits::both(equal_share(gateways)) {
                continue;
            }
            shares.push((key.clone(), share));
        }
        shares
    }

    fn record(&mut self, run: &str, own: Option<KeyUses>, now: Instant) {
        self.received.retain(|other, at| {
            let is_current = other != run && now < *at + UNREACHABLE_AFTER;
            if !is_current {
                self.uses.retain(|_, uses| {
                    uses.remove(other);
                    !uses.is_empty()
                });
            }
            is_current
        });
        let Some(own) = own else { return };
        self.received.insert(run.into(), now);
        for (key, key_use) in own {
            self.uses.entry(key).or_default().insert(run.into(), key_use);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mosec_types::key_use::{KeyShare, LimitUse, WHOLE};
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// Gateways with one key. Each has the same use of both limits.
    struct Cluster {
        leader: KeyReports,
        gateways: Vec<LimitUse>,
        unregained: Vec<u32>,
        now: Instant,
    }

    impl Cluster {
        fn new(demands: &[u32]) -> Self {
            let held = equal_share(demands.len() as u32);
            Self {
                leader: KeyReports::default(),
                gateways: demands.iter().map(|&demand| LimitUse { demand, held }).collect(),
                unregained: vec![0; demands.len()],
                now: Instant::now(),
            }
        }

        /// Sends the report of a gateway, and returns the share in the response.
        fn report(&mut self, gateway: usize) -> Option<u32> {
            let Limits { rate, parallel } = self.exchange(gateway)?.limits;
            assert_eq!(rate, parallel);
            Some(rate)
        }

        fn exchange(&mut self, gateway: usize) -> Option<KeyShare> {
            let (it, count) = (self.gateways[gateway], self.gateways.len() as u32);
            let is_used = it.demand > 0 || it.held != equal_share(count);
            let key_use = KeyUse {
                limits: Limits::both(it),
                unregained: self.unregained[gateway],
            };
            let name = BucketName {
                key: "app".parse().unwrap(),
                counts_tokens: false,
            };
            let uses = is_used.then_some((name, key_use));
            let uses = Some(Vec::from_iter(uses));
            let (_, share) = self
                .leader
                .exchange(&gateway.to_string(), uses, count, self.now)
                .pop()?;
            Some(share)
        }

        /// Returns the shares after four reports of each gateway.
        fn settle(&mut self) -> Vec<u32> {
            let count = self.gateways.len();
            for gateway in (0..count).cycle().take(4 * count) {
                if let Some(share) = self.report(gateway) {
                    self.gateways[gateway].held = share;
                }
            }
            self.gateways.iter().map(|it| it.held).collect()
        }
    }

    #[test]
    fn shares_move_only_to_gateways_that_need_more_than_an_equal_one() {
        for (demands, expected) in [
            ([100, 0, 0, 0], [100, 0, 0, 0]),
            ([100, 100, 0, 0], [50, 50, 0, 0]),
            ([100, 10, 25, 0], [65, 10, 25, 0]),
            ([48, 0, 16, 16], [60, 0, 20, 20]),
            ([25, 10, 0, 0], [25; 4]),
            ([100, 30, 90, 50], [25; 4]),
        ] {
            let [demands, expected] = [demands, expected].map(|it| it.map(|percent| percent * (WHOLE / 100)));
            assert_eq!(Cluster::new(&demands).settle(), expected, "{demands:?}");
        }
    }

    #[test]
    fn the_spare_rate_goes_to_the_buckets_that_are_not_full() {
        let percent = |shares: [u32; 4]| shares.map(|it| it * (WHOLE / 100));
        let mut cluster = Cluster::new(&percent([15, 5, 20, 0]));
        cluster.unregained = percent([15, 5, 0, 0]).into();
        cluster.gateways.iter_mut().for_each(|it| it.held = 0);
        let mut round = || [0, 1, 2, 3].map(|gateway| cluster.exchange(gateway));
        let shares = [(); 4].map(|()| round())[3].map(Option::unwrap);
        assert_eq!(shares.map(|it| it.limits.rate), percent([60, 20, 20, 0]));
        assert_eq!(shares.map(|it| it.unregained_elsewhere), percent([5, 15, 20, 20]));
    }

    #[test]
    fn no_share_is_granted_while_a_gateway_does_not_report_its_use() {
        let mut cluster = Cluster::new(&[WHOLE, 0]);
        assert_eq!(cluster.report(0), None, "a new leader");
        assert_eq!(cluster.leader.exchange("1", None, 2, cluster.now), []);
        assert_eq!(cluster.report(0), None, "an earlier release");
        assert_eq!(cluster.settle(), [WHOLE, 0]);
        cluster.now += UNREACHABLE_AFTER;
        assert_eq!(cluster.report(0), None, "a silent gateway");
    }

    #[test]
    fn shares_never_exceed_the_limit_and_follow_a_steady_demand() {
        for seed in 0..300 {
            let mut random = SmallRng::seed_from_u64(seed);
            let count = random.random_range(1..8);
            let mut cluster = Cluster::new(&vec![0; count]);
            for _ in 0..200 {
                let gateway = random.random_range(0..count);
                cluster.now += Duration::from_millis(random.random_range(0..300));
                match random.random_range(0..40) {
                    0 => cluster.leader = KeyReports::default(),
                    1..4 => cluster.gateways[gateway].demand = 0,
                    4..8 => cluster.gateways[gateway].demand = random.random_range(0..=WHOLE),
                    // The response is lost.
                    8..14 => _ = cluster.report(gateway),
                    _ => {
                        if let Some(share) = cluster.report(gateway) {
                            cluster.gateways[gateway].held = share;
                        }
                    }
                }
                let sum: u32 = cluster.gateways.iter().map(|it| it.held).sum();
                assert!(sum <= WHOLE, "seed {seed}");
            }
            cluster.settle();
            let (gateways, equal) = (&cluster.gateways, equal_share(count as u32));
            assert!(
                gateways.iter().all(|it| it.held >= it.demand.min(equal)),
                "seed {seed}"
            );
            // Each share is rounded down.
            let sum: u32 = gateways.iter().map(|it| it.held + 2).sum();
            let is_short = gateways.iter().any(|it| it.held < it.demand);
            let is_wasted = gateways.iter().any(|it| it.held > it.demand * 3 / 2);
            assert!(
                sum >= WHOLE && !(is_short && is_wasted),
                "seed {seed}: {gateways:?}"
            );
        }
    }
}
