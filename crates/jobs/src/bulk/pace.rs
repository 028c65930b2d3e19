//! Decides how many lines of a batch are queued, and when the batch is visited again. Pure.
//!
//! The queue has the lines of about one second, and enough to fill all slots of the route twice. So fast routes never run
//! dry, models get full batches, and the batches of a slow route take turns.

use std::time::{Duration, Instant};

pub(super) const MAX_QUEUED: u64 = 4000;
const MIN_PAUSE: Duration = Duration::from_millis(50);
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(250);

pub(super) struct Pace {
    pub(super) due: Instant,
    pause: Duration,
    /// The time of the last visit, and the number of lines that had finished.
    last: Option<(Instant, u64)>,
    /// Finished lines, whose weight decays with a time constant of one second.
    recent: f64,
}

impl Pace {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            due: now,
            pause: MIN_PAUSE,
            last: None,
            recent: 0.0,
        }
    }

    /// Returns the number of lines to add to the queue.
    pub(super) fn wanted(&mut self, finished: u64, slots: u64, queued: u64, now: Instant) -> u64 {
        if let Some((then, before)) = self.last.replace((now, finished)) {
            self.recent =
                self.recent * (-(now - then).as_secs_f64()).exp() + finished.saturating_sub(before) as f64;
        }
        (1 + 2 * slots + self.recent as u64)
            .min(MAX_QUEUED)
            .saturating_sub(queued)
    }

    pub(super) fn visited(&mut self, progress: Progress, now: Instant) {
        self.pause = match progress {
            Progress::None => (self.pause * 2).clamp(MIN_PAUSE, MAX_PAUSE),
            Progress::CaughtUp => MIN_PAUSE,
            Progress::HasMore => Duration::ZERO,
        };
        self.due = now + self.pause;
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Progress {
    None,
    CaughtUp,
    HasMore,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_lines_fill_all_slots() {
        let now = Instant::now();
        assert!(Pace::new(now).wanted(0, 256, 0, now) >= 256);
    }

    #[test]
    fn the_queue_follows_the_rate_of_the_route() {
        for lines_per_visit in [1, 7, 100, 3000] {
            let start = Instant::now();
            let (mut pace, mut finished, mut queued) = (Pace::new(start), 0, 0);
            for visit in 0..200 {
                queued += pace.wanted(finished, 0, queued, start + MIN_PAUSE * visit);
                assert!(queued <= MAX_QUEUED.min(lines_per_visit * 22));
                assert!(visit < 20 || queued >= lines_per_visit);
                let taken = queued.min(lines_per_visit);
                (finished, queued) = (finished + taken, queued - taken);
            }
        }
    }
}
