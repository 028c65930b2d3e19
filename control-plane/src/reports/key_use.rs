//! Divides the limits of API keys among gateways by their demand (ADR 26). Does not read the clock: the caller passes
//! `now`.
//!
//! A gateway gets a share only after the previous holder has reported that it no longer has it.

use std::collections::BTreeMap;
use std::time::Instant;

use mosec_types::KeyName;
use mosec_types::key_use::{KeyShares, KeyUses, LimitUse, Limits, WHOLE, equal_share};

use super::gateways::UNREACHABLE_AFTER;

/// The latest reports of the gateways, by the ID of their run.
#[derive(Debug, Default)]
pub(crate) struct KeyReports {
    received: BTreeMap<String, Instant>,
    /// A gateway without an entry has no demand, and the equal share.
    uses: BTreeMap<KeyName, BTreeMap<String, Limits<LimitUse>>>,
}

impl KeyReports {
    /// Records the report of a run, and returns its shares. `own` is `None` if the gateway ends, or has an earlier release.
    ///
    /// Returns no shares unless all `gateways` report, because the others may hold any share. Earlier grants then expire.
    pub(crate) fn exchange(
        &mut self,
        run: &str,
        own: Option<KeyUses>,
        gateways: u32,
        now: Instant,
    ) -> KeyShares {
        self.record(run, own, now);
        if !self.received.contains_key(run) || self.received.len() != gateways as usize {
            return Vec::new();
        }
        let equal = equal_share(gateways);
        let unused = LimitUse {
            demand: 0,
            held: equal,
        };
        let mut shares = Vec::new();
        for (key, uses) in &mut self.uses {
            let share_of = |limit: fn(&Limits<LimitUse>) -> LimitUse| {
                let others = uses
                    .iter()
                    .filter(|(other, _)| *other != run)
                    .map(|(_, it)| limit(it));
                let others = others
                    .chain(std::iter::repeat(unused))
                    .take(gateways as usize - 1);
                grant(uses.get(run).map_or(unused, limit), others, equal)
            };
            let (rate, parallel) = (share_of(|it| it.rate), share_of(|it| it.parallel));
            if let Some(own) = uses.get_mut(run) {
                // The response may be lost, so the gateway has either share until its next report.
                own.rate.held = own.rate.held.max(rate);
                own.parallel.held = own.parallel.held.max(parallel);
            } else if [rate, parallel] == [equal; 2] {
                continue;
            }
            shares.push((key.clone(), Limits { rate, parallel }));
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
        for (key, limits) in own {
            self.uses.entry(key).or_default().insert(run.into(), limits);
        }
    }
}

/// Returns the share of one gateway. Those that need more than the `equal` share get what the others do not need of theirs.
fn grant(own: LimitUse, others: impl Iterator<Item = LimitUse> + Clone, equal: u32) -> u32 {
    // Up to half as much again, as far as the limit has room, lets each demand grow between two reports.
    let demands = others.clone().chain([own]).map(|it| u64::from(it.demand));
    let whole = u64::from(WHOLE);
    let all_demand = demands.sum::<u64>().clamp((whole * 2).div_ceil(3), whole);
    let wanted = |it: LimitUse| u64::from(it.demand) * whole / all_demand;
    let lack = |it: LimitUse| {
        if it.demand > equal {
            wanted(it) - u64::from(equal)
        } else {
            0
        }
    };
    let surplus = |it: LimitUse| u64::from(equal).saturating_sub(wanted(it));
    let (mut all_lack, mut all_surplus, mut free) = (lack(own), surplus(own), WHOLE);
    for other in others {
        all_lack += lack(other);
        all_surplus += surplus(other);
        free = free.saturating_sub(other.held);
    }
    let moved = all_lack.min(all_surplus);
    let gained = moved * lack(own) / all_lack.max(1);
    let given = (moved * surplus(own)).div_ceil(all_surplus.max(1));
    (u64::from(equal) + gained - given).min(free.into()) as u32
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::rngs::SmallRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    /// Gateways with one key. Each has the same use of both limits.
    struct Cluster {
        leader: KeyReports,
        gateways: Vec<LimitUse>,
        now: Instant,
    }

    impl Cluster {
        fn new(demands: &[u32]) -> Self {
            let held = equal_share(demands.len() as u32);
            Self {
                leader: KeyReports::default(),
                gateways: demands.iter().map(|&demand| LimitUse { demand, held }).collect(),
                now: Instant::now(),
            }
        }

        /// Sends the report of a gateway, and returns the share in the response.
        fn report(&mut self, gateway: usize) -> Option<u32> {
            let (it, count) = (self.gateways[gateway], self.gateways.len() as u32);
            let is_used = it.demand > 0 || it.held != equal_share(count);
            let uses = is_used.then(|| {
                (
                    "app".parse().unwrap(),
                    Limits {
                        rate: it,
                        parallel: it,
                    },
                )
            });
            let uses = Some(Vec::from_iter(uses));
            let (_, share) = self
                .leader
                .exchange(&gateway.to_string(), uses, count, self.now)
                .pop()?;
            assert_eq!(share.rate, share.parallel);
            Some(share.rate)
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
