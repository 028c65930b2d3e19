//! Checks a busy worker regularly: reports cancelled requests to it, and takes back waiting requests if it is stuck.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mosec_dispatch::credit;
use mosec_dispatch::queue::QueueTimeout;
use mosec_shm_ring::now_micros;
use tokio::time::Instant;

use super::batch::{BatchPlace, QueuedRequest};
use super::{Worker, WorkerBatches};
use crate::pool::Pool;

/// Interval of the checks for cancelled requests that a worker has. This is short enough to save most of a long `forward`,
/// and 20 checks per second cost little.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Minimum time for which a batch runs before its worker counts as stuck. Moving requests earlier would save little time.
const MIN_STUCK_TIME: Duration = Duration::from_secs(1);

impl Worker {
    /// Reports cancelled requests to the process while it has batches, and moves requests to other workers if they wait for
    /// too long. Also sends requests that have waited for shared memory. Never returns.
    pub(crate) async fn watch_batches(&self, pool: &Arc<Pool>) {
        loop {
            self.needs_check.notified().await;
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                pool.send_queue();
                if !self.report_cancelled(Instant::now()) {
                    break;
                }
                self.report_starts(Instant::now());
                pool.move_waiting(self, now_micros());
                pool.move_lists(self, Instant::now());
                pool.reject_overdue_in(self, Instant::now());
            }
        }
    }

    /// Makes [`Worker::watch_batches`] check the worker and the queue once, or for as long as the worker has batches.
    pub(crate) fn check_soon(&self) {
        self.needs_check.notify_one();
    }

    /// Reports expired and cancelled requests to the process. Returns false if the worker has no batch.
    pub(crate) fn report_cancelled(&self, now: Instant) -> bool {
        let mut cancelled = Vec::new();
        {
            let mut state = self.state.lock();
            if state.batches.is_empty() {
                state.is_watched = false;
                return false;
            }
            for batch in &state.batches {
                let items = (0..).zip(&batch.requests);
                let items = items
                    .filter(|(_, queued)| queued.as_ref().is_some_and(|queued| !queued.request.is_live(now)));
                cancelled.extend(items.map(|(item, _)| (batch.number, item)));
            }
        }
        self.channel.cancel(cancelled);
        true
    }

    /// Returns whether the running batch takes so much longer than usual that no request should wait for the worker.
    /// `grace_period`: a time for which they wait in any case, because the worker may load a model.
    pub(crate) fn is_stuck(&self, now_micros: u64, grace_period: Duration) -> bool {
        let state = self.state.lock();
        state.is_stuck(now_micros)
            && state
                .running
                .is_some_and(|it| it.runs_for(now_micros) > grace_period)
    }

    /// If the worker is stuck, closes it for further batches until the running one is finished. Returns false if it is not
    /// stuck, or was already closed.
    pub(crate) fn close_if_stuck(&self, now_micros: u64) -> bool {
        // While the lock is held, the batch cannot finish. Otherwise, the worker could stay closed.
        let state = self.state.lock();
        state.is_stuck(now_micros) && self.depth.swap(0, Ordering::Relaxed) > 0
    }

    /// Takes back the requests of batches that have not started, oldest first. The process skips them, and their places
    /// stay in use until then.
    pub(crate) fn take_waiting(&self) -> Vec<(Vec<QueuedRequest>, Arc<BatchPlace>)> {
        let mut taken = Vec::new();
        let mut cancelled = Vec::new();
        for batch in &mut self.state.lock().batches {
            if batch.turns.has_started {
                continue;
            }
            cancelled.extend(batch.item_ids());
            let requests = batch.take_requests();
            if !requests.is_empty() {
                taken.push((requests, batch.place.clone()));
            }
        }
        self.channel.cancel(cancelled);
        taken
    }

    /// Takes back the requests that have waited for `timeout` in a batch without a call of `forward`. The process skips them.
    pub(crate) fn take_overdue(&self, timeout: QueueTimeout, now: Instant) -> Vec<QueuedRequest> {
        let mut state = self.state.lock();
        let waiting = state.batches.iter().filter(|batch| batch.turns.is_waiting());
        let requests = waiting.flat_map(|batch| batch.requests.iter().flatten());
        let rejects = timeout.rejects_among(requests.map(|queued| queued.request.class).collect());
        let mut taken = Vec::new();
        let mut cancelled = Vec::new();
        for batch in state.batches.iter_mut().filter(|batch| batch.turns.is_waiting()) {
            for (item, slot) in (0..).zip(&mut batch.requests) {
                if let Some(queued) = slot.take_if(|queued| rejects(&queued.request, now - queued.queued_at))
                {
                    taken.push(queued);
                    cancelled.push((batch.number, item));
                    batch.not_run += 1;
                }
            }
        }
        drop(state);
        self.channel.cancel(cancelled);
        taken
    }
}

impl WorkerBatches {
    fn is_stuck(&self, now_micros: u64) -> bool {
        let stuck_after = credit::slow_after(self.batch_time.mean()).max(MIN_STUCK_TIME);
        let running = self.running;
        running.is_some_and(|running| running.runs_for(now_micros) > stuck_after)
    }
}
