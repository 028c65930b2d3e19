//! The use of the limits of API keys at a gateway, and the share that the leader derives from it (ADR 26).

use crate::id::KeyName;

/// A whole limit. Uses and shares are millionths of it, so that their sums are exact.
pub const WHOLE: u32 = 1_000_000;

/// The keys that a gateway has recently used, or of which it does not have the equal share.
pub type KeyUses = Vec<(BucketName, KeyUse)>;
/// The shares that the leader grants to one gateway.
pub type KeyShares = Vec<(BucketName, KeyShare)>;

/// The limits of one key that are divided together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BucketName {
    pub key: KeyName,
    /// Whether [`Limits::rate`] is the key's limit in tokens. It is divided like the rate of a key of its own.
    pub counts_tokens: bool,
}

/// The use of one key at one gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyUse {
    pub limits: Limits<LimitUse>,
    /// The part of the rate that its bucket has not yet regained.
    pub unregained: u32,
}

/// The response of the leader for one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyShare {
    pub limits: Limits<u32>,
    /// The sum of [`KeyUse::unregained`] at the other gateways.
    pub unregained_elsewhere: u32,
}

/// A value for each limit of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Limits<T> {
    pub rate: T,
    pub parallel: T,
}

impl<T: Copy> Limits<T> {
    pub fn both(value: T) -> Self {
        Self {
            rate: value,
            parallel: value,
        }
    }
}

/// The use of one limit at one gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LimitUse {
    /// The share that recent requests have needed, including waiting ones. A rejected one asks for the whole limit.
    pub demand: u32,
    /// The share that other gateways must not get: the current one, or more while earlier requests are open or not regained.
    pub held: u32,
}

impl KeyUse {
    /// Returns the use at a gateway that has no demand, and the equal shares.
    pub fn unused(gateways: u32) -> Self {
        let limit = LimitUse {
            demand: 0,
            held: equal_share(gateways),
        };
        Self {
            limits: Limits::both(limit),
            unregained: 0,
        }
    }

    /// Returns the shares of this gateway. `others`: the uses at all other `gateways`.
    pub fn share(self, others: impl Iterator<Item = Self> + Clone, gateways: u32) -> KeyShare {
        let elsewhere = |part: fn(Self) -> u32| others.clone().map(part).fold(0, u32::saturating_add);
        let demand = elsewhere(|it| it.limits.rate.demand).saturating_add(self.limits.rate.demand);
        let unregained_elsewhere = elsewhere(|it| it.unregained);
        // The rate that no gateway needs refills the buckets, so that together they are as fast as one.
        let spare = u64::from(WHOLE.saturating_sub(demand));
        let unregained = u64::from(unregained_elsewhere) + u64::from(self.unregained);
        let rate = |it: Self| LimitUse {
            demand: it.limits.rate.demand + (spare * u64::from(it.unregained) / unregained.max(1)) as u32,
            ..it.limits.rate
        };
        let parallel = |it: Self| it.limits.parallel;
        let equal = equal_share(gateways);
        KeyShare {
            limits: Limits {
                rate: grant(rate(self), others.clone().map(rate), equal),
                parallel: grant(parallel(self), others.clone().map(parallel), equal),
            },
            unregained_elsewhere,
        }
    }

    /// Adds the shares of a response. It may be lost, so the gateway has either share until its next report.
    pub fn hold(&mut self, granted: Limits<u32>) {
        let Limits { rate, parallel } = &mut self.limits;
        rate.held = rate.held.max(granted.rate);
        parallel.held = parallel.held.max(granted.parallel);
    }
}

/// Returns the share of a gateway to which the leader has granted no other.
pub fn equal_share(gateways: u32) -> u32 {
    WHOLE / gateways.max(1)
}

/// Returns the share of one gateway in one limit. Those that need more than the `equal` share get what the others do not need of theirs.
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
