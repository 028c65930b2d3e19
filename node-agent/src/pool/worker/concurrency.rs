//! Hot path. Limits the connections of a replica, as [`mosec_dispatch::concurrency`] decides.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::Worker;
use super::response_ends::ResponseEnds;
use crate::pool::Pool;

impl Worker {
    /// Records the end of a connection. Call this before its place is free.
    pub(super) fn adapt_concurrency(&self, pool: &Pool, ends: &ResponseEnds, started: Instant) {
        // The requests of a caller wait in the queues of its callees, and some of these may be idle.
        // A WebSocket mostly waits for its client.
        if pool.has_calls() || pool.has_websockets() {
            return;
        }
        let now = Instant::now();
        let response = &ends.response;
        let mut state = self.state.lock();
        match response.status() {
            Some(200..300) if response.is_complete() => state.concurrency.record_answer(started, now),
            Some(408) => state.concurrency.record_loss(started, response.body_start(), now),
            None | Some(200..300) if !ends.is_closed_by_replica => {
                state.concurrency.record_loss(started, response.body_start(), now)
            }
            _ => {}
        }
        drop(state);
        self.review_concurrency(pool, now);
    }

    /// Returns whether the limit has changed.
    fn review_concurrency(&self, pool: &Pool, now: Instant) -> bool {
        let Some(most) = self.engine.get().map(|engine| engine.max_concurrency) else {
            return false;
        };
        let (old, new) = {
            let state = &mut *self.state.lock();
            let limit = state
                .concurrency
                .review(state.batches.iter().map(|batch| batch.sent), now);
            let new = limit.map_or(most, |limit| limit.min(most as usize) as u32);
            (self.depth.swap(new, Ordering::Relaxed), new)
        };
        if old == most && new < most {
            let name = pool.spec.stage(pool.stage.stage).map(|stage| &stage.name);
            tracing::warn!(
                pipeline = %pool.spec.name, stage = name, replica = %self.replica,
                "requests time out inside a replica, so it gets {new} at a time instead of {most} for now: \
                 set `max_concurrency` to the number that it runs at once"
            );
        }
        if old != new {
            pool.publish_window();
        }
        old != new
    }
}

impl Pool {
    /// Updates the limits while no connection ends.
    pub(crate) fn review_concurrency(self: &Arc<Self>, now: Instant) {
        let workers = self.state.lock().ready.clone();
        for worker in workers {
            if worker.review_concurrency(self, now) {
                self.send_queue();
            }
        }
    }
}
