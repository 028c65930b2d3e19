//! How many batches a replica, a node and each of its upstreams may have in flight. Pure.

use std::time::Duration;

use mosec_wire::Window;

/// Duration of the work that may wait at a replica. This is several times the round trip and wake-up of a dispatcher
/// (about 0.1 ms on a busy machine), so that a replica always has work. It is short, so that few requests wait at a
/// replica that fails.
const PREFETCH_TIME: Duration = Duration::from_micros(400);

/// Adds to [`PREFETCH_TIME`] for each byte of a batch, because a link needs about this long to copy and encrypt it.
const TRANSFER_NANOS_PER_BYTE: u64 = 2;
/// The transfer of larger batches does not count, because they would fill the shared memory while they wait.
const MAX_COUNTED_BYTES: usize = 2 << 20;

/// Maximum number of batches in flight to one replica. This is a quarter of its ring, so the ring is never full.
pub const MAX_DEPTH: u32 = 16;

/// Longer batches are not prefetched. A replica then waits up to a millisecond for its next batch, which costs at most 2% of
/// its time. In return, requests wait in a queue, form larger batches, and go to the replica that is free first.
const MAX_PREFETCHED_BATCH_TIME: Duration = Duration::from_millis(50);

/// The window of a stage whose replica starts on a node without a ready one. Requests wait for it (ADR 59).
///
/// A window without replicas grants no credits, so upstreams of release 0.2 treat it as closed.
pub const STARTING: Window = Window {
    replicas: 0,
    limit: 1,
    offer: None,
};

/// Asks for the next batch, because a replica waits for its trial (ADR 77). The real window follows at once, because
/// upstreams up to release 0.3 treat this one as closed.
pub const INVITATION: Window = Window { limit: 2, ..STARTING };

/// Returns how many batches one replica may have: the running one and those that are prefetched.
///
/// `batch_time`: duration of a batch at this replica, `None` before the first one. `batch_bytes`: size of the payloads of
/// its last batch. Usually, one batch is prefetched. If batches run for less time than they need to arrive, more are
/// prefetched, and if they are long, none. The result is a power of two, so that it does not change with each small change
/// of `batch_time`.
pub fn depth(batch_time: Option<Duration>, batch_bytes: usize) -> u32 {
    let Some(batch_time) = batch_time else { return 2 };
    if batch_time >= MAX_PREFETCHED_BATCH_TIME {
        return 1;
    }
    let counted_bytes = if batch_bytes <= MAX_COUNTED_BYTES {
        batch_bytes as u64
    } else {
        0
    };
    let transfer = Duration::from_nanos(counted_bytes * TRANSFER_NANOS_PER_BYTE);
    let fits = (PREFETCH_TIME + transfer).as_nanos() / batch_time.as_nanos().max(1);
    let fits = u32::try_from(fits).unwrap_or(u32::MAX).min(MAX_DEPTH);
    (fits + 1).next_power_of_two().clamp(2, MAX_DEPTH)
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

/// Returns the share of a stage's window on a node that each of its upstreams gets.
///
/// `window`: ready replicas of the node, and the sum of their depths. `upstreams`: number of processes that may send to the
/// stage. Shares are rounded up so that each upstream has at least one credit.
///
/// If there are more upstreams than replicas, each upstream gets an additional credit. Their batches are small, and the
/// node can only merge those that arrive while others run. It queues the batches that exceed its window because of
/// this.
pub fn share(window: Window, upstreams: usize) -> Window {
    let upstreams = u32::try_from(upstreams.max(1)).unwrap_or(u32::MAX);
    let additional = u32::from((1..upstreams).contains(&window.replicas));
    Window {
        replicas: window.replicas.div_ceil(upstreams) + additional,
        limit: window.limit.div_ceil(upstreams) + additional,
        offer: window.offer,
    }
}

/// Like [`share`], but without the additional credit, for long batches of which [enough wait](is_backed_up) at the node.
/// Each further one would add its duration to the latency of all requests.
pub fn share_if_backed_up(window: Window, upstreams: usize) -> Window {
    let share = share_of_connections(window, upstreams);
    Window {
        limit: share.replicas,
        ..share
    }
}

/// Returns whether enough full batches wait at a node. This lasts until an idle replica finds none.
pub fn is_backed_up(
    was_backed_up: bool,
    full_batches: usize,
    replicas: usize,
    has_idle_replica: impl FnOnce() -> bool,
) -> bool {
    full_batches > 2 * replicas || was_backed_up && (full_batches > 0 || !has_idle_replica())
}

/// Like [`share`], but for a stage whose requests have connections.
///
/// An upstream that has used its share on all nodes may use those of the others, because they may have no requests.
pub fn share_of_connections(window: Window, upstreams: usize) -> Window {
    let upstreams = u32::try_from(upstreams.max(1)).unwrap_or(u32::MAX);
    Window {
        replicas: window.replicas.div_ceil(upstreams),
        limit: window.limit,
        offer: window.offer,
    }
}

/// Like [`share`], but for a stage with jobs. An upstream may give each replica a batch, because it may run all jobs.
///
/// `lets_clients_overtake`: adds a credit for clients, and one for the jobs that they have displaced. Each replica then counts
/// twice, so that clients do not wait upstream. It is not divided, because rounding would hide the proportions of the nodes.
pub fn share_with_jobs(window: Window, upstreams: usize, lets_clients_overtake: bool) -> Window {
    let open_replicas = window.replicas.min(window.limit);
    if open_replicas == 0 {
        return window;
    }
    let mut share = share(window, upstreams);
    share.limit = share.limit.max(open_replicas);
    if lets_clients_overtake {
        share.replicas = 2 * window.replicas;
        share.limit += 2;
    }
    share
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

/// Like [`share`], but for workers with `affinity`. The replicas are not divided, because they decide the node's share of
/// the keys.
pub fn share_with_affinity(window: Window, upstreams: usize) -> Window {
    let running = window.replicas.min(window.limit);
    let upstreams = u32::try_from(upstreams.max(1)).unwrap_or(u32::MAX);
    Window {
        limit: running + (window.limit - running).div_ceil(upstreams),
        ..window
    }
}

/// The load of one target, or of all targets together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Load {
    /// Number of ready replicas.
    pub(crate) replicas: usize,
    /// Number of batches in flight.
    pub(crate) in_flight: usize,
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
    fn shares_of_a_mixed_stage_keep_the_proportions_of_its_nodes() {
        let window = |replicas, limit| Window {
            replicas,
            limit,
            offer: None,
        };
        let shares = [window(1, 1), window(2, 2), window(1, 0), STARTING];
        assert_eq!(
            shares.map(|node| share_with_jobs(node, 2, true)),
            [window(2, 4), window(4, 4), window(1, 0), STARTING]
        );
        assert_eq!(share_with_jobs(window(4, 4), 2, false), window(2, 4));
    }

    #[test]
    fn shorter_batches_are_prefetched_in_larger_numbers() {
        for (micros, expected) in [
            (0, 16),
            (1, 16),
            (10, 16),
            (30, 16),
            (100, 8),
            (150, 4),
            (399, 2),
            (2_000, 2),
            (49_000, 2),
            (50_000, 1),
            (9_000_000, 1),
        ] {
            assert_eq!(
                depth(Some(Duration::from_micros(micros)), 0),
                expected,
                "{micros} us"
            );
        }
        assert_eq!(depth(None, 0), 2);
    }

    #[test]
    fn batches_that_need_longer_to_arrive_than_to_run_are_prefetched_in_larger_numbers() {
        for (micros, bytes, expected) in [
            (500, 1000, 2),
            (500, 1 << 20, 8),
            (1_000, 1 << 20, 4),
            (2_000, 1 << 20, 2),
            (500, 64 << 20, 2),
            (50_000, 1 << 20, 1),
        ] {
            let time = Some(Duration::from_micros(micros));
            assert_eq!(depth(time, bytes), expected, "{micros} us, {bytes} bytes");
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
    fn each_upstream_has_an_equal_share_and_at_least_one_credit() {
        let window = |replicas, limit| Window {
            replicas,
            limit,
            offer: None,
        };
        for (all, upstreams, each) in [
            (window(0, 0), 0, window(0, 0)),
            (window(2, 4), 0, window(2, 4)),
            (window(2, 4), 1, window(2, 4)),
            (window(2, 4), 2, window(1, 2)),
            (window(2, 4), 3, window(2, 3)),
            (window(1, 2), 9, window(2, 2)),
        ] {
            assert_eq!(share(all, upstreams), each, "{all:?} among {upstreams}");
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
