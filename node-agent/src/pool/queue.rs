//! Hot path. Queues the requests of a stage, and sends them to its workers in batches.
//!
//! All requests wait in one queue, whichever upstream sent them. When a worker has capacity, it gets the next requests as
//! one batch. Small batches of several upstreams therefore merge while all workers are busy. [Parts](super::parts) also
//! merge while a worker is idle.

use std::cell::LazyCell;
use std::sync::Arc;

use mosec_dispatch::affinity::{self, Candidate};
use mosec_dispatch::batch::BatchLimits;
use mosec_dispatch::queue::{EXPIRY_CHECK_INTERVAL, QueuePosition};
use mosec_dispatch::retry::FailureCause;
use mosec_dispatch::{AffinityKey, Demand, DispatchedBatch, Target, cutoff};
use mosec_shm_ring::{SubmitError, now_micros};
use mosec_types::{ErrorCode, StageKey, StageSpec};
use tokio::time::Instant;

use super::retries::return_to_owners;
use super::worker::Worker;
use super::worker::batch::{BatchPlace, QueuedRequest};
use super::{Pool, PoolState};
use mosec_failures::outliers::Access;

/// Maximum length of the queue, in full batches. Unless places are shared, each upstream may send a whole window. Usually the
/// queue is much shorter.
pub(crate) const MAX_QUEUED_BATCHES: usize = 1024;

/// The workers of a stage as a target of dispatchers and links.
pub(crate) struct PoolTarget(pub(crate) Arc<Pool>);

impl Target for PoolTarget {
    fn send(&self, batch: DispatchedBatch) {
        self.0.enqueue(batch);
    }

    fn report_demand(&self, _: StageKey, demand: Demand) {
        self.0.record_demand(None, demand);
    }

    fn is_local(&self) -> bool {
        // Workers that set lists aside always accept more, so other nodes would get none.
        !self.0.windows.has_extra_credit(self.0.stage, None)
    }
}

impl Pool {
    /// Queues the requests of an upstream. If a worker has capacity, they are sent to it immediately and as one batch,
    /// unless they are a part.
    fn enqueue(self: &Arc<Self>, mut batch: DispatchedBatch) {
        let mut state = self.state.lock();
        let unplaced = self.remove_unplaced(&mut batch, &mut state);
        let DispatchedBatch {
            mut requests,
            owner,
            collected,
            part,
            ..
        } = batch;
        let queued_at = Instant::now();
        state.last_arrival = Some(queued_at);
        let max_queued = self.limits.max_requests.saturating_mul(MAX_QUEUED_BATCHES);
        let is_full = state.queue.len() + requests.len() > max_queued;
        if let Some(session) = requests.first().and_then(|request| request.session()) {
            let is_lost = state.worker_of_session(session).is_none();
            if is_lost || is_full {
                drop(state);
                let code = if is_lost {
                    ErrorCode::SessionLost
                } else {
                    ErrorCode::QueueFull
                };
                return requests.into_iter().for_each(|request| request.fail(code));
            }
        } else if state.ready.is_empty() || state.is_closed() || is_full {
            drop(state);
            requests.extend(unplaced);
            return owner.return_requests(requests, FailureCause::Rejected);
        }
        self.metrics.queue_requests.add(requests.len() as i64);
        // If a worker failed while it had a request, upstreams send the request again in a batch of its own.
        let runs_alone = part.is_none() && matches!(&requests[..], [request] if request.losses > 0);
        let part = part.and_then(|part| self.accept_part(part, &mut state));
        let requests = requests.into_iter().map(|request| QueuedRequest {
            runs_alone: runs_alone || request.class.is_repeat,
            request,
            owner: owner.clone(),
            ran_out_of_memory: false,
            queued_at,
            collected,
            part,
        });
        match self.affinity {
            Some(_) => state.push_by_affinity(requests, self.limits.max_requests, queued_at),
            None => requests.for_each(|queued| state.queue.push(queued, queued_at)),
        }
        state.queue.take_turns_beyond(self.limits.max_requests);
        let next = self.next_batch(&mut state);
        drop(state);
        self.send_batches(next);
        if !unplaced.is_empty() {
            owner.return_requests(unplaced, FailureCause::NoPlace);
        }
    }

    /// Sends waiting requests to workers that have capacity.
    pub(crate) fn send_queue(self: &Arc<Self>) {
        let next = self.next_batch(&mut self.state.lock());
        self.send_batches(next);
    }

    /// Removes expired requests and calls [`Self::send_queue`] at this time, or earlier.
    pub(super) fn send_queue_at(self: &Arc<Self>, due: Instant, state: &mut PoolState) {
        if state.timer_due.is_some_and(|at| at <= due) {
            return;
        }
        state.timer_due = Some(due);
        let pool = Arc::downgrade(self);
        // The task needs no owner, because it ends with the wait of one batch.
        tokio::spawn(async move {
            tokio::time::sleep_until(due).await;
            if let Some(pool) = pool.upgrade() {
                pool.state.lock().timer_due.take_if(|at| *at == due);
                pool.remove_expired(Instant::now());
                pool.notice_long_connections(Instant::now());
                pool.reject_overdue(Instant::now());
                pool.send_queue();
            }
        });
    }

    /// Applies `queue_timeout`. Requests wait this long at a node only if they need a certain replica.
    fn reject_overdue(&self, now: Instant) {
        let overdue = self
            .state
            .lock()
            .queue
            .remove_overdue(|queued| now - queued.queued_at);
        self.metrics.queue_requests.sub(overdue.len() as i64);
        for queued in overdue {
            queued.request.fail(ErrorCode::QueueFull);
        }
    }

    /// Applies `queue_timeout` to the batches that wait inside a worker, for example behind its other groups.
    pub(crate) fn reject_overdue_in(&self, worker: &Worker, now: Instant) {
        // Connections begin at once. Requests that must not run twice stay, because one could start while it is rejected.
        if let Some(timeout) = self.queue_timeout
            && !worker.has_connections()
            && self.may_retry()
        {
            for queued in worker.take_overdue(timeout, now) {
                queued.request.fail(ErrorCode::QueueFull);
            }
        }
    }

    /// Sends `next` and the batches after it, until no worker has capacity, no request waits, or sending fails.
    fn send_batches(self: &Arc<Self>, mut next: Option<(BatchPlace, Vec<QueuedRequest>)>) {
        while let Some((place, requests)) = next
            && self.send_batch(place, requests)
        {
            next = self.next_batch(&mut self.state.lock());
        }
        self.follow_workers();
        if self.shares_places() {
            let mut state = self.state.lock();
            let displaced = self.remove_displaced_jobs(&mut state);
            self.share_places(&state);
            drop(state);
            return_to_owners(displaced, FailureCause::NoPlace);
        }
    }

    /// Removes the next batch from the queue, and reserves a place for it. `None` if no worker has capacity or no request
    /// waits.
    fn next_batch(self: &Arc<Self>, state: &mut PoolState) -> Option<(BatchPlace, Vec<QueuedRequest>)> {
        let (place, requests) = if let Some(worker) = state.pick_worker_for_suspect(&self.retry_policy) {
            let place = BatchPlace::reserve(worker, self.clone(), true);
            state.running_suspects += 1;
            self.publish_window_of(state);
            (place, state.suspects.drain(..1).collect())
        } else {
            let (first, worker, mut limits, now) = loop {
                let (first, worker, limits) = self.plan_batch(state)?;
                let now = Instant::now();
                if !self.skip_late(&worker, state, now) {
                    break (first, worker, limits, now);
                }
            };
            let mut place = BatchPlace::reserve(worker, self.clone(), false);
            if place.access == Access::Trial {
                limits.max_requests = 1;
            } else if state.has_lists && state.queue.suits_all(first) {
                // The worker for this batch already counts as used.
                let share = state.queue.len().div_ceil(1 + state.unused_workers());
                limits.max_requests = limits.max_requests.min(share);
            }
            let mut requests = match self.affinity {
                Some(_) => state
                    .queue
                    .take_batch_for(place.worker.home(), first, limits, now),
                None => state.queue.take_batch(first, limits, now),
            };
            place.has_jobs = state.queue.follows_jobs();
            place.job_turn = state.queue.take_job_turn();
            place.open_requests = state.queue.record_start(&requests);
            self.record_parts(&mut requests, state);
            (place, requests)
        };
        if place.access == Access::Trial {
            self.begin_trial(place.worker.replica, state);
        }
        self.metrics.queue_requests.sub(requests.len() as i64);
        Some((place, requests))
    }

    /// Returns the first request of the next batch, its worker and its limits.
    fn plan_batch(
        self: &Arc<Self>,
        state: &mut PoolState,
    ) -> Option<(QueuePosition, Arc<Worker>, BatchLimits)> {
        if state.queue.is_empty() {
            return None;
        }
        if let Some(timeout) = self.queue_timeout {
            self.send_queue_at(Instant::now() + timeout.check_interval(), state);
        } else if state.queue.was_overloaded() || self.has_unshared_connections(state) {
            // Requests that are passed over keep the credits of their upstreams until they are removed. Those behind long
            // connections have to move.
            self.send_queue_at(Instant::now() + EXPIRY_CHECK_INTERVAL, state);
        }
        let limits = BatchLimits {
            max_requests: self.size_beside_jobs(state)?,
            ..self.limits
        };
        if self.affinity.is_some() {
            let Some(((first, queued), worker)) = state.plan_by_affinity(self.limits.max_requests) else {
                // A request may move to another worker by then.
                self.send_queue_at(Instant::now() + EXPIRY_CHECK_INTERVAL, state);
                return None;
            };
            if queued
                .repeat()
                .is_some_and(|it| self.divert_repeat(&worker, it, state))
            {
                return self.plan_batch(state);
            }
            return Some((first, worker, limits));
        }
        let can_run = |queued: &QueuedRequest| match state.pinned_worker(queued) {
            Some(worker) => worker.has_free_place(),
            // A request for the open workers must not hold up the sessions of the others.
            None if !state.leaving.is_empty() && !state.open_workers().any(|it| it.has_free_place()) => false,
            None => queued.request.session().is_none(),
        };
        let (first, queued) = state.queue.next(self.limits.max_requests, can_run)?;
        let pinned = state.pinned_worker(queued).cloned();
        let affinity = queued.request.affinity;
        let repeat = if pinned.is_none() { queued.repeat() } else { None };
        let is_part = queued.part.is_some();
        let runs_alone = queued.runs_alone;
        if (is_part && self.holds_parts(state)) || (!runs_alone && self.awaits_rest(state)) {
            return None;
        }
        let worker = match (pinned, affinity) {
            (Some(worker), _) => worker,
            (None, Some(key)) if self.has_prefix_affinity() => state.pick_worker_by_prefix(key)?,
            (None, Some(key)) => affinity::pick(key, state.affinity_candidates()?)?.clone(),
            (None, None) => state.pick_worker(|_| true)?,
        };
        if repeat.is_some_and(|it| self.divert_repeat(&worker, it, state)) {
            return self.plan_batch(state);
        }
        Some((first, worker, limits))
    }

    fn has_prefix_affinity(&self) -> bool {
        self.spec
            .stage(self.stage.stage)
            .is_some_and(StageSpec::has_prefix_affinity)
    }

    /// Removes the requests that no worker could finish, if this one has been late. Returns whether there were any.
    fn skip_late(&self, worker: &Worker, state: &mut PoolState, now: Instant) -> bool {
        let Some(min_time) = worker.min_time(now) else {
            return false;
        };
        let min_time = state
            .open_workers()
            .map(|it| it.quickest_batch())
            .fold(min_time, Ord::min);
        let skipped = state.queue.extract(|QueuedRequest { request, .. }| {
            cutoff::is_too_late(
                request.deadline - now,
                self.spec.declared_timeout(request.route),
                min_time,
            )
        });
        let count = skipped.len();
        self.metrics.queue_requests.sub(count as i64);
        for queued in skipped {
            self.record_expired();
            // Its credit must not return while the lock is held. The task is too short to need an owner.
            tokio::spawn(async move {
                drop(queued.owner);
                queued.request.fail_at_deadline().await
            });
        }
        count > 0
    }

    /// Sends requests to a worker, except for expired ones. If this fails, they return to their owners. Returns false
    /// if further batches would fail, too, for example because shared memory is full.
    fn send_batch(&self, place: BatchPlace, mut requests: Vec<QueuedRequest>) -> bool {
        let now = Instant::now();
        for expired in requests.extract_if(.., |queued| !queued.request.is_live(now)) {
            self.record_expired();
            expired.request.fail(ErrorCode::DeadlineExceeded);
        }
        if requests.is_empty() {
            return true;
        }
        for queued in &mut requests {
            queued.add_queue_span(self.stage.stage, now);
        }
        let worker = place.worker.clone();
        let mut is_too_large = false;
        let result = match worker.prepare(&requests, self) {
            Ok(prepared) => worker.submit(place, prepared, requests),
            Err(error) => {
                tracing::debug!(stage = %self.stage, %error, "cannot copy a batch into shared memory");
                // If a batch needs more than a quarter of the memory, there may still be enough for others.
                is_too_large = matches!(error, SubmitError::ArenaFull(full) if full.requested_bytes > full.max_bytes / 4);
                drop(place);
                Err(requests)
            }
        };
        let Err(unsent) = result else { return true };
        return_to_owners(unsent, FailureCause::Rejected);
        if !is_too_large {
            // Tries again soon, because other stages may have freed memory by then.
            worker.check_soon();
        }
        is_too_large
    }

    /// Fails requests that have expired or were cancelled while they waited.
    pub(crate) fn remove_expired(&self, now: Instant) {
        let expired = {
            let mut state = self.state.lock();
            let (kept, mut expired): (Vec<_>, _) = state
                .suspects
                .drain(..)
                .partition(|queued| queued.request.is_live(now));
            state.suspects = kept.into();
            expired.extend(state.queue.remove_expired(now));
            expired
        };
        self.metrics.queue_requests.sub(expired.len() as i64);
        for queued in expired {
            self.record_expired();
            queued.request.fail(ErrorCode::DeadlineExceeded);
        }
    }
}

impl PoolState {
    pub(super) fn unused_workers(&self) -> usize {
        self.open_workers().filter(|worker| worker.is_unused()).count()
    }

    /// Picks the suitable worker with the best access and the fewest batches. If there are several, it is the one that got its
    /// last batch the longest time ago.
    ///
    /// Nothing is sent to a worker that runs a slow batch, because another worker may be free earlier.
    pub(super) fn pick_worker(&mut self, is_suitable: impl Fn(&Worker) -> bool) -> Option<Arc<Worker>> {
        let now = LazyCell::new(now_micros);
        let available = self
            .ready
            .iter()
            .enumerate()
            .filter(|(_, worker)| worker.has_free_place() && is_suitable(worker))
            .filter(|(_, worker)| self.is_open(worker))
            .filter(|(_, worker)| worker.used_places() == 0 || !worker.is_slow(*now));
        let (index, _) = available
            .min_by_key(|(_, worker)| (worker.access(), worker.used_places(), worker.batches_aside()))?;
        let worker = self.ready.remove(index);
        self.ready.push(worker.clone());
        Some(worker)
    }

    /// Returns the worker for which a request waits, if it is ready.
    fn pinned_worker(&self, queued: &QueuedRequest) -> Option<&Arc<Worker>> {
        if let Some(owner) = queued.request.session() {
            return self.worker_of_session(owner);
        }
        let replica = queued.request.pin()?.replica;
        self.open_workers().find(|worker| worker.replica == replica)
    }

    fn pick_worker_by_prefix(&mut self, key: AffinityKey) -> Option<Arc<Worker>> {
        // The candidates borrow the whole state.
        let mut balance = std::mem::take(&mut self.key_balance);
        let picked = self
            .affinity_candidates()
            .and_then(|candidates| balance.pick(key, candidates, Instant::now()).cloned());
        self.key_balance = balance;
        picked
    }

    /// Returns `None` if no worker has a free place.
    fn affinity_candidates(
        &self,
    ) -> Option<impl Iterator<Item = (&Arc<Worker>, Candidate<impl AsRef<[u8]>>)> + Clone> {
        let best = self
            .open_workers()
            .filter(|it| it.has_free_place())
            .map(|it| it.access())
            .min()?;
        let candidates = self
            .open_workers()
            .filter(move |it| it.access() == best)
            .map(|worker| {
                let candidate = Candidate {
                    name: worker.replica.0.to_le_bytes(),
                    requests: worker.used_places() as usize,
                    capacity: worker.depth() as usize,
                };
                (worker, candidate)
            });
        Some(candidates)
    }
}
