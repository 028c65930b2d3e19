//! Hot path. Follows a worker that switches between its batches, so that short requests overtake long lists (ADR 67).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mosec_dispatch::credit;
use mosec_shm_ring::{TurnReport, now_micros};
use serde::Serialize;
use tokio::time::Instant;

use super::batch::{BatchPlace, QueuedRequest};
use super::{Worker, WorkerBatches};
use crate::pool::Pool;

/// The worker looks at each of its requests between two groups, which should take well below a millisecond.
const MAX_OPEN_REQUESTS: usize = 256;
/// Lists move to other nodes only on arrival. If a stage has several replicas, each takes two batches, but at least this many requests.
const MIN_OPEN_REQUESTS: usize = 32;
/// A batch that has waited for less time is likely to begin while it is moved, and its first group would then run twice.
const MIN_WAIT_BEFORE_MOVE: Duration = Duration::from_secs(1);
/// The payloads of one worker may use one of this many parts of the arena: 64 MiB by default.
const ARENA_PARTS: usize = 16;

/// A worker takes no further batch while it has this many requests, or this many bytes of payloads.
#[derive(Serialize)]
pub(crate) struct OpenLimits {
    pub(crate) requests: usize,
    /// Replaces `requests` while the worker has several batch keys, because each needs enough requests for a group.
    requests_with_keys: usize,
    bytes: usize,
    /// Estimated number of other nodes, at least one. The worker keeps its share of the lists of a batch.
    other_nodes: usize,
}

impl OpenLimits {
    /// `None` if requests must not run twice, because a crash would then fail all lists of the worker.
    ///
    /// `arena_bytes`: maximum size of the shared memory.
    pub(crate) fn of(pool: &Pool, arena_bytes: usize) -> Option<Self> {
        let stage = pool.spec.stage(pool.stage.stage)?;
        let requests = if stage.max_replicas.unwrap_or(stage.replicas) > 1 {
            (2 * pool.limits.max_requests).clamp(MIN_OPEN_REQUESTS, MAX_OPEN_REQUESTS)
        } else {
            MAX_OPEN_REQUESTS
        };
        let nodes = (stage.replicas as usize).div_ceil(pool.state.lock().replicas.len().max(1));
        pool.may_retry().then_some(Self {
            requests: requests.min(pool.spec.capacity as usize),
            requests_with_keys: MAX_OPEN_REQUESTS.min(pool.spec.capacity as usize),
            bytes: arena_bytes / ARENA_PARTS,
            other_nodes: nodes.max(2) - 1,
        })
    }
}

impl WorkerBatches {
    /// Gives the turn to the oldest batch, unless the worker has started it and therefore reports its turns.
    pub(super) fn begin_unreported_turn(&mut self) {
        if let Some(oldest) = self.batches.front_mut().filter(|batch| !batch.turns.has_started) {
            oldest.turns.has_started = true;
            oldest.turns.items = 1;
            self.turn_items = 1;
        }
    }

    fn join_turn(&mut self, number: u64, items: u32) {
        self.turn_items = self.turn_items.saturating_add(items);
        if let Some(batch) = self.batches.iter_mut().find(|batch| batch.number == number) {
            batch.turns.is_only_decoded = !batch.turns.has_started;
            batch.turns.has_started = true;
            batch.turns.items = items;
        }
    }
}

impl Worker {
    /// Returns the number of unfinished batches that use no place in the ring.
    pub(crate) fn batches_aside(&self) -> u32 {
        self.batches_aside.load(Ordering::Relaxed)
    }

    /// Returns whether the worker accepts batches, and has none.
    pub(crate) fn is_unused(&self) -> bool {
        self.used_places() + self.batches_aside() == 0 && self.has_free_place()
    }

    /// Returns whether a replacement has to wait for lists that the worker had when it became due. Meanwhile, the worker
    /// serves short requests, and leaves further lists for its successor.
    pub(crate) fn delays_replacement(&self, is_due: bool) -> bool {
        let mut state = self.state.lock();
        let was_due = state.first_late.is_some();
        state.first_late = is_due.then_some(state.first_late.unwrap_or(state.next_number));
        let mut lists = state.batches.iter().filter(|batch| batch.place.is_aside());
        let delays = lists.any(|batch| state.first_late.is_some_and(|late| batch.number < late));
        if delays && !was_due {
            tracing::info!(replica = %self.replica, "worker has reached a limit, and is replaced after its lists");
        }
        delays
    }

    /// Takes back the oldest batch that has waited behind lists without a call of `forward`. The process skips it.
    /// `grace_period`: as in [`Self::is_stuck`].
    pub(crate) fn take_waiting_list(
        &self,
        grace_period: Duration,
        now: Instant,
    ) -> Option<(Vec<QueuedRequest>, Arc<BatchPlace>)> {
        let mut state = self.state.lock();
        let batch = state.batches.iter_mut().find(|batch| {
            batch.turns.is_only_decoded
                && !batch.turns.is_running()
                && batch.sent + MIN_WAIT_BEFORE_MOVE.max(grace_period) <= now
        })?;
        batch.turns.is_only_decoded = false;
        let cancelled: Vec<_> = batch.item_ids().collect();
        let taken = (batch.take_requests(), batch.place.clone());
        drop(state);
        self.channel.cancel(cancelled);
        Some(taken)
    }

    /// Handles a report about a batch. The batch may be finished, for example if its stream has failed.
    pub(super) fn on_turn_report(&self, pool: &Pool, number: u64, report: TurnReport) {
        match report {
            TurnReport::Begin {
                items,
                previous_nanos,
            } => self.begin_turn(pool, number, items, Duration::from_nanos(previous_nanos)),
            TurnReport::Join { items } => self.state.lock().join_turn(number, items),
            TurnReport::SetAside => {
                if let Some(pool) = self.set_aside(number) {
                    pool.send_queue();
                }
            }
        }
    }

    fn begin_turn(&self, pool: &Pool, number: u64, items: u32, previous: Duration) {
        let mut state = self.state.lock();
        let all_items = std::mem::take(&mut state.turn_items);
        for batch in &mut state.batches {
            batch.turns = batch.turns.after(previous, all_items);
        }
        if let (Some(longest), Some(running)) = (state.warm_up, state.running) {
            state.warm_up = Some(longest.max(running.runs_for(now_micros())));
        }
        state.join_turn(number, items);
        self.start_running(&mut state, now_micros());
        // A worker that was closed because of a slow turn is no longer stuck.
        if self.depth() == 0 {
            self.depth
                .store(credit::depth(state.batch_time.mean()), Ordering::Relaxed);
            drop(state);
            pool.publish_window();
        }
    }

    /// Frees the place of a batch. Returns the pool that can use it.
    fn set_aside(&self, number: u64) -> Option<Arc<Pool>> {
        let state = self.state.lock();
        let place = &state.batches.iter().find(|batch| batch.number == number)?.place;
        place.set_aside();
        Some(place.pool.clone())
    }
}
