//! The use of the limits of API keys at a gateway, from which the leader derives its shares (ADR 26).

use crate::id::KeyName;

/// A whole limit. Uses and shares are millionths of it, so that their sums are exact.
pub const WHOLE: u32 = 1_000_000;

/// The keys that a gateway has recently used, or of which it does not have the equal share.
pub type KeyUses = Vec<(KeyName, Limits<LimitUse>)>;
/// The shares that the leader grants to one gateway.
pub type KeyShares = Vec<(KeyName, Limits<u32>)>;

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
    /// The share that recent requests have needed, including waiting and rejected ones.
    pub demand: u32,
    /// The share that other gateways must not get: the current one, or more while earlier requests are open or not regained.
    pub held: u32,
}

/// Returns the share of a gateway to which the leader has granted no other.
pub fn equal_share(gateways: u32) -> u32 {
    WHOLE / gateways.max(1)
}
