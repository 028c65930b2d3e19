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
/// About 100 successes in a row clear this score.
const MAX_SCORE: f64 = 10.0;
/// Number of results of the others on which their share mainly depends.
const MEMORY: f64 = 128.0;
/// The weight that their failures keep with each result of this replica. They may have no new results for hours.
const KEPT: f64 = 2047.0 / 2048.0;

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

    pub(super) fn share(self) -> f64 {
        self.failures / self.total.max(1.0)
    }
}

#[derive(Default)]
pub(super) struct Suspicion {
    score: f64,
    others: Counts,
    /// The results of the others that are counted.
    seen: Tally,
}

impl Suspicion {
    /// Records a result of the replica. `others`: all results of the other replicas so far.
    pub(super) fn record(&mut self, has_failed: bool, others: Tally) {
        self.others.failures *= KEPT;
        self.others
            .add(others.since(std::mem::replace(&mut self.seen, others)));
        self.others.scale(MEMORY / self.others.total.max(MEMORY));
        if has_failed {
            let expected = (MARGIN * self.others.share()).clamp(MIN_SHARE, 1.0);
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

    pub(super) fn clear(&mut self) {
        self.score = 0.0;
    }
}
