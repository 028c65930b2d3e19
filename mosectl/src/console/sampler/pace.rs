//! Decides how often the console requests the status. Pure.

use std::time::Duration;

use super::history::STEP_SECONDS;

const STEP: Duration = Duration::from_secs(STEP_SECONDS);
/// A console keeps the leader busy for at most a twentieth of the time.
const PAUSE_PER_DURATION: u32 = 20;

/// Durations of the last two successful calls.
#[derive(Default)]
pub(super) struct Pace([Duration; 2]);

impl Pace {
    pub(super) fn record(&mut self, duration: Duration) {
        self.0 = [self.0[1], duration];
    }

    /// One slow call does not count, because it may only have waited for an election.
    pub(super) fn interval(&self, has_readers: bool) -> Duration {
        let usual = if has_readers { STEP / 2 } else { STEP };
        usual.max(self.0[0].min(self.0[1]) * PAUSE_PER_DURATION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_slow_calls_extend_the_interval() {
        let mut pace = Pace::default();
        let intervals = [3000, 10, 1000, 2000, 10].map(|millis| {
            pace.record(Duration::from_millis(millis));
            pace.interval(true).as_millis()
        });
        assert_eq!(intervals, [2500, 2500, 2500, 20_000, 2500]);
        assert_eq!(pace.interval(false), STEP);
    }
}
