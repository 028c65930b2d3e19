//! Decides whether a replica is part of the *reference*, with which a [suspicion](super::suspicion) compares the others. Pure.
//!
//! Replicas that fail more often than the rest are left out. Otherwise, several flaky replicas would make each other look normal.

use mosec_types::peers::Tally;

use super::suspicion::{Baseline, Counts, MEMORY};

/// Number of unexpected failures that a replica may have. Bad inputs that move to it thus appear in the reference.
const TOLERATED_FAILURES: f64 = 2.0;

/// The recent results of one replica, and of all others.
#[derive(Default)]
pub(super) struct Comparison {
    own: Counts,
    others: Baseline,
}

impl Comparison {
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
