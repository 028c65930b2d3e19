//! Notices a replica that fails more often than the others, even if it also succeeds. Pure.
//!
//! The score is a cumulative sum of log-likelihood ratios (CUSUM). It proves nothing, because turns, affinity or a
//! preferred node can send all bad inputs to one replica. It only decides when a [probation](super::probation) is worthwhile.

use mosec_types::peers::Tally;

use super::weighted_counts::Baseline;

/// Bad inputs may fail this many times as many batches of one replica as of the others, because its batches may be larger.
pub(super) const MARGIN: f64 = 2.0;
/// The share of further failures to which the score is most sensitive. Without bad inputs, it grows from about 3 %.
const EXCESS: f64 = 0.1;
/// The share of bad inputs that is always expected.
const MIN_SHARE: f64 = 0.005;
/// Without bad inputs, this takes three failures within about 20 batches.
const RAISED_SCORE: f64 = 7.0;
/// The score after a probation during which the others have failed too. They may be flaky as well, which shows only if all
/// of them rest together. One more failure raises it again, unless the reference has failures too.
const LOWERED_SCORE: f64 = 5.0;
/// About 100 successes in a row clear this score.
const MAX_SCORE: f64 = 10.0;

#[derive(Default)]
pub(super) struct FailureScore {
    score: f64,
    others: Baseline,
    other_nodes: Baseline,
}

impl FailureScore {
    /// Records a result of the replica. The tallies have the results of the [reference](super::reference) so far: those of all
    /// other replicas, and those on other nodes, if these could take requests.
    ///
    /// The better one counts, because all replicas of a node may fail for one cause, and that node may get most requests.
    pub(super) fn record(&mut self, has_failed: bool, others: Tally, other_nodes: Option<Tally>) {
        let mut share = self.others.cautious_share(others);
        if let Some(other_nodes) = other_nodes {
            share = share.min(self.other_nodes.cautious_share(other_nodes));
        }
        if has_failed {
            let expected = (MARGIN * share).clamp(MIN_SHARE, 1.0);
            self.score = (self.score + (EXCESS * (1.0 - expected) / expected).ln_1p()).min(MAX_SCORE);
        } else {
            // This is close to the logarithm of `1 - EXCESS`.
            self.score = (self.score - EXCESS).max(0.0);
        }
    }

    pub(super) fn is_raised(&self) -> bool {
        self.score >= RAISED_SCORE
    }

    pub(super) fn is_cleared(&self) -> bool {
        self.score <= 0.0
    }

    pub(super) fn lower(&mut self) {
        self.score = self.score.min(LOWERED_SCORE);
    }

    pub(super) fn clear(&mut self) {
        self.score = 0.0;
    }
}
