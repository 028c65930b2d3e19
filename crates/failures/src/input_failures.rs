//! Estimates how often work fails because of its input, to distinguish a broken service from bad luck. Pure.
//!
//! Agents use this for the batches of a stage, and gateways for the jobs of a route.

use mosec_types::peers::Tally;

/// Failures in a row are unusual if bad inputs would cause them with less than this probability.
const UNUSUAL_CHANCE: f64 = 1e-3;

/// The recent share of results that have failed because of their inputs. It mainly depends on the last `MEMORY` results.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct InputFailureRate<const MEMORY: u32>(f64);

impl<const MEMORY: u32> InputFailureRate<MEMORY> {
    /// The weight that the share keeps with each result.
    const KEPT: f64 = 1.0 - 1.0 / MEMORY as f64;

    /// Adds successes, and failures that the caller attributes to inputs.
    #[inline]
    pub(crate) fn record(&mut self, results: Tally) {
        let total = f64::from(results.total());
        let kept = match results.total() {
            0 => return,
            1 => Self::KEPT,
            _ => Self::KEPT.powf(total),
        };
        let share = self.0 * kept + (1.0 - kept) * f64::from(results.failures) / total;
        // The lower limit avoids subnormal numbers, which are slow.
        self.0 = share.max(f64::EPSILON);
    }

    /// Returns a number from 0 to 1.
    pub(crate) fn get(self) -> f64 {
        self.0
    }
}

/// Returns whether bad inputs with this `rate` hardly ever cause so many failures in a row.
pub(crate) fn is_unusual_streak(failures: u32, rate: f64) -> bool {
    rate.powf(failures.into()) < UNUSUAL_CHANCE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_follows_single_results_and_groups() {
        let mut single = InputFailureRate::<64>::default();
        let mut grouped = InputFailureRate::<64>::default();
        for _ in 0..100 {
            single.record(Tally::FAILURE);
            for _ in 0..4 {
                single.record(Tally::SUCCESS);
            }
            grouped.record(Tally::default());
            grouped.record(Tally {
                successes: 4,
                failures: 1,
            });
        }
        assert!((single.get() - 0.2).abs() < 0.01, "{single:?}");
        assert!((grouped.get() - 0.2).abs() < 0.01, "{grouped:?}");
    }

    #[test]
    fn more_bad_inputs_explain_longer_streaks() {
        for (rate, shortest_unusual) in [(0.0, 1), (0.05, 3), (0.3, 6), (0.5, 10)] {
            assert!(is_unusual_streak(shortest_unusual, rate));
            assert!(!is_unusual_streak(shortest_unusual - 1, rate));
        }
    }
}
