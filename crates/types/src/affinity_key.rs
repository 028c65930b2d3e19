//! The key by which requests find the same replica.

use std::num::NonZeroU32;

use siphasher::sip::SipHasher13;

/// A hash that is equal for requests that should reach the same replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AffinityKey(pub NonZeroU32);

impl AffinityKey {
    /// Returns the key of requests that have `value` in common.
    pub fn of(value: &[u8]) -> Self {
        let hash = SipHasher13::new().hash(value) as u32;
        Self(NonZeroU32::new(hash).unwrap_or(NonZeroU32::MIN))
    }
}
