//! Takes requests back from workers that have ended or are stuck, and queues them again or returns them to their owners.

use std::sync::Arc;

use mosec_dispatch::Payload;
use mosec_dispatch::retry::{self, Blame, FailureCause, RetryDecision, WorkerEnd};
use mosec_types::ErrorCode;
use tokio::time::Instant;

use super::worker::Worker;
use super::worker::batch::{BatchPlace, QueuedRequest};
use super::{Pool, PoolState};

/// Guard for a running worker. Dropping it removes the worker from the pool and retries its requests.
pub(crate) struct WorkerGuard {
    pool: Arc<Pool>,
    worker: Arc<Worker>,
    /// `None` if the supervisor failed before the process ended.
    end: Option<WorkerEnd>,
}

impl WorkerGuard {
    pub(crate) fn new(pool: Arc<Pool>, worker: Arc<Worker>) -> Self {
        Self {
            pool,
            worker,
            end: None,
        }
    }

    /// Drops the guard. Call this after the process has ended and all of its responses were read.
    pub(crate) fn finish(mut self, end: WorkerEnd) {
        self.end = Some(end);
    }
}

impl Drop for WorkerGuard {
    fn drop(&mut self) {
        self.pool.retry_batches(&self.worker, self.end);
    }
}

impl Pool {
    /// Retries the requests of a worker that has ended. `end` is `None` if the process may still run.
    fn retry_batches(self: &Arc<Self>, worker: &Arc<Worker>, end: Option<WorkerEnd>) {
        self.remove_worker(worker);
        let may_still_run = end.is_none();
        let end = end.unwrap_or(WorkerEnd::Killed);
        let mut batches = worker.take_batches();
        let has_one_batch = batches.len() == 1;
        // Only the batches of the last turn can have ended the process.
        let is_turn_shared = batches.iter().filter(|batch| batch.turns.is_running()).count() > 1;
        let mut retries = Vec::new();
        for batch in &mut batches {
            let is_alone = batch.requests.len() == 1;
            let is_suspect = batch.place.is_suspect();
            let mut requests = batch.take_requests();
            if requests.is_empty() {
                continue;
            }
            let (cause, blame) = if worker.has_connections() {
                // All requests of the worker run at the same time, and those that have begun may already have left it.
                let is_alone = worker.depth() == 1 || (is_suspect && has_one_batch);
                (FailureCause::Worker, retry::blame(end, is_alone, is_suspect))
            } else if batch.turns.is_running() && is_turn_shared && end != WorkerEnd::Killed {
                (FailureCause::Worker, Blame::Suspects)
            } else if batch.turns.is_running() || may_still_run {
                (FailureCause::Worker, retry::blame(end, is_alone, is_suspect))
            } else if is_suspect {
                (FailureCause::Rejected, Blame::Suspects)
            } else {
                (FailureCause::Rejected, Blame::Nobody)
            };
            match blame {
                Blame::Nobody if self.has_ready() => retries.extend(self.select_retries(requests, cause)),
                Blame::Nobody => return_to_owners(requests, cause),
                Blame::Suspects => {
                    for queued in &mut requests {
                        queued.ran_out_of_memory |= end == WorkerEnd::OutOfMemory;
                    }
                    self.add_suspects(requests, cause);
                }
                Blame::Culprit(code, text) => {
                    tracing::warn!(
                        stage = %self.stage, replica = %worker.replica, request_id = request_ids(&requests), text,
                        "not retrying requests that caused their worker to fail"
                    );
                    for queued in requests {
                        queued.request.respond(code, Payload::Bytes(text.into()));
                    }
                }
            }
        }
        self.requeue(retries);
        // This frees the places of the batches.
        drop(batches);
        self.send_queue();
    }

    /// If a worker is stuck, sends it nothing until it has finished its batch, and moves the requests behind this batch to
    /// other workers. If all workers are stuck, all waiting requests return to their owners, which can use other nodes.
    ///
    /// Does nothing if the stage has no other worker.
    pub(crate) fn move_waiting(self: &Arc<Self>, worker: &Worker, now_micros: u64) {
        // Checked first, because workers are rarely stuck, and this function is called regularly for each busy worker.
        if !worker.is_stuck(now_micros, self.grace_period()) {
            return;
        }
        let (has_other, replicas) = {
            let state = self.state.lock();
            let has_other = state.ready.iter().any(|other| !std::ptr::eq(&**other, worker));
            (has_other, state.replicas.len())
        };
        let stage = self.spec.stage(self.stage.stage);
        let has_remote_replicas = stage.is_some_and(|stage| stage.replicas as usize > replicas);
        if !(has_other || has_remote_replicas) {
            return;
        }
        if worker.close_if_stuck(now_micros) {
            self.publish_window();
        }
        // Requests that must not run twice stay in the ring, because the worker could start one while it is moved.
        if self.may_retry() {
            self.requeue_unstarted(worker.take_waiting());
        }
        if has_remote_replicas {
            self.return_queue_if(|state| state.ready.iter().all(|worker| worker.depth() == 0));
        }
        self.send_queue();
        // The worker still has to finish or skip its batches, but upstreams can already send others.
        worker.return_credits();
    }

    /// Gives each unused worker one of the batches that wait behind the lists of `worker`.
    pub(crate) fn move_lists(self: &Arc<Self>, worker: &Worker, now: Instant) {
        if worker.batches_aside() == 0 {
            return;
        }
        let unused = self.state.lock().unused_workers();
        for batch in std::iter::from_fn(|| worker.take_waiting_list(self.grace_period(), now)).take(unused) {
            self.requeue_unstarted(vec![batch]);
            self.send_queue();
        }
    }

    /// Queues requests again that were taken from a worker before it started them. This does not count as an attempt.
    pub(crate) fn requeue_unstarted(&self, batches: Vec<(Vec<QueuedRequest>, Arc<BatchPlace>)>) {
        let mut moved = Vec::new();
        for (requests, place) in batches.into_iter().filter(|(requests, _)| !requests.is_empty()) {
            if place.end_suspect() {
                self.add_suspects(requests, FailureCause::Rejected);
            } else {
                moved.extend(self.select_retries(requests, FailureCause::Rejected));
            }
        }
        self.requeue(moved);
    }

    /// Returns the requests in the queue to their owners if `condition` is true. Those of sessions stay.
    pub(super) fn return_queue_if(&self, condition: impl FnOnce(&PoolState) -> bool) {
        let returned = {
            let mut state = self.state.lock();
            if !condition(&state) {
                return;
            }
            state.queue.extract(|queued| queued.request.session().is_none())
        };
        self.metrics.queue_requests.sub(returned.len() as i64);
        return_to_owners(returned, FailureCause::Rejected);
    }

    /// Fails the requests that must not run again, and returns the others.
    pub(super) fn select_retries(
        &self,
        requests: Vec<QueuedRequest>,
        cause: FailureCause,
    ) -> Vec<QueuedRequest> {
        let now = Instant::now();
        let mut retries = Vec::with_capacity(requests.len());
        for mut queued in requests {
            match retry::decide(&mut queued.request, cause, &self.retry_policy, now) {
                RetryDecision::Fail(code) => queued.request.fail(code),
                _ if queued.request.session().is_some() => queued.request.fail(ErrorCode::SessionLost),
                decision => {
                    queued.runs_alone |= decision == RetryDecision::RetryAlone;
                    queued.collected = None;
                    queued.part = None;
                    retries.push(queued);
                }
            }
        }
        if cause != FailureCause::Rejected {
            self.metrics.retries.inc_by(retries.len() as u64);
        }
        retries
    }

    /// Puts requests at the front of the queue, or returns them to their owners if no worker is ready.
    fn requeue(&self, requests: Vec<QueuedRequest>) {
        let mut state = self.state.lock();
        if state.ready.is_empty() {
            drop(state);
            return return_to_owners(requests, FailureCause::Rejected);
        }
        self.metrics.queue_requests.add(requests.len() as i64);
        for queued in requests.into_iter().rev() {
            state.queue.push_retry(queued);
        }
    }
}

/// Returns requests to their owners. Requests that were sent together stay together, except for those that run alone.
pub(super) fn return_to_owners(requests: impl IntoIterator<Item = QueuedRequest>, cause: FailureCause) {
    let mut requests = requests.into_iter().peekable();
    while let Some(first) = requests.next() {
        let QueuedRequest {
            request,
            owner,
            runs_alone,
            ..
        } = first;
        let mut group = vec![request];
        let joins_group =
            |next: &QueuedRequest| Arc::ptr_eq(&next.owner, &owner) && !runs_alone && !next.runs_alone;
        while let Some(next) = requests.next_if(joins_group) {
            group.push(next.request);
        }
        owner.return_requests(group, cause);
    }
}

/// Returns the ids that clients receive as `x-request-id`, separated by commas.
fn request_ids(requests: &[QueuedRequest]) -> String {
    let ids: Vec<_> = requests.iter().map(|queued| queued.request.id.to_hex()).collect();
    ids.join(",")
}
