//! Hot path. A worker process from the agent's view: its ring, and the batches that it has.

pub(crate) mod batch;
pub(crate) mod engine;
pub(crate) mod engine_activity;
pub(crate) mod hang;
pub(crate) mod ring_reader;

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use mosec_dispatch::credit::{self, BatchTime};
use mosec_dispatch::retry::FailureCause;
use mosec_dispatch::{BatchOwner, Payload, Request};
use mosec_shm_ring::{
    AgentChannel, BatchResponse, ItemPayload, PreparedBatch, RequestItem, ResponseItem, SubmitError,
    now_micros,
};
use mosec_types::{ErrorCode, ReplicaId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::metrics::WorkerMetrics;
use crate::pool::Pool;
use crate::pool::worker::batch::{BatchPlace, QueuedRequest, WorkerBatch};
use crate::pool::worker::engine::{ClosedBy, Engine, Input};
use crate::pool::worker::hang::RunningBatch;

/// Minimum size of the memory that a worker receives with a batch for its responses.
const MIN_RESPONSE_BYTES: usize = 4096;
/// Maximum size of this memory. Workers request memory for larger responses when they need it. If each worker kept more,
/// none would be left for others.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Maximum size of several events of a stream that are sent together. A larger event is sent alone, so that the limits for
/// unread events apply to each one.
const MAX_EVENT_GROUP_BYTES: usize = 32 << 10;

/// Interval of the checks for cancelled requests that a worker has. This is short enough to save most of a long `forward`,
/// and 20 checks per second cost little.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Minimum time for which a batch runs before its worker counts as stuck. Moving requests earlier would save little time.
const MIN_STUCK_TIME: Duration = Duration::from_secs(1);

/// Time for which a request stays with a Python worker that has closed its connection without a response. The process is
/// probably ending, and the way in which it ends decides where the request runs again.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The same time for an engine, which may also close connections for other reasons. If it has ended, it accepts no
/// connections after this time.
const ENGINE_EXIT_TIMEOUT: Duration = Duration::from_millis(50);

/// Maximum number of request ids in the message about an ended worker. They take a quarter of the longest log line.
const MAX_LOGGED_IDS: usize = 240;

/// A worker process and its ring.
pub(crate) struct Worker {
    pub(crate) replica: ReplicaId,
    pub(crate) channel: AgentChannel,
    /// The engine that the process has started. It gets connections instead of batches in the ring.
    engine: OnceLock<Engine>,
    pub(crate) metrics: WorkerMetrics,
    /// Cancelled when the ring cannot be read any longer.
    pub(crate) ring_failed: CancellationToken,
    /// Cancelled when the process has refused a connection. The worker is no longer in its pool then.
    pub(crate) refused: CancellationToken,
    /// Cancelled, while `state` is locked, when the process has ended. The worker accepts no further batches then.
    ended: CancellationToken,
    /// Number of places in the ring that are in use or reserved, see [`BatchPlace`].
    pub(crate) used_places: AtomicU32,
    /// Maximum number of batches in the ring. Zero while the worker is stuck.
    depth: AtomicU32,
    /// When the running batch becomes slow, as a value of [`now_micros`]. [`u64::MAX`] without a batch.
    slow_at: AtomicU64,
    state: Mutex<State>,
    /// Notified when [`Worker::watch_batches`] waits, but has something to check.
    needs_check: Notify,
}

struct State {
    next_number: u64,
    /// The batches in the ring, oldest first. The worker runs them one after the other.
    batches: VecDeque<WorkerBatch>,
    /// `None` without a batch.
    running: Option<RunningBatch>,
    /// Whether [`Worker::watch_batches`] checks the batches regularly.
    is_watched: bool,
    batch_time: BatchTime,
    /// Duration of the longest batch so far. `None` after the first successful one.
    warm_up: Option<Duration>,
    /// Number of requests that the worker has responded to.
    response_count: u64,
    /// Size of the memory for the responses to the next batch.
    response_bytes: usize,
}

impl State {
    fn is_stuck(&self, now_micros: u64) -> bool {
        let stuck_after = credit::slow_after(self.batch_time.mean()).max(MIN_STUCK_TIME);
        let running = self.running;
        running.is_some_and(|running| running.runs_for(now_micros) > stuck_after)
    }
}

impl Worker {
    pub(crate) fn new(replica: ReplicaId, channel: AgentChannel, metrics: WorkerMetrics) -> Self {
        Self {
            replica,
            channel,
            engine: OnceLock::new(),
            metrics,
            ring_failed: CancellationToken::new(),
            refused: CancellationToken::new(),
            ended: CancellationToken::new(),
            used_places: AtomicU32::new(0),
            depth: AtomicU32::new(credit::depth(None, 0)),
            slow_at: AtomicU64::new(u64::MAX),
            state: Mutex::new(State {
                next_number: 0,
                batches: VecDeque::new(),
                running: None,
                is_watched: false,
                batch_time: BatchTime::default(),
                warm_up: Some(Duration::ZERO),
                response_count: 0,
                response_bytes: MIN_RESPONSE_BYTES,
            }),
            needs_check: Notify::new(),
        }
    }

    /// Sends all requests to an engine. Must be called before the worker is added to its pool.
    pub(crate) fn use_engine(&self, engine: Engine) {
        self.depth.store(engine.max_concurrency, Ordering::Relaxed);
        // A process reports its engine only once. If it does it again, the first address stays in use.
        let _ = self.engine.set(engine);
    }

    /// Returns whether requests get connections to the process instead of places in its ring.
    pub(crate) fn has_connections(&self) -> bool {
        self.engine.get().is_some()
    }

    /// Returns the number of places in the ring that are in use or reserved.
    pub(crate) fn used_places(&self) -> u32 {
        self.used_places.load(Ordering::Relaxed)
    }

    pub(crate) fn has_free_place(&self) -> bool {
        self.used_places() < self.depth()
    }

    /// Returns the maximum number of batches in the ring.
    pub(crate) fn depth(&self) -> u32 {
        self.depth.load(Ordering::Relaxed)
    }

    /// Returns whether the running batch takes so long that no other batch should wait behind it.
    pub(crate) fn is_slow(&self, now_micros: u64) -> bool {
        now_micros > self.slow_at.load(Ordering::Relaxed)
    }

    /// Returns whether the running batch takes so much longer than usual that no request should wait for the worker.
    pub(crate) fn is_stuck(&self, now_micros: u64) -> bool {
        self.state.lock().is_stuck(now_micros)
    }

    /// If the worker is stuck, closes it for further batches until the running one is finished. Returns false if it is not
    /// stuck, or was already closed.
    pub(crate) fn close_if_stuck(&self, now_micros: u64) -> bool {
        // While the lock is held, the batch cannot finish. Otherwise, the worker could stay closed.
        let state = self.state.lock();
        state.is_stuck(now_micros) && self.depth.swap(0, Ordering::Relaxed) > 0
    }

    /// Returns the number of requests that the worker has responded to.
    pub(crate) fn response_count(&self) -> u64 {
        self.state.lock().response_count
    }

    pub(crate) fn running_batch(&self) -> Option<RunningBatch> {
        self.state.lock().running
    }

    /// Returns whether the worker has a batch whose responses are still needed, or is about to get one.
    pub(crate) fn is_busy(&self, now: Instant) -> bool {
        if self.used_places() == 0 {
            return false;
        }
        let state = self.state.lock();
        let mut waiting = state.batches.iter().flat_map(|batch| &batch.requests).flatten();
        // If there is no batch, the used place is reserved for the next one, or the next stage has not accepted all results.
        state.batches.is_empty() || waiting.any(|queued| queued.request.is_live(now))
    }

    /// Copies payloads into shared memory, except for those that are already there. This may take long, so no lock is held.
    /// Returns `None` if the worker has connections.
    pub(crate) fn prepare(
        &self,
        requests: &[QueuedRequest],
        pool: &Pool,
    ) -> Result<Option<PreparedBatch>, SubmitError> {
        if self.has_connections() {
            return Ok(None);
        }
        let response_bytes = self.state.lock().response_bytes;
        let (now, now_micros) = (Instant::now(), now_micros());
        let items: Vec<_> = requests
            .iter()
            .map(|QueuedRequest { request, .. }| RequestItem {
                flags: pool.item_flags(request.route),
                deadline_micros: deadline_micros(request.deadline, now, now_micros),
                request_id: request.id.0,
                headers: &request.headers,
                payload: match &request.payload {
                    Payload::Bytes(bytes) => ItemPayload::Bytes(bytes),
                    Payload::Slice(slice) => ItemPayload::Slice(slice),
                },
            })
            .collect();
        self.channel.prepare(&items, response_bytes).map(Some)
    }

    /// Adds a prepared batch to the ring, or connects its requests with the engine. If this fails, the requests are returned,
    /// and `place` is free again.
    pub(crate) fn submit(
        self: &Arc<Self>,
        mut place: BatchPlace,
        prepared: Option<PreparedBatch>,
        requests: Vec<QueuedRequest>,
    ) -> Result<(), Vec<QueuedRequest>> {
        let stage = place.pool.stage.stage;
        let connections = self.engine.get().map(|engine| (engine, place.pool.clone()));
        let (count, collected) = (
            requests.len(),
            requests.first().and_then(|oldest| oldest.collected),
        );
        {
            let mut state = self.state.lock();
            // The process may have ended while payloads were copied. Its other requests have already been retried.
            if self.ended.is_cancelled() {
                return Err(requests);
            }
            // The ring and the list change under one lock. Responses therefore find their batch, and the list has the order
            // of the ring.
            let number = state.next_number;
            if let Some(prepared) = prepared
                && let Err(error) = self.channel.submit(number, prepared)
            {
                tracing::debug!(replica = %self.replica, %error, "cannot add a batch to the ring of a worker");
                return Err(requests);
            }
            state.next_number += 1;
            place.owners = owners(&requests);
            let sent = Instant::now();
            let requests = requests.into_iter().map(|mut queued| {
                queued.add_agent_span(stage, sent);
                Some(queued)
            });
            let batch = WorkerBatch {
                number,
                requests: requests.collect(),
                _in_flight: place.pool.metrics.count_batch(),
                place: Arc::new(place),
                sent,
            };
            state.batches.push_back(batch);
            if let Some((engine, pool)) = connections {
                for item in 0..count {
                    tokio::spawn(
                        self.clone()
                            .run_connection(engine.clone(), pool.clone(), number, item),
                    );
                }
            } else {
                if state.running.is_none() {
                    self.start_oldest(&mut state);
                }
                if !std::mem::replace(&mut state.is_watched, true) {
                    self.check_soon();
                }
            }
        }
        self.metrics.record_batch(count, collected);
        Ok(())
    }

    /// Connects a request with the process. When the connection has ended, responds or returns the request to its owner.
    async fn run_connection(self: Arc<Self>, engine: Engine, pool: Arc<Pool>, number: u64, item: usize) {
        let failure = match self.connect(&engine, &pool, number, item).await {
            Ok(failure) => failure,
            Err(error) => {
                // Other errors, such as too many open files, say nothing about the process.
                let is_refused = matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound);
                if is_refused && !self.refused.is_cancelled() {
                    tracing::warn!(stage = %pool.stage, replica = %self.replica, address = %engine.address, %error, "cannot connect to a replica");
                    pool.remove_worker(&self);
                    self.refused.cancel();
                } else {
                    tracing::debug!(replica = %self.replica, %error, "a connection to a replica has failed");
                }
                Some(FailureCause::Rejected)
            }
        };
        if failure == Some(FailureCause::Worker) {
            let limit = if pool.has_engines() {
                ENGINE_EXIT_TIMEOUT
            } else {
                WORKER_EXIT_TIMEOUT
            };
            let _ = tokio::time::timeout(limit, self.ended.cancelled()).await;
        }
        // If the process has ended, the pool has already taken the request back.
        let Some((QueuedRequest { request, owner, .. }, _place)) = self.take_request(number, item) else {
            return;
        };
        match failure {
            None => request.respond(ErrorCode::Ok, Payload::Bytes(Bytes::new())),
            Some(cause) => owner.return_requests(vec![request], cause),
        }
    }

    /// Gives a request its tunnel, and waits until the tunnel is closed. Returns a failure if the process closed it without a
    /// response.
    async fn connect(
        &self,
        engine: &Engine,
        pool: &Arc<Pool>,
        number: u64,
        item: usize,
    ) -> io::Result<Option<FailureCause>> {
        let input = self.with_request(number, item, |request, _| Input {
            flags: pool.item_flags(request.route),
            payload: request.payload.clone(),
        });
        let (tunnel, mut closed) = engine.connect(input.filter(|_| !pool.has_engines())).await?;
        let connected = self.with_request(number, item, |request, _| request.connect(tunnel, Instant::now()));
        let Some(first_byte) = connected else {
            return Ok(None);
        };
        tokio::select! {
            biased;
            () = first_byte.cancelled() => {}
            closed_by = &mut closed => return Ok((closed_by == Ok(ClosedBy::Replica)).then_some(FailureCause::Worker)),
        }
        if let Some(place) = self.with_request(number, item, |request, place| {
            request.release_payload();
            place.clone()
        }) {
            pool.clear_suspect(&place);
        }
        let _ = closed.await;
        Ok(None)
    }

    /// Calls `action` with a request and the place of its batch. Returns `None` if the worker no longer has the request.
    fn with_request<T>(
        &self,
        number: u64,
        item: usize,
        action: impl FnOnce(&mut Request, &Arc<BatchPlace>) -> T,
    ) -> Option<T> {
        let mut state = self.state.lock();
        let batch = state.batches.iter_mut().find(|batch| batch.number == number)?;
        let queued = batch.requests.get_mut(item)?.as_mut()?;
        Some(action(&mut queued.request, &batch.place))
    }

    /// Takes a request from an engine, and removes its batch if no request is left.
    fn take_request(&self, number: u64, item: usize) -> Option<(QueuedRequest, Arc<BatchPlace>)> {
        let (queued, place, _finished) = {
            let mut state = self.state.lock();
            let index = state.batches.iter().position(|batch| batch.number == number)?;
            let batch = &mut state.batches[index];
            let (queued, place) = (batch.requests[item].take()?, batch.place.clone());
            let is_finished = batch.requests.iter().all(Option::is_none);
            let finished = is_finished.then(|| state.batches.remove(index));
            state.response_count += 1;
            (queued, place, finished)
        };
        Some((queued, place))
    }

    /// Records that the oldest batch starts now, if there is one.
    fn start_oldest(&self, state: &mut State) {
        let since_micros = now_micros();
        state.running = (!state.batches.is_empty()).then(|| RunningBatch {
            since_micros,
            is_warming_up: state.warm_up.is_some(),
        });
        let slow_after = credit::slow_after(state.batch_time.mean());
        let slow_at = state
            .running
            .map_or(u64::MAX, |_| since_micros.saturating_add(micros(slow_after)));
        self.slow_at.store(slow_at, Ordering::Relaxed);
    }

    /// Makes [`Worker::watch_batches`] check the worker and the queue once, or for as long as the worker has batches.
    pub(crate) fn check_soon(&self) {
        self.needs_check.notify_one();
    }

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
                pool.move_waiting(self, now_micros());
            }
        }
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

    /// Handles one response from the ring.
    pub(crate) fn on_response(&self, pool: &Pool, response: BatchResponse) {
        // Events are copied before the lock is taken, because they may be large and sending a batch needs the same lock.
        let events: Vec<_> = response
            .items
            .iter()
            .filter(|item| !item.last)
            .map(|item| Payload::Bytes(item.payload.to_bytes()))
            .collect();
        let mut events = events.into_iter();
        let worker_time = Duration::from_nanos(response.worker_nanos);
        let mut results = Vec::with_capacity(response.items.len());
        let mut state = self.state.lock();
        let mut batches = state.batches.iter_mut().enumerate();
        let Some((index, batch)) = batches.find(|(_, batch)| batch.number == response.batch) else {
            tracing::warn!(replica = %self.replica, batch = response.batch, "response for an unknown batch");
            return;
        };
        let (place, round_trip) = (batch.place.clone(), batch.sent.elapsed());
        let mut items = response.items.into_iter().peekable();
        while let Some(item) = items.next() {
            let event = if item.last { None } else { events.next() };
            let Some(request) = batch.requests.get_mut(item.item as usize) else {
                tracing::warn!(replica = %self.replica, item = item.item, "response for an unknown item");
                continue;
            };
            let Some(event) = event else {
                results.extend(request.take().map(|queued| (queued, item)));
                continue;
            };
            let mut bytes = event.len();
            let mut group = vec![event];
            while items
                .next_if(|next| {
                    bytes += next.payload.len();
                    !next.last && next.item == item.item && bytes <= MAX_EVENT_GROUP_BYTES
                })
                .is_some()
            {
                group.extend(events.next());
            }
            // Events are sent while the lock is held, so that they come before the response. Their receivers never wait.
            if let Some(queued) = request
                && pool.send_events(&mut queued.request, group)
            {
                let deadline = deadline_micros(queued.request.deadline, Instant::now(), now_micros());
                self.channel.set_deadline(response.batch, item.item, deadline);
            }
        }
        state.response_count += results.len() as u64;
        let (mut finished, mut has_new_depth) = (None, false);
        if response.done {
            finished = state.batches.remove(index);
            has_new_depth = self.record_end(&mut state, pool, &results, worker_time);
        }
        drop(state);
        if has_new_depth {
            pool.publish_window();
        }
        for (queued, _) in &mut results {
            queued.add_worker_spans(pool.stage.stage, round_trip, worker_time);
        }
        pool.deliver(results, &place);
        // A worker that finishes a batch without a response to each request has a defect.
        let without_response = finished.into_iter().flat_map(|batch| batch.requests);
        for queued in without_response.flatten() {
            queued.request.fail(ErrorCode::Internal);
        }
    }

    /// Records the end of the running batch. `results`: its last results. Returns whether `depth` has changed.
    fn record_end(
        &self,
        state: &mut State,
        pool: &Pool,
        results: &[(QueuedRequest, ResponseItem)],
        worker_time: Duration,
    ) -> bool {
        let is_successful = results.iter().any(|(_, item)| is_success(item));
        pool.metrics.worker_time.observe(worker_time.as_secs_f64());
        if is_successful {
            self.metrics.record_duration(worker_time);
        }
        if let (Some(longest), Some(running)) = (state.warm_up, state.running) {
            let warm_up = longest.max(running.runs_for(now_micros()));
            state.warm_up = (!is_successful).then_some(warm_up);
            if is_successful {
                *pool.warm_up.lock() = Some(warm_up);
            }
        }
        state.response_bytes = next_response_bytes(state.response_bytes, results);
        state.batch_time.observe(worker_time);
        self.start_oldest(state);
        // A failure of this node ends prefetched requests that must not run again, so their size does not add more.
        let batch_bytes = results
            .iter()
            .map(|(queued, _)| queued.request.payload.len())
            .sum();
        let depth = credit::depth(
            state.batch_time.mean(),
            if pool.may_retry() { batch_bytes } else { 0 },
        );
        self.depth.swap(depth, Ordering::Relaxed) != depth
    }

    /// Returns the credits of all batches before they are finished.
    pub(crate) fn return_credits(&self) {
        let places: Vec<_> = {
            let state = self.state.lock();
            state.batches.iter().map(|batch| batch.place.clone()).collect()
        };
        for place in places {
            place.return_credits();
        }
    }

    /// Takes back the requests that wait behind the oldest batch, oldest first. The process skips them, and their places
    /// stay in use until then.
    pub(crate) fn take_waiting(&self) -> Vec<(Vec<QueuedRequest>, Arc<BatchPlace>)> {
        let (mut taken, mut cancelled) = (Vec::new(), Vec::new());
        for batch in self.state.lock().batches.iter_mut().skip(1) {
            cancelled.extend((0..).zip(&batch.requests).map(|(item, _)| (batch.number, item)));
            let requests = batch.take_requests();
            if !requests.is_empty() {
                taken.push((requests, batch.place.clone()));
            }
        }
        self.channel.cancel(cancelled);
        taken
    }

    /// Takes back all requests except those with these ids, oldest first. The process must have ended.
    pub(crate) fn take_except(&self, ids: &[u64]) -> Vec<(Vec<QueuedRequest>, Arc<BatchPlace>)> {
        let mut state = self.state.lock();
        let taken = state.batches.iter_mut().map(|batch| {
            let requests = batch.requests.iter_mut();
            let others =
                requests.filter_map(|slot| slot.take_if(|queued| !ids.contains(&queued.request.id.0)));
            (others.collect(), batch.place.clone())
        });
        taken.collect()
    }

    /// Returns the ids of the unfinished requests that the process may have started, separated by commas.
    pub(crate) fn started_request_ids(&self) -> Option<String> {
        let state = self.state.lock();
        // Batches in the ring run one after the other, and connections at the same time.
        let started = if self.has_connections() { usize::MAX } else { 1 };
        let batches = state.batches.iter().take(started);
        let requests = batches
            .flat_map(|batch| &batch.requests)
            .flatten()
            .take(MAX_LOGGED_IDS);
        let ids: Vec<_> = requests.map(|queued| queued.request.id.to_hex()).collect();
        (!ids.is_empty()).then(|| ids.join(","))
    }

    /// Removes all batches, oldest first, because the process has ended. The worker accepts no further ones.
    pub(crate) fn take_batches(&self) -> VecDeque<WorkerBatch> {
        let mut state = self.state.lock();
        self.ended.cancel();
        std::mem::take(&mut state.batches)
    }
}

/// Returns whether a worker has sent a result, or a response with a status below 400.
fn is_success(item: &ResponseItem) -> bool {
    item.code == ErrorCode::Ok.to_wire()
        || (item.code == ErrorCode::Response.to_wire()
            && matches!(item.payload.prefix(1).to_bytes()[..], [b'2' | b'3']))
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Converts a deadline to a value of [`now_micros`]. The other arguments are the current time on both clocks. The result is
/// never zero, because workers read that as no deadline.
fn deadline_micros(deadline: Instant, now: Instant, now_micros: u64) -> u64 {
    let left = deadline.saturating_duration_since(now);
    now_micros.saturating_add(micros(left)).max(1)
}

/// Returns the owners of a batch. Requests with the same owner usually follow each other, so only neighbors are compared.
fn owners(requests: &[QueuedRequest]) -> Vec<Arc<dyn BatchOwner>> {
    let mut owners: Vec<Arc<dyn BatchOwner>> = Vec::new();
    for QueuedRequest { owner, .. } in requests {
        if !owners.last().is_some_and(|last| Arc::ptr_eq(last, owner)) {
            owners.push(owner.clone());
        }
    }
    owners
}

/// Returns the size of the memory for the responses to the next batch. It is slightly larger than the last responses, and
/// shrinks slowly.
fn next_response_bytes(last: usize, results: &[(QueuedRequest, ResponseItem)]) -> usize {
    let bytes: usize = results.iter().map(|(_, item)| item.payload.len() + 64).sum();
    bytes
        .max(last - last / 8)
        .clamp(MIN_RESPONSE_BYTES, MAX_RESPONSE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_for_responses_follows_their_size_within_limits() {
        assert_eq!(next_response_bytes(MIN_RESPONSE_BYTES, &[]), MIN_RESPONSE_BYTES);
        assert_eq!(next_response_bytes(8 << 20, &[]), 7 << 20);
        assert_eq!(
            next_response_bytes(600 << 20, &[]),
            MAX_RESPONSE_BYTES,
            "one very large response does not use all memory"
        );
    }
}
