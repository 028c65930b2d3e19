//! Distinguishes a failing affinity key, such as a tenant whose model cannot load, from a failing replica (ADR 89). Pure.
//!
//! The failures of a key do not count against a replica that still succeeds with other keys, and a restart needs evidence from several
//! keys or from other nodes. A trial takes a request of any key, or a quiet tenant would get nothing but trials. A node that waits for a
//! trial attracts the next request by overstating its number of replicas (`TRIAL_WEIGHT` in `pool/health.rs`).

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_types::AffinityKey;
use tokio::time::Instant;

/// At this number, all keys are forgotten. So many fail on all replicas alike, which makes them ordinary bad inputs.
const MAX_KEYS: usize = 1024;
/// Time for which a success excuses a replica. It may break while only failing keys use it.
const EXCUSE_TIME: Duration = Duration::from_secs(10);

/// The keys whose last batch on this node has failed.
#[derive(Default)]
pub(super) struct FailingKeys(BTreeMap<u32, FailingKey>);

pub(super) struct FailingKey {
    since: Instant,
    /// Whether it has failed a trial. Further ones are no evidence against a replica.
    pub(super) was_tried: bool,
}

impl FailingKeys {
    pub(super) fn record_success(&mut self, key: AffinityKey) {
        self.0.remove(&key.0.get());
    }

    pub(super) fn record_failure(&mut self, key: AffinityKey, now: Instant) -> &mut FailingKey {
        if self.0.len() >= MAX_KEYS {
            self.0.clear();
        }
        self.0.entry(key.0.get()).or_insert(FailingKey {
            since: now,
            was_tried: false,
        })
    }
}

impl FailingKey {
    /// Returns whether a replica has served other keys while this one failed.
    pub(super) fn is_to_blame(&self, last_success: Option<Instant>, now: Instant) -> bool {
        last_success.is_some_and(|at| self.since < at && now < at + EXCUSE_TIME)
    }
}
