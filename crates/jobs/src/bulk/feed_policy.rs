//! Decides how many lines of a batch are queued, and when the batch is visited again. Pure.
//!
//! The queue has the lines of about one second, and enough to fill all slots of the route twice. So fast routes never run
//! dry, models get full batches, and the batches of a slow route take turns. It is refilled when it is half empty,
//! because many small transactions take CPU time from a model on the same host.

use std::time::{Duration, Instant};

pub(super) const MAX_QUEUED: u64 = 4000;
/// Minimum for a batch that alternates between routes. Models that share a GPU would otherwise switch after a few lines.
const MIXED_QUEUED: u64 = 1000;
/// This many lines are worth their transactions, however long the queue is.
const LARGE_STEP: u64 = 100;
const MIN_PAUSE: Duration = Duration::from_millis(50);
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(250);
/// Raises the maximum pause if many batches are open, so that those that wait get about 50 visits each second in all.
const PAUSE_PER_BATCH: Duration = Duration::from_millis(20);
/// Round trips of two visits, including their waits for other writers. The queue must also last for these.
const ROUND_TRIPS: u32 = 60;

pub(super) struct FeedPolicy {
    pub(super) due: Instant,
    pause: Duration,
    /// The time of the last visit, and the number of lines that had finished.
    last: Option<(Instant, u64)>,
    /// Finished lines, whose weight decays with a time constant of one second and [`ROUND_TRIPS`].
    recent: f64,
    /// Whether the latest lines were for several routes.
    pub(super) is_mixed: bool,
    pub(super) round_trip: Duration,
}

impl FeedPolicy {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            due: now,
            pause: MIN_PAUSE,
            last: None,
            recent: 0.0,
            is_mixed: false,
            round_trip: Duration::ZERO,
        }
    }

    /// Returns the number of lines to add to the queue.
    pub(super) fn wanted(&mut self, finished: u64, slots: u64, queued: u64, now: Instant) -> u64 {
        if let Some((then, before)) = self.last.replace((now, finished)) {
            let seconds = 1.0 + (self.round_trip * ROUND_TRIPS).as_secs_f64();
            self.recent = self.recent * (-(now - then).as_secs_f64() / seconds).exp()
                + finished.saturating_sub(before) as f64;
        }
        (1 + 2 * slots + self.recent as u64)
            .clamp(if self.is_mixed { MIXED_QUEUED } else { 0 }, MAX_QUEUED)
            .saturating_sub(queued)
    }

    /// Returns whether a later visit can add the `wanted` lines and collect the results, together with more of them.
    pub(super) fn can_postpone(&self, wanted: u64, queued: u64) -> bool {
        // All queued lines of a mixed batch may be for a route that waits.
        wanted < queued.min(LARGE_STEP) && !self.is_mixed && !self.pause.is_zero()
    }

    /// `open`: the number of batches that share the visits with this one.
    pub(super) fn visited(&mut self, progress: BulkProgress, open: u32, now: Instant) {
        self.pause = match progress {
            BulkProgress::None => (self.pause * 2).clamp(MIN_PAUSE, MAX_PAUSE.max(PAUSE_PER_BATCH * open)),
            BulkProgress::CaughtUp => MIN_PAUSE,
            BulkProgress::HasMore => Duration::ZERO,
        };
        self.due = now + self.pause;
    }
}

/// Returns the pause before the next visits. It lets batches that are due soon share a turn, and notices new batches.
pub(super) fn pause_until(due: Option<Instant>, now: Instant) -> Duration {
    match due.map_or(MAX_PAUSE, |due| due.saturating_duration_since(now)) {
        Duration::ZERO => Duration::ZERO,
        pause => pause.clamp(MIN_PAUSE, MAX_PAUSE),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BulkProgress {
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
        assert!(FeedPolicy::new(now).wanted(0, 256, 0, now) >= 256);
    }

    #[test]
    fn the_visits_of_waiting_batches_do_not_grow_with_their_number() {
        for open in [1, 100, 2000] {
            let start = Instant::now();
            let mut paces = Vec::from_iter((0..open).map(|_| FeedPolicy::new(start)));
            let (mut now, mut late_visits) = (start, 0);
            while now < start + Duration::from_secs(300) {
                for pace in paces.iter_mut().filter(|pace| pace.due <= now) {
                    pace.visited(BulkProgress::None, open, now);
                    late_visits += u32::from(now >= start + Duration::from_secs(100));
                }
                let pause = pause_until(paces.iter().map(|pace| pace.due).min(), now);
                assert!(pause <= MAX_PAUSE);
                now += pause;
            }
            assert!((open..=51 * 200).contains(&late_visits), "{open}: {late_visits}");
        }
    }

    #[test]
    fn a_steady_route_needs_few_refills_and_never_runs_dry() {
        for (rate, max_refills) in [(1, 4), (100, 120), (400, 240), (3000, 1200), (12_000, 1200)] {
            let start = Instant::now();
            let (mut pace, mut fed, mut finished, mut refills) = (FeedPolicy::new(start), 0, 0, 0);
            for millis in 0..70_000 {
                let (now, is_steady) = (start + Duration::from_millis(millis), millis >= 10_000);
                finished = fed.min(finished + rate * (millis + 1) / 1000 - rate * millis / 1000);
                let queued = fed - finished;
                assert!(!is_steady || queued >= 16, "{rate}/s at {millis} ms");
                if pace.due > now {
                    continue;
                }
                let wanted = pace.wanted(finished, 16, queued, now);
                if pace.can_postpone(wanted, queued) {
                    pace.visited(BulkProgress::None, 1, now);
                } else {
                    (fed, refills) = (fed + wanted, refills + u32::from(is_steady));
                    pace.visited(BulkProgress::CaughtUp, 1, now);
                }
            }
            assert!(refills <= max_refills, "{rate}/s: {refills}");
        }
    }

    #[test]
    fn the_queue_outlasts_the_visits_to_a_distant_store() {
        let (start, mut finished, mut queued) = (Instant::now(), 0, 0);
        let mut pace = FeedPolicy::new(start);
        pace.round_trip = Duration::from_millis(80);
        for visit in 0..40 {
            queued += pace.wanted(finished, 1, queued, start + pace.round_trip * 30 * visit);
            assert!(visit < 20 || (200..400).contains(&queued), "{queued}");
            (finished, queued) = (finished + queued.min(100), queued.saturating_sub(100));
        }
    }

    #[test]
    fn mixed_batches_and_unfinished_steps_are_not_postponed() {
        let now = Instant::now();
        let mut paces = [(); 3].map(|()| FeedPolicy::new(now));
        paces[1].is_mixed = true;
        paces[2].visited(BulkProgress::HasMore, 1, now);
        assert_eq!(paces.map(|pace| pace.can_postpone(1, 50)), [true, false, false]);
    }

    #[test]
    fn the_queue_follows_the_rate_of_the_route() {
        for lines_per_visit in [1, 7, 100, 3000] {
            let start = Instant::now();
            let (mut pace, mut finished, mut queued) = (FeedPolicy::new(start), 0, 0);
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
