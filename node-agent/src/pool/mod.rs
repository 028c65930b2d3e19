//! Hot path. The workers of one stage on this node, and the requests that wait for them.
//!
//! All requests wait in one queue, whichever upstream sent them. When a worker has capacity, it gets the oldest requests as
//! one batch. Small batches of several upstreams therefore merge while all workers are busy.

mod backpressure;
pub(crate) mod credit_windows;
mod deliver;
pub(crate) mod worker;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::affinity::{self, Candidate};
use mosec_dispatch::batch::{self, Limits};
use mosec_dispatch::retry::{self, Blame, FailureCause, RetryDecision, RetryPolicy, WorkerEnd};
use mosec_dispatch::{AffinityKey, DispatchedBatch, Payload, Registry, Target, Window};
use mosec_shm_ring::{SubmitError, now_micros};
use mosec_telemetry::GaugeGuard;
use mosec_types::spec::Delivery;
use mosec_types::{ErrorCode, PipelineSpec, ReplicaId, StageIndex, StageKey};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::metrics::PoolMetrics;
use crate::pool::backpressure::awaited_stages;
use crate::pool::credit_windows::Windows;
use crate::pool::worker::Worker;
use crate::pool::worker::batch::{BatchPlace, QueuedRequest};

/// Maximum length of the queue, in full batches. If a stage has many upstreams, each has two credits, so this is enough
/// for full batches from 512 upstreams. Usually the queue is much shorter.
pub(crate) const MAX_QUEUED_BATCHES: usize = 1024;

/// The workers of one stage on this node.
pub(crate) struct Pool {
    pub(crate) stage: StageKey,
    pub(crate) spec: Arc<PipelineSpec>,
    /// Dispatchers of this process, including those of later stages.
    pub(crate) registry: Registry,
    /// Next stages for which this stage waits if their queue is full.
    pub(crate) awaited_stages: BTreeSet<StageIndex>,
    pub(crate) metrics: PoolMetrics,
    limits: Limits,
    retry_policy: RetryPolicy,
    windows: Windows,
    /// Duration of the longest warm-up batch of the latest process. The first successful batch ends the warm-up. `None` if it
    /// is not known.
    pub(crate) warm_up: Mutex<Option<Duration>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Workers that accept batches, in the order in which they got their last ones.
    ready: Vec<Arc<Worker>>,
    /// Requests for which no worker had capacity, oldest first.
    queue: VecDeque<QueuedRequest>,
    /// Requests that may have caused a worker to fail, oldest first. Each runs in a batch of its own, before the requests in
    /// `queue`.
    suspects: VecDeque<QueuedRequest>,
    running_suspects: usize,
    /// Set while a worker with connections runs suspects.
    isolated: Option<IsolatedWorker>,
    /// Replicas that have a supervisor, and whether each is expected to be ready soon. Those whose last start failed may
    /// never become ready.
    replicas: BTreeMap<ReplicaId, bool>,
    /// Whether a [`ReplacementPermit`] exists.
    is_replacing: bool,
    /// When the latest batch arrived from an upstream.
    last_arrival: Option<Instant>,
}

/// A worker with connections that gets no other requests than suspects, because another crash would end all of them.
struct IsolatedWorker {
    worker: Arc<Worker>,
    /// Whether further suspects may join those that it has.
    is_shared: bool,
}

impl State {
    /// Returns the number of replicas that are ready or will be soon.
    fn expected_replicas(&self) -> usize {
        self.replicas.values().filter(|&&is_expected| is_expected).count()
    }

    /// Picks the worker with the fewest batches. If there are several, it is the one that got its last batch the longest
    /// time ago.
    ///
    /// Nothing is sent to a worker that runs a slow batch, because another worker may be free earlier.
    fn pick_worker(&mut self) -> Option<Arc<Worker>> {
        let now = LazyCell::new(now_micros);
        let isolated = self.isolated.as_ref().map(|isolated| &isolated.worker);
        let available = self
            .ready
            .iter()
            .enumerate()
            .filter(|(_, worker)| worker.has_free_place())
            .filter(|(_, worker)| isolated.is_none_or(|isolated| !Arc::ptr_eq(isolated, worker)))
            .filter(|(_, worker)| worker.used_places() == 0 || !worker.is_slow(*now));
        let (index, _) = available.min_by_key(|(_, worker)| worker.used_places())?;
        let worker = self.ready.remove(index);
        self.ready.push(worker.clone());
        Some(worker)
    }

    fn pick_worker_by_affinity(&self, key: AffinityKey) -> Option<Arc<Worker>> {
        let candidates = self.ready.iter().map(|worker| {
            let candidate = Candidate {
                name: worker.replica.0.to_le_bytes(),
                requests: worker.used_places() as usize,
                capacity: worker.depth() as usize,
            };
            (worker, candidate)
        });
        affinity::pick(key, candidates).cloned()
    }

    /// Picks the worker for the oldest suspect. Returns `None` if there is no suspect, or if it has to wait.
    ///
    /// A worker with connections must be idle, so it is usually the one that was restarted. It runs suspects together,
    /// because each may take minutes. Only the last attempt of a suspect runs alone.
    fn pick_worker_for_suspect(&mut self, policy: &RetryPolicy) -> Option<Arc<Worker>> {
        let is_shared = !policy.is_last_attempt(&self.suspects.front()?.request);
        if let Some(isolated) = &self.isolated {
            let worker = self
                .ready
                .iter()
                .find(|worker| Arc::ptr_eq(worker, &isolated.worker))?;
            return (is_shared && isolated.is_shared && worker.has_free_place()).then(|| worker.clone());
        }
        if !retry::may_run_suspect(self.ready.len(), self.expected_replicas(), self.running_suspects) {
            return None;
        }
        let worker = self.pick_worker()?;
        if worker.has_connections() {
            if worker.used_places() > 0 {
                return None;
            }
            self.isolated = Some(IsolatedWorker {
                worker: worker.clone(),
                is_shared,
            });
        }
        Some(worker)
    }

    /// Removes the oldest requests that fit into one batch.
    fn take_batch(&mut self, limits: Limits) -> Vec<QueuedRequest> {
        let oldest_runs_alone = self.queue.front().is_some_and(|oldest| oldest.runs_alone);
        let can_join = |queued: &&QueuedRequest| !oldest_runs_alone && !queued.runs_alone;
        let others = self.queue.iter().skip(1).take_while(can_join);
        let candidates = self.queue.front().into_iter().chain(others);
        let count = batch::fitting(candidates.map(|queued| queued.request.size()), limits);
        self.queue.drain(..count).collect()
    }
}

/// Counts a replica of the stage on this node, from its first start until it is removed.
pub(crate) struct ReplicaGuard {
    pool: Arc<Pool>,
    replica: ReplicaId,
    _counted: GaugeGuard,
}

impl ReplicaGuard {
    /// Records that the replica could not start. No request waits for it until it is ready.
    pub(crate) fn record_failed_start(&self) {
        self.pool.state.lock().replicas.insert(self.replica, false);
        self.pool.update_suspects();
    }
}

impl Drop for ReplicaGuard {
    fn drop(&mut self) {
        self.pool.state.lock().replicas.remove(&self.replica);
        self.pool.update_suspects();
    }
}

/// Permission to replace a worker that has reached a limit or is broken. It lasts until the successor is ready.
///
/// If the stage has no other worker on this node, the stage still counts as ready during this time, but grants no credits.
/// Upstreams therefore send requests to other nodes or keep them in their queues, and do not reject them.
pub(crate) struct ReplacementPermit {
    pool: Arc<Pool>,
    /// Maximum time for the start of the successor. The permission ends after it.
    pub(crate) max_start: Duration,
}

impl Drop for ReplacementPermit {
    fn drop(&mut self) {
        self.pool.state.lock().is_replacing = false;
        self.pool.publish_window();
    }
}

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
    pub(crate) fn new(
        stage: StageKey,
        spec: Arc<PipelineSpec>,
        limits: Limits,
        retry_policy: RetryPolicy,
        registry: Registry,
        metrics: PoolMetrics,
        windows: Windows,
    ) -> Self {
        Self {
            stage,
            awaited_stages: awaited_stages(&spec, stage.stage),
            spec,
            registry,
            metrics,
            limits,
            retry_policy,
            windows,
            warm_up: Mutex::default(),
            state: Mutex::default(),
        }
    }

    /// Adds a worker that is ready.
    pub(crate) fn add_worker(self: &Arc<Self>, worker: Arc<Worker>) {
        {
            let mut state = self.state.lock();
            // Workers should report only once that they are ready, but their messages are not trusted.
            if state.ready.iter().any(|other| Arc::ptr_eq(other, &worker)) {
                return;
            }
            if let Some(is_expected) = state.replicas.get_mut(&worker.replica) {
                *is_expected = true;
            }
            state.ready.push(worker);
        }
        self.publish_window();
        self.send_queue();
    }

    /// Removes a worker, so that it gets no further batches. It finishes those that it has.
    pub(crate) fn remove_worker(&self, worker: &Arc<Worker>) {
        self.state
            .lock()
            .ready
            .retain(|other| !Arc::ptr_eq(other, worker));
        self.publish_window();
        // Without a ready worker, requests do not wait on this node.
        self.return_queue_if(|state| state.ready.is_empty());
    }

    /// Removes a worker that has exceeded its timeout or is stopping, and returns the credits of its batches.
    ///
    /// Without this worker, upstreams have fewer credits. If its batches kept theirs, none might be left for the other
    /// workers.
    pub(crate) fn pause_worker(&self, worker: &Arc<Worker>) {
        self.remove_worker(worker);
        worker.return_credits();
    }

    /// Counts a replica until the guard is dropped.
    pub(crate) fn register_replica(self: &Arc<Self>, replica: ReplicaId) -> ReplicaGuard {
        self.state.lock().replicas.insert(replica, true);
        ReplicaGuard {
            pool: self.clone(),
            replica,
            _counted: self.metrics.count_replica(),
        }
    }

    /// Permits the replacement of one worker at a time. If the node has several replicas, another one must be ready.
    pub(crate) fn permit_replacement(self: &Arc<Self>, max_start: Duration) -> Option<ReplacementPermit> {
        let mut state = self.state.lock();
        let is_permitted = !state.is_replacing && (state.ready.len() > 1 || state.replicas.len() == 1);
        state.is_replacing |= is_permitted;
        is_permitted.then(|| ReplacementPermit {
            pool: self.clone(),
            max_start,
        })
    }

    /// Returns whether the stage may receive batches from more than one process.
    pub(crate) fn has_several_upstreams(&self) -> bool {
        self.windows.upstream_count(self.stage) > 1
    }

    /// Returns whether the replicas are engines instead of Python workers.
    pub(crate) fn has_engines(&self) -> bool {
        let stage = self.spec.stage(self.stage.stage);
        stage.is_some_and(|stage| stage.engine.is_some())
    }

    /// Returns whether requests may run again after a failure.
    pub(crate) fn may_retry(&self) -> bool {
        self.retry_policy.delivery == Delivery::Retry
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.state.lock().ready.is_empty()
    }

    /// Returns the time since the latest batch arrived, or [`Duration::MAX`] if there was none. `None` if the stage is busy.
    pub(crate) fn idle_for(&self) -> Option<Duration> {
        let state = self.state.lock();
        let now = Instant::now();
        let is_busy = !state.queue.is_empty() || state.ready.iter().any(|worker| worker.is_busy(now));
        let idle_for = state
            .last_arrival
            .map_or(Duration::MAX, |at| now.saturating_duration_since(at));
        (!is_busy).then_some(idle_for)
    }

    /// Reports the current window of the stage to all upstreams.
    pub(crate) fn publish_window(&self) {
        // The lock is held until the end, so that the latest state is reported last.
        let state = self.state.lock();
        let ready = u32::try_from(state.ready.len()).unwrap_or(u32::MAX);
        // A worker with connections starts each request at once, as an idle replica would.
        let replicas = |worker: &Arc<Worker>| {
            if worker.has_connections() {
                worker.depth()
            } else {
                1
            }
        };
        let replicas: u32 = state.ready.iter().map(replicas).sum();
        let window = Window {
            replicas: replicas.max(state.is_replacing.into()),
            limit: state.ready.iter().map(|worker| worker.depth()).sum(),
        };
        self.metrics.ready.set(ready.into());
        self.metrics.credits.set(window.limit.into());
        self.windows.set(self.stage, &self.spec, window);
    }

    /// Queues the requests of an upstream. If a worker has capacity, they are sent to it immediately and as one batch.
    fn enqueue(self: &Arc<Self>, batch: DispatchedBatch) {
        let DispatchedBatch {
            requests,
            owner,
            collected,
            ..
        } = batch;
        let next = {
            let mut state = self.state.lock();
            state.last_arrival = Some(Instant::now());
            let max_queued = self.limits.max_requests.saturating_mul(MAX_QUEUED_BATCHES);
            if state.ready.is_empty() || state.queue.len() + requests.len() > max_queued {
                drop(state);
                return owner.return_requests(requests, FailureCause::Rejected);
            }
            self.metrics.queue_requests.add(requests.len() as i64);
            // If a worker failed while it had a request, upstreams send the request again in a batch of its own.
            let runs_alone = matches!(&requests[..], [request] if request.losses > 0);
            let requests = requests.into_iter().map(|request| QueuedRequest {
                request,
                owner: owner.clone(),
                runs_alone,
                collected,
            });
            state.queue.extend(requests);
            self.next_batch(&mut state)
        };
        self.send_batches(next);
    }

    /// Sends waiting requests to workers that have capacity.
    pub(crate) fn send_queue(self: &Arc<Self>) {
        let next = self.next_batch(&mut self.state.lock());
        self.send_batches(next);
    }

    /// Sends `next` and the batches after it, until no worker has capacity, no request waits, or sending fails.
    fn send_batches(self: &Arc<Self>, mut next: Option<(BatchPlace, Vec<QueuedRequest>)>) {
        while let Some((place, requests)) = next
            && self.send_batch(place, requests)
        {
            next = self.next_batch(&mut self.state.lock());
        }
    }

    /// Removes the next batch from the queue, and reserves a place for it. `None` if no worker has capacity or no request
    /// waits.
    fn next_batch(self: &Arc<Self>, state: &mut State) -> Option<(BatchPlace, Vec<QueuedRequest>)> {
        let (worker, is_suspect) = match state.pick_worker_for_suspect(&self.retry_policy) {
            Some(worker) => (worker, true),
            None => match state.queue.front()?.request.affinity {
                Some(key) => (state.pick_worker_by_affinity(key)?, false),
                None => (state.pick_worker()?, false),
            },
        };
        let place = BatchPlace::reserve(worker, self.clone(), is_suspect);
        let requests = if is_suspect {
            state.running_suspects += 1;
            state.suspects.drain(..1).collect()
        } else {
            state.take_batch(self.limits)
        };
        self.metrics.queue_requests.sub(requests.len() as i64);
        Some((place, requests))
    }

    /// Sends requests to a worker, except for expired ones. If this fails, they return to their owners. Returns false
    /// if further batches would fail, too, for example because shared memory is full.
    fn send_batch(&self, place: BatchPlace, mut requests: Vec<QueuedRequest>) -> bool {
        let now = Instant::now();
        for expired in requests.extract_if(.., |queued| !queued.request.is_live(now)) {
            expired.request.fail(ErrorCode::DeadlineExceeded);
        }
        if requests.is_empty() {
            return true;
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

    /// Allows another suspect to run.
    pub(crate) fn finish_suspect(&self) {
        let mut state = self.state.lock();
        state.running_suspects -= 1;
        if state.running_suspects == 0 {
            state.isolated = None;
        }
    }

    /// Treats a suspect whose response has started like any other request, so that a long stream does not keep a worker
    /// isolated. Does nothing while other suspects wait for the worker to become idle.
    pub(crate) fn clear_suspect(self: &Arc<Self>, place: &BatchPlace) {
        let can_clear = place.is_suspect() && self.state.lock().suspects.is_empty();
        if can_clear && place.end_suspect() {
            self.send_queue();
        }
    }

    /// Retries the requests of a worker that has ended. `end` is `None` if the process may still run.
    fn retry_batches(self: &Arc<Self>, worker: &Arc<Worker>, end: Option<WorkerEnd>) {
        self.remove_worker(worker);
        // A worker runs its batches one after the other. If the process has ended, only the oldest batch can have started.
        let may_still_run = end.is_none();
        let end = end.unwrap_or(WorkerEnd::Killed);
        let mut batches = worker.take_batches();
        let mut retries = Vec::new();
        for (index, batch) in batches.iter_mut().enumerate() {
            let (is_alone, is_suspect) = (batch.requests.len() == 1, batch.place.is_suspect());
            let requests = batch.take_requests();
            if requests.is_empty() {
                continue;
            }
            let may_have_started = index == 0 || may_still_run;
            let (cause, blame) = if self.has_engines() {
                // An engine needs minutes to restart, so no request waits for it.
                (FailureCause::Worker, Blame::Nobody)
            } else if worker.has_connections() {
                // All requests of the worker run at the same time.
                (
                    FailureCause::Worker,
                    retry::blame(end, worker.depth() == 1, is_suspect),
                )
            } else if may_have_started {
                (FailureCause::Worker, retry::blame(end, is_alone, is_suspect))
            } else if is_suspect {
                (FailureCause::Rejected, Blame::Suspects)
            } else {
                (FailureCause::Rejected, Blame::Nobody)
            };
            match blame {
                Blame::Nobody if self.has_ready() => retries.extend(self.select_retries(requests, cause)),
                Blame::Nobody => return_to_owners(requests, cause),
                Blame::Suspects => self.add_suspects(requests, cause),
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
        if !worker.is_stuck(now_micros) {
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

    /// Returns the requests in the queue to their owners if `condition` is true.
    fn return_queue_if(&self, condition: impl FnOnce(&State) -> bool) {
        let returned = {
            let mut state = self.state.lock();
            if !condition(&state) {
                return;
            }
            std::mem::take(&mut state.queue)
        };
        self.metrics.queue_requests.sub(returned.len() as i64);
        return_to_owners(returned, FailureCause::Rejected);
    }

    /// Fails the requests that must not run again, and returns the others.
    fn select_retries(&self, requests: Vec<QueuedRequest>, cause: FailureCause) -> Vec<QueuedRequest> {
        let now = Instant::now();
        let mut retries = Vec::with_capacity(requests.len());
        for mut queued in requests {
            match retry::decide(&mut queued.request, cause, &self.retry_policy, now) {
                RetryDecision::Fail(code) => queued.request.fail(code),
                decision => {
                    queued.runs_alone |= decision == RetryDecision::RetryAlone;
                    queued.collected = None;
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
            state.queue.push_front(queued);
        }
    }

    /// Keeps requests that may have caused a worker to fail. Each of them waits until it can run alone.
    ///
    /// They stay on this node even if it has no ready worker, because workers of other nodes could fail, too. Their credits
    /// return to the owners, which can send other requests in the meantime.
    fn add_suspects(&self, requests: Vec<QueuedRequest>, cause: FailureCause) {
        let suspects = self.select_retries(requests, cause);
        for suspect in &suspects {
            suspect.owner.return_credit();
        }
        self.metrics.queue_requests.add(suspects.len() as i64);
        self.state.lock().suspects.extend(suspects);
    }

    /// Runs the next suspects, or returns all suspects to their owners if no replica on this node is expected to be ready.
    fn update_suspects(self: &Arc<Self>) {
        let stranded = {
            let mut state = self.state.lock();
            if state.expected_replicas() == 0 {
                std::mem::take(&mut state.suspects)
            } else {
                VecDeque::new()
            }
        };
        self.metrics.queue_requests.sub(stranded.len() as i64);
        return_to_owners(stranded, FailureCause::Rejected);
        self.send_queue();
    }

    /// Fails requests that have expired or were cancelled while they waited.
    pub(crate) fn remove_expired(&self, now: Instant) {
        let expired = {
            let mut state = self.state.lock();
            let mut expired = take_expired(&mut state.queue, now);
            expired.append(&mut take_expired(&mut state.suspects, now));
            expired
        };
        self.metrics.queue_requests.sub(expired.len() as i64);
        for queued in expired {
            queued.request.fail(ErrorCode::DeadlineExceeded);
        }
    }
}

fn take_expired(queue: &mut VecDeque<QueuedRequest>, now: Instant) -> VecDeque<QueuedRequest> {
    let all = std::mem::take(queue).into_iter();
    let (waiting, expired) = all.partition(|queued| queued.request.is_live(now));
    *queue = waiting;
    expired
}

/// Returns requests to their owners. Requests that were sent together stay together, except for those that run alone.
fn return_to_owners(requests: impl IntoIterator<Item = QueuedRequest>, cause: FailureCause) {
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

/// The workers of a stage as a target of dispatchers and links.
pub(crate) struct PoolTarget(pub(crate) Arc<Pool>);

impl Target for PoolTarget {
    fn send(&self, batch: DispatchedBatch) {
        self.0.enqueue(batch);
    }

    fn is_local(&self) -> bool {
        true
    }
}
