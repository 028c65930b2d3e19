//! Decides whether a replica is part of the *reference*, with which a [failure score](super::failure_score) compares the others. Pure.
//!
//! Replicas that fail more often than the rest are left out. Otherwise, several flaky replicas would make each other look normal.

use mosec_types::peers::Tally;

use super::weighted_counts::{Baseline, MEMORY, WeightedCounts};

/// Number of unexpected failures that a replica may have. Bad inputs that move to it thus appear in the reference.
const TOLERATED_FAILURES: f64 = 2.0;

/// The recent results of one replica, and of all others.
#[derive(Default)]
pub(super) struct ReferenceMembership {
    own: WeightedCounts,
    others: Baseline,
}

impl ReferenceMembership {
    /// Records a result of the replica, and returns whether it belongs to the reference. `others`: all results of the other
    /// replicas so far.
    ///
    /// Only earlier results decide, or the reference would have too few failures.
    pub(super) fn record(&mut self, result: Tally, others: Tally) -> bool {
        let expected = self.own.total * self.others.update(others);
        let is_reference = self.own.failures <= expected + TOLERATED_FAILURES;
        self.own.add(result);
        self.own.keep_latest(MEMORY);
        is_reference
    }
}
