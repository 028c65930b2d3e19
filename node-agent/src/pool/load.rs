//! Hot path. Measures the workers of a stage for autoscaling (ADR 52).

use std::time::Duration;

use mosec_types::load::PoolLoad;

use super::Pool;

/// Seconds of work after which a batch has lost 63 % of its weight.
const MEMORY: f64 = 60.0;
/// With a smaller variance of their sizes, batches say too little about larger ones.
const MIN_VARIANCE: f64 = 0.05;

/// The measurements of a pool whose pipeline scales.
#[derive(Default)]
pub(super) struct Measurements {
    batches: BatchTimes,
    /// Only the batches that were set aside, and then ran to their end.
    lists: BatchTimes,
    start_time: Duration,
}

// Under overload, lists wait or expire while short requests finish. Finished work alone would never show a load above 1.
impl Measurements {
    fn add_list(&mut self, n: f64, mut t: f64, is_complete: bool) {
        if is_complete {
            self.lists.add(n, t);
        } else if let Some([_, usual_n, _, usual_t, _]) = self.lists.means() {
            t = t.max(n * usual_t / usual_n);
        }
        self.batches.add(n, t);
    }

    fn cost(&self, max_size: f64, unfinished_lists: u32) -> Option<f64> {
        let mut batches = self.batches;
        if let Some([_, n, _, t, _]) = self.lists.means() {
            (0..unfinished_lists).for_each(|_| batches.add(n, t));
        }
        batches.cost(max_size)
    }
}

impl Pool {
    pub(super) fn record_batch(&self, size: usize, time: Duration) {
        if let Some(measurements) = &self.measurements {
            measurements.lock().batches.add(size as f64, time.as_secs_f64());
        }
    }

    /// Records a batch that was set aside. `is_complete`: whether it has neither expired nor been cancelled.
    pub(super) fn record_list(&self, size: usize, time: Duration, is_complete: bool) {
        if let Some(measurements) = &self.measurements {
            measurements
                .lock()
                .add_list(size as f64, time.as_secs_f64(), is_complete);
        }
    }

    pub(crate) fn record_start(&self, time: Duration) {
        if let Some(measurements) = &self.measurements {
            measurements.lock().start_time = time;
        }
    }

    /// Returns `None` if the pipeline does not scale.
    pub(crate) fn load(&self) -> Option<PoolLoad> {
        let measurements = self.measurements.as_ref()?;
        let idle_for = self.idle_for().unwrap_or_default();
        let state = self.state.lock();
        let ready = state.ready.len();
        let lists = state.ready.iter().map(|worker| worker.batches_aside()).sum();
        drop(state);
        let measurements = measurements.lock();
        Some(PoolLoad {
            stage: self.stage,
            ready: ready.try_into().unwrap_or(u32::MAX),
            cost: measurements.cost(self.limits.max_requests as f64, lists),
            start_time: measurements.start_time,
            idle_for: (idle_for != Duration::MAX).then_some(idle_for),
        })
    }
}

/// Weighted sums over recent batches of size `n` and time `t`: 1, n, n², t and n·t.
#[derive(Default, Clone, Copy)]
struct BatchTimes([f64; 5]);

impl BatchTimes {
    fn add(&mut self, n: f64, t: f64) {
        let kept = (-t / MEMORY).exp();
        for (sum, term) in self.0.iter_mut().zip([1.0, n, n * n, t, n * t]) {
            *sum = *sum * kept + term;
        }
    }

    fn means(&self) -> Option<[f64; 5]> {
        let count = self.0[0];
        (count > 0.0).then(|| self.0.map(|sum| sum / count))
    }

    /// Returns the seconds for each request in a larger batch, which a worker gets if it has more load.
    ///
    /// Fits the line `t = fixed + each × n` by least squares, and extends it to at most twice the usual size.
    fn cost(&self, max_size: f64) -> Option<f64> {
        let [_, n, nn, t, nt] = self.means()?;
        let variance = nn - n * n;
        if variance < MIN_VARIANCE {
            return Some(t / n);
        }
        let each = ((nt - n * t) / variance).min(t / n).max(0.0);
        let fixed = t - each * n;
        Some(each + fixed / max_size.min(2.0 * nn / n))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_that_wait_or_expire_cost_as_much_as_finished_ones() {
        let mut measurements = Measurements::default();
        measurements.add_list(1.0, 0.3, true);
        measurements.add_list(1.0, 0.1, false);
        (0..4).for_each(|_| measurements.batches.add(1.0, 0.0));
        let cost = |lists| format!("{:.2}", measurements.cost(8.0, lists).unwrap());
        assert_eq!([cost(0), cost(2)], ["0.10", "0.15"]);
    }

    #[test]
    fn cost_is_that_of_a_fully_used_worker() {
        type Millis = fn(f64) -> f64;
        let cases: [(&[f64], Millis, f64, &str); 6] = [
            (&[1.0], |_| 170.0, 1.0, "170.0"),
            (&[4.0], |n| 10.0 + n, 32.0, "3.5"),
            (&[1.0, 3.0], |n| 10.0 + n, 32.0, "3.0"),
            (&[1.0, 3.0], |n| 10.0 + n, 4.0, "3.5"),
            // Larger batches do not help.
            (&[1.0, 3.0], |n| n * n, 32.0, "2.5"),
            // Noise must not make them free.
            (&[1.0, 3.0], |n| 12.0 - n, 32.0, "2.0"),
        ];
        for (sizes, millis, max_size, expected) in cases {
            let mut batches = BatchTimes::default();
            assert_eq!(batches.cost(max_size), None);
            for &n in sizes.iter().cycle().take(100) {
                batches.add(n, millis(n) / 1000.0);
            }
            assert_eq!(
                format!("{:.1}", batches.cost(max_size).unwrap() * 1000.0),
                expected
            );
        }
    }
}
