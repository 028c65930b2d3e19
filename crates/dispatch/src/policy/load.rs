//! Hot path. Averages the requests of a stage for autoscaling. Does not read the clock: the caller passes `now`.

use tokio::time::Instant;

/// Time constant of the averages in seconds. They show 86 % of a change after twice this time.
const SMOOTHING: f64 = 5.0;

/// Exponential moving averages, which do not depend on the times between their samples.
#[derive(Debug, Default)]
pub(crate) struct LoadMeter {
    /// Arrivals since the last sample.
    count: usize,
    sampled: Option<Instant>,
    /// Requests per second.
    pub(crate) arrivals: f64,
    pub(crate) open: f64,
}

impl LoadMeter {
    pub(crate) fn count_arrivals(&mut self, count: usize) {
        self.count = self.count.wrapping_add(count);
    }

    /// Updates the averages. `open`: the queued requests and the batches in flight.
    pub(crate) fn sample(&mut self, open: usize, now: Instant) {
        let Some(last) = self.sampled.replace(now) else {
            // The period of these arrivals is not known.
            self.count = 0;
            return;
        };
        let seconds = now.saturating_duration_since(last).as_secs_f64();
        if seconds > 0.0 {
            let weight = -(-seconds / SMOOTHING).exp_m1();
            self.arrivals += weight * (std::mem::take(&mut self.count) as f64 / seconds - self.arrivals);
            self.open += weight * (open as f64 - self.open);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_times_between_samples_do_not_change_the_averages() {
        for millis in [50, 1000, 10_000] {
            let (mut meter, start) = (LoadMeter::default(), Instant::now());
            for elapsed in (0..=10_000).step_by(millis) {
                meter.count_arrivals(millis / 10);
                meter.sample(10, start + Duration::from_millis(elapsed));
            }
            assert_eq!(format!("{:.1} {:.1}", meter.arrivals, meter.open), "86.5 8.6");
        }
    }
}
