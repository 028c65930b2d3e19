//! The state of a replica that is proven to be broken, and its restarts. Pure.
//!
//! An ejected replica gets only trials, and its status is `failing`. A rollout does not count it as ready, because its few
//! errors would stay below the thresholds. At the second restart, the planner treats it like one that cannot start.

use std::time::Duration;

use tokio::time::Instant;

use super::attempt::FailureKind;

/// A replica is ejected if bad inputs would cause its failures with less than this probability.
pub(super) const EJECTION_CHANCE: f64 = 1e-5;
/// Minimum number of failed trials, or of rests on probation, for an ejection. The first three may follow successes from before all
/// replicas began to fail, because those of other nodes arrive late.
pub(super) const MIN_TRIALS: u32 = 4;
/// Time from the ejection to the first restart. It doubles with each one, up to 43 minutes.
pub(super) const FIRST_RESTART: Duration = Duration::from_secs(10);
const MAX_DOUBLINGS: u32 = 8;

/// The state of a replica that has failed its trials while others succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ejection {
    /// The last failure.
    pub fault: FailureKind,
    /// Grows each time that the replica should be restarted.
    pub restarts: u32,
}

impl Ejection {
    /// Asks for a restart if it is due. `since`: the time of the ejection or the last restart.
    pub(super) fn record_failed_trial(&mut self, fault: FailureKind, since: &mut Instant, now: Instant) {
        self.fault = fault;
        // An engine may refuse requests because of its own limits, which a restart does not change.
        if fault == FailureKind::REFUSAL {
            return;
        }
        if now >= *since + FIRST_RESTART * (1 << self.restarts.min(MAX_DOUBLINGS)) {
            self.restarts += 1;
            *since = now;
        }
    }
}
