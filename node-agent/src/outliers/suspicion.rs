//! Notices a replica that fails more often than the others, even if it also succeeds. Pure.
//!
//! The score is a cumulative sum of log-likelihood ratios (CUSUM). It proves nothing, because turns, affinity or a
//! preferred node can send all bad inputs to one replica. It only decides when a [probation](super::probation) is worthwhile.

use mosec_types::peers::Tally;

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
/// Number of results on which a share mainly depends.
pub(super) const MEMORY: f64 = 128.0;
/// The weight that the failures of the others keep with each result of this replica. They may have no new results for hours.
const KEPT: f64 = 1023.0 / 1024.0;

/// Numbers of batches, in which older ones may weigh less.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) failures: f64,
    pub(super) total: f64,
}

impl Counts {
    pub(super) fn add(&mut self, results: Tally) {
        self.failures += f64::from(results.failures);
        self.total += f64::from(results.total());
    }

    pub(super) fn scale(&mut self, factor: f64) {
        // Subnormal numbers are slow.
        self.failures = (self.failures * factor).max(f64::EPSILON);
        self.total *= factor;
    }

    /// Lets the older results weigh less, so that about this number remains.
    pub(super) fn keep_latest(&mut self, results: f64) {
        self.scale(results / self.total.max(results));
    }

    pub(super) fn share(self) -> f64 {
        self.failures / self.total.max(1.0)
    }
}

/// The recent results of some other replicas.
#[derive(Default)]
pub(super) struct Baseline {
    counts: Counts,
    /// The results that are counted.
    seen: Tally,
}

impl Baseline {
    /// Returns their share of failures. `results`: all of theirs so far.
    pub(super) fn update(&mut self, results: Tally) -> f64 {
        self.counts.add(results.since(self.seen));
        self.counts.keep_latest(MEMORY);
        self.seen = results;
        self.counts.share()
    }

    /// Like [`Self::update`], but the share is lower if their results are old or few. A high one by chance would last,
    /// because they may get requests only during a probation.
    fn cautious_share(&mut self, results: Tally) -> f64 {
        self.counts.failures *= KEPT;
        self.update(results);
        self.counts.failures / MEMORY
    }
}

#[derive(Default)]
pub(super) struct Suspicion {
    score: f64,
    others: Baseline,
    other_nodes: Baseline,
}

impl Suspicion {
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
