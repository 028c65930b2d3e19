//! Counts results so that older ones weigh less. Pure.

use mosec_types::peers::Tally;

/// Number of results on which a share mainly depends.
pub(super) const MEMORY: f64 = 128.0;
/// The weight that the failures of the others keep with each result of this replica. They may have no new results for hours.
const KEPT: f64 = 1023.0 / 1024.0;

/// Numbers of batches, in which older ones may weigh less.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WeightedCounts {
    pub(super) failures: f64,
    pub(super) total: f64,
}

impl WeightedCounts {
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
    counts: WeightedCounts,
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
    pub(super) fn cautious_share(&mut self, results: Tally) -> f64 {
        self.counts.failures *= KEPT;
        self.update(results);
        self.counts.failures / MEMORY
    }
}
