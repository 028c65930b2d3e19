//! How many batches a replica and a node may have in flight. Pure.

use std::time::Duration;

use mosec_link::Window;

/// Time that a free replica needs to get its next batch from the same process. It covers the wake-ups of an agent, a
/// dispatcher and the worker, each about 0.1 ms on a busy machine.
const WAKE_UP_TIME: Duration = Duration::from_micros(400);

/// A batch is prefetched if the replica would otherwise wait for more than this share of its time. If not, requests wait in
/// a queue, form larger batches, and go to the replica that is free first.
const NOTICEABLE_SHARE: f64 = 1.0 / 32.0;

/// Maximum number of batches in flight to one replica. This is a quarter of its ring, so the ring is never full.
pub const MAX_DEPTH: u32 = 16;

/// Limits the work of a replica if more than one batch is prefetched. On a link that is slower than the replicas, each
/// further batch would make all transfers longer.
const MAX_PREFETCHED_TIME: Duration = Duration::from_millis(200);

/// Limits the payloads that a slow link adds for one replica, because they wait in shared memory.
const MAX_PREFETCHED_BYTES: usize = 32 << 20;

/// [`PrefetchEstimate`] averages about this number of batches.
const PACE_MEMORY: f64 = 32.0;

/// A few quick batches say little about a model whose times vary.
const MIN_PACE_SAMPLES: f64 = 16.0;

/// [`PrefetchEstimate`] keeps its depth while the time of a batch is within this factor of one that has this depth.
const PACE_TOLERANCE: f64 = 1.25;

/// The window of a stage whose replica starts on a node without a ready one. Requests wait for it (ADR 59).
///
/// A window without replicas grants no credits, so upstreams of release 0.2 treat it as closed.
pub const STARTING: Window = Window {
    replicas: 0,
    limit: 1,
    offer: None,
    is_shared: false,
};

/// Asks for the next batch, because a replica waits for its trial (ADR 77). The real window follows at once, because
/// upstreams up to release 0.3 treat this one as closed.
pub const INVITATION: Window = Window { limit: 2, ..STARTING };

/// Returns how many batches a replica may have in its ring: the running one and those that are prefetched.
///
/// `batch_time`: duration of a batch at this replica, `None` before the first one, which may take an hour.
pub fn depth(batch_time: Option<Duration>) -> u32 {
    batch_time.map_or(1, |time| depth_behind_link(time.as_secs_f64(), 0.0))
}

/// Returns the number of batches that keeps a replica busy. Both times are in seconds.
///
/// The result is a power of two, so that it does not change with each small change of the times.
fn depth_behind_link(batch_time: f64, link_time: f64) -> u32 {
    let wake_up = WAKE_UP_TIME.as_secs_f64();
    if wake_up + link_time <= batch_time * NOTICEABLE_SHARE {
        return 1;
    }
    // A batch may also wait for the transfer of the one before it.
    let fetch_time = (wake_up + 2.0 * link_time).min(MAX_PREFETCHED_TIME.as_secs_f64());
    let fits = ((fetch_time / batch_time) as u32).min(MAX_DEPTH);
    (fits + 1).next_power_of_two().clamp(2, MAX_DEPTH)
}

/// Compares the duration of a stage's batches on one node with the time to fetch one.
#[derive(Debug, Default)]
pub struct PrefetchEstimate {
    samples: f64,
    /// Moving averages in seconds.
    batch_time: f64,
    link_time: f64,
    prefetched: u32,
}

impl PrefetchEstimate {
    /// Records a finished batch. `link_time`: as in [`BatchOwner::link_time`](crate::BatchOwner::link_time).
    pub fn record(&mut self, batch_time: Duration, link_time: Duration, bytes: usize) {
        self.samples = (self.samples + 1.0).min(PACE_MEMORY);
        self.batch_time += (batch_time.as_secs_f64() - self.batch_time) / self.samples;
        self.link_time += (link_time.as_secs_f64() - self.link_time) / self.samples;
        let depth_at = |factor: f64| depth_behind_link(self.batch_time * factor, self.link_time);
        let depth = self
            .depth()
            .max(depth_at(PACE_TOLERANCE))
            .min(depth_at(1.0 / PACE_TOLERANCE));
        let fitting = (MAX_PREFETCHED_BYTES / bytes.max(1)).min(MAX_DEPTH as usize);
        self.prefetched = (depth - 1).min(fitting as u32);
    }

    /// Returns how many batches the node should have for each replica. It is 1 before the first batch.
    pub fn depth(&self) -> u32 {
        self.prefetched + 1
    }

    /// Returns whether batches are known to need prefetching.
    pub fn needs_prefetching(&self) -> bool {
        self.prefetched > 0 && self.samples >= MIN_PACE_SAMPLES
    }

    /// Returns whether a request has waited at the node for far longer than prefetching explains.
    pub fn is_refuted_by(&self, waited: Duration) -> bool {
        let usual = Duration::from_secs_f64(self.batch_time.max(0.0));
        self.needs_prefetching() && waited > slow_after(Some(usual)).max(MAX_PREFETCHED_TIME)
    }

    /// Needs as many further batches as at the start before it asks for prefetching again.
    pub fn distrust(&mut self) {
        self.samples = 0.0;
    }

    pub fn link_time(&self) -> Duration {
        Duration::from_secs_f64(self.link_time.max(0.0))
    }
}

/// Minimum result of [`slow_after`]. A batch that has run for less time probably ends soon.
const MIN_SLOW_TIME: Duration = Duration::from_millis(2);

/// Result of [`slow_after`] before the first batch.
const FIRST_SLOW_TIME: Duration = Duration::from_secs(1);

/// Returns the time after which a running batch is slow, so that no further batch is prefetched behind it.
///
/// This is four times the usual duration, because smaller differences are common.
pub fn slow_after(batch_time: Option<Duration>) -> Duration {
    batch_time.map_or(FIRST_SLOW_TIME, |time| (time * 4).max(MIN_SLOW_TIME))
}

/// Widens the window of a first stage that has both clients and short jobs, unless it is shared.
///
/// It gets a credit for clients, and one for the jobs that they have displaced. Each replica counts twice, so that clients
/// do not wait upstream.
pub fn for_overtaking_jobs(window: Window) -> Window {
    if window.replicas == 0 || window.limit == 0 {
        return window;
    }
    Window {
        replicas: 2 * window.replicas,
        limit: window.limit + 2,
        ..window
    }
}

/// Returns the further credits of a node whose workers have `affinity`.
///
/// Upstreams do not know the replica of a request. Those for a busy one wait at the node, and must leave credits for the
/// others. A single replica only needs a few, so that small batches can merge. The limit is a quarter of the node's queue.
pub fn for_affinity(workers: usize, has_batches: bool) -> u32 {
    match workers {
        0 => 0,
        1 => 4 * u32::from(has_batches),
        _ => 32 * workers.min(8) as u32,
    }
}

/// The load of one target, or of all targets together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Load {
    /// Number of ready replicas.
    pub(crate) replicas: usize,
    /// Number of batches in flight.
    pub(crate) in_flight: usize,
    /// Maximum number of batches in flight, if no other upstream sent any.
    pub(crate) limit: usize,
    /// Number of batches that may be sent now.
    pub(crate) credits: usize,
    /// Number of requests that were sent before a replica was free for them.
    pub(crate) sent_ahead: usize,
}

/// Estimates how long a batch ran, without the time that it waited behind other batches.
///
/// `elapsed`: time from sending the batch until it was finished. `load`: the load of its target when it was sent.
pub(crate) fn time_of_one(elapsed: Duration, load: Load) -> Duration {
    let ahead = load.in_flight / load.replicas.max(1);
    elapsed / u32::try_from(ahead).unwrap_or(u32::MAX).saturating_add(1)
}

/// Moving average of the duration of batches. Mainly depends on the last eight batches.
#[derive(Debug, Clone, Copy, Default)]
pub struct BatchTime(Option<Duration>);

impl BatchTime {
    pub fn observe(&mut self, sample: Duration) {
        self.0 = Some(match self.0 {
            None => sample,
            Some(mean) => (mean * 7 + sample) / 8,
        });
    }

    pub fn mean(self) -> Option<Duration> {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mixed_stage_keeps_the_proportions_of_its_nodes() {
        let window = crate::dispatcher::tests::window;
        let nodes = [window(1, 1), window(2, 2), window(1, 0), STARTING];
        assert_eq!(
            nodes.map(for_overtaking_jobs),
            [window(2, 3), window(4, 4), window(1, 0), STARTING]
        );
    }

    #[test]
    fn shorter_batches_are_prefetched_in_larger_numbers() {
        for (micros, expected) in [
            (0, 16),
            (1, 16),
            (10, 16),
            (30, 16),
            (101, 4),
            (150, 4),
            (399, 2),
            (2_000, 2),
            (12_000, 2),
            (13_000, 1),
            (9_000_000, 1),
        ] {
            assert_eq!(
                depth(Some(Duration::from_micros(micros))),
                expected,
                "{micros} us"
            );
        }
        assert_eq!(depth(None), 1);
    }

    #[test]
    fn a_node_has_further_batches_if_their_transfer_is_a_noticeable_share_of_their_time() {
        let micros = Duration::from_micros;
        for (batch, link, bytes, expected) in [
            (400_000, 200, 1000, 1),
            (400_000, 30_000, 1000, 2),
            (2_000_000, 1_000_000, 1 << 20, 2),
            (500, 1_000, 1 << 20, 4),
            (20_000, 60_000, 1000, 8),
            // The link is slower than the replica.
            (2_000_000, 9_000_000, 1 << 20, 2),
            (500, 9_000, 16 << 20, 3),
            (500, 90_000, 64 << 20, 1),
        ] {
            let mut prefetch = PrefetchEstimate::default();
            prefetch.record(micros(batch), micros(link), bytes);
            assert_eq!(prefetch.depth(), expected, "{batch} us behind {link} us");
        }
    }

    #[test]
    fn the_depth_of_a_node_does_not_change_with_times_near_a_threshold() {
        for (first, expected) in [(5, 2), (50, 1)] {
            let mut prefetch = PrefetchEstimate::default();
            prefetch.record(Duration::from_millis(first), Duration::ZERO, 0);
            for millis in [11, 15].repeat(100) {
                prefetch.record(Duration::from_millis(millis), Duration::ZERO, 0);
                assert_eq!(prefetch.depth(), expected);
            }
        }
    }

    #[test]
    fn a_batch_is_slow_after_four_times_the_usual_duration() {
        let micros = Duration::from_micros;
        for (time, expected) in [(None, 1_000_000), (Some(80), 2_000), (Some(30_000), 120_000)] {
            assert_eq!(slow_after(time.map(micros)), micros(expected), "{time:?}");
        }
    }

    #[test]
    fn the_time_of_one_batch_excludes_the_batches_before_it() {
        let ms = Duration::from_millis;
        for (elapsed, in_flight, replicas, expected) in [
            (ms(12), 0, 1, ms(12)),
            (ms(12), 0, 0, ms(12)),
            (ms(12), 1, 1, ms(6)),
            (ms(12), 1, 2, ms(12)),
            (ms(12), 5, 2, ms(4)),
            (Duration::ZERO, usize::MAX, 0, Duration::ZERO),
        ] {
            let load = Load {
                replicas,
                in_flight,
                ..Load::default()
            };
            assert_eq!(time_of_one(elapsed, load), expected, "{elapsed:?}, {load:?}");
        }
    }

    #[test]
    fn the_batch_time_is_a_moving_average() {
        let mut time = BatchTime::default();
        assert_eq!(time.mean(), None);
        time.observe(Duration::from_micros(80));
        assert_eq!(time.mean(), Some(Duration::from_micros(80)));
        time.observe(Duration::from_micros(160));
        assert_eq!(time.mean(), Some(Duration::from_micros(90)));
    }
}
