//! Hot path. A worker process from the agent's view: its ring, and the batches that it has.
//!
//! [`Worker::submit`] adds a batch to the ring, or gives each of its requests a [`connection`]. [`ring_reader`] reads the
//! [`responses`], and the reports about [`turns`].

mod added_header;
pub(crate) mod batch;
mod broken_group;
mod concurrency;
mod connection;
pub(crate) mod engine;
pub(crate) mod engine_activity;
mod engine_crash;
pub(crate) mod hang;
mod listen_queue;
pub(crate) mod open_sessions;
mod progress;
mod recent;
pub(crate) mod response_ends;
mod responses;
mod result_kind;
pub(crate) mod ring_reader;
pub(crate) mod turns;
mod watch;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mosec_dispatch::concurrency::Concurrency;
use mosec_dispatch::credit::{self, BatchTime};
use mosec_dispatch::cutoff::Cutoff;
use mosec_dispatch::{BatchOwner, Payload, pin};
use mosec_shm_ring::{
    AgentChannel, ITEM_ALONE, ITEM_LATE, ITEM_MOVABLE, ItemPayload, PreparedBatch, RequestItem, SubmitError,
    now_micros,
};
use mosec_types::ReplicaId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::batch::{BatchPlace, QueuedRequest, Turns, WorkerBatch};
use self::engine::Engine;
use self::hang::RunningBatch;
use self::open_sessions::OpenSessions;
use self::responses::MIN_RESPONSE_BYTES;
use crate::metrics::WorkerMetrics;
use crate::pool::Pool;
use mosec_failures::outliers::{Access, Diagnosis, ResultKind};

/// Maximum number of request ids in the message about an ended worker. They take a quarter of the longest log line.
const MAX_LOGGED_IDS: usize = 240;

/// Maximum memory for the responses of a batch that joins others, because each would keep it until it is finished.
const MAX_RESPONSE_BYTES_BESIDE_OTHERS: usize = 32 << 10;

/// A worker process and its ring.
pub(crate) struct Worker {
    pub(crate) replica: ReplicaId,
    pub(crate) channel: AgentChannel,
    /// Names this process in its responses, if the stage has `sessions`.
    pub(crate) owner: OnceLock<pin::Owner>,
    /// Set together with `owner`.
    pub(crate) sessions: OnceLock<Arc<Mutex<OpenSessions>>>,
    /// Set while the worker serves only its sessions.
    pub(crate) leaving_since: Mutex<Option<Instant>>,
    /// The engine that the process has started. It gets connections instead of batches in the ring.
    engine: OnceLock<Engine>,
    metrics: WorkerMetrics,
    /// Cancelled when the ring cannot be read any longer.
    pub(crate) ring_failed: CancellationToken,
    /// Cancelled when the process has refused a connection. The worker is no longer in its pool then.
    pub(crate) refused: CancellationToken,
    /// Cancelled, while `state` is locked, when the process has ended. The worker accepts no further batches then.
    pub(crate) ended: CancellationToken,
    /// Whether this is a rank 0 that gets no requests, because the node of another rank is silent.
    pub(crate) is_paused: tokio::sync::watch::Sender<bool>,
    /// The number of an [`Access`]. It changes only while the state of the pool is locked.
    access: AtomicU8,
    /// Its supervisor watches this.
    pub(crate) diagnosis: tokio::sync::watch::Sender<Diagnosis>,
    /// Number of places in the ring that are in use or reserved, see [`BatchPlace`].
    used_places: AtomicU32,
    /// Number of unfinished batches that have given up their places.
    batches_aside: AtomicU32,
    /// Maximum number of batches in the ring. Zero while the worker is stuck.
    depth: AtomicU32,
    /// When the running batch becomes slow, as a value of [`now_micros`]. [`u64::MAX`] without a batch.
    slow_at: AtomicU64,
    state: Mutex<WorkerBatches>,
    /// Notified when [`Worker::watch_batches`] waits, but has something to check.
    needs_check: Notify,
}

struct WorkerBatches {
    next_number: u64,
    /// The batches in the ring, oldest first. The worker starts them in this order.
    batches: VecDeque<WorkerBatch>,
    /// Number of items from all batches in the current turn.
    turn_items: u32,
    /// `None` without a batch.
    running: Option<RunningBatch>,
    /// Whether [`Worker::watch_batches`] checks the batches regularly.
    is_watched: bool,
    batch_time: BatchTime,
    cutoff: Cutoff,
    concurrency: Concurrency,
    /// Duration of the longest batch so far. `None` after the first successful one.
    warm_up: Option<Duration>,
    /// Number of requests that the worker has responded to.
    response_count: u64,
    /// Set while a replacement waits for lists: the number of the first batch for which it does not wait.
    first_late: Option<u64>,
    /// Size of the memory for the responses to the next batch.
    response_bytes: usize,
}

impl Worker {
    pub(crate) fn new(replica: ReplicaId, channel: AgentChannel, metrics: WorkerMetrics) -> Self {
        Self {
            replica,
            channel,
            owner: OnceLock::new(),
            sessions: OnceLock::new(),
            leaving_since: Mutex::default(),
            engine: OnceLock::new(),
            metrics,
            ring_failed: CancellationToken::new(),
            refused: CancellationToken::new(),
            ended: CancellationToken::new(),
            is_paused: Default::default(),
            access: AtomicU8::new(Access::Full as u8),
            diagnosis: Default::default(),
            used_places: AtomicU32::new(0),
            batches_aside: AtomicU32::new(0),
            depth: AtomicU32::new(credit::depth(None)),
            slow_at: AtomicU64::new(u64::MAX),
            state: Mutex::new(WorkerBatches {
                next_number: 0,
                batches: VecDeque::new(),
                turn_items: 0,
                running: None,
                is_watched: false,
                batch_time: BatchTime::default(),
                cutoff: Cutoff::default(),
                concurrency: Concurrency::default(),
                warm_up: Some(Duration::ZERO),
                response_count: 0,
                first_late: None,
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

    #[cfg(test)]
    pub(crate) fn set_depth(&self, depth: u32) {
        self.depth.store(depth, Ordering::Relaxed);
    }

    /// Returns the number of batches that can run at the same time.
    pub(crate) fn parallel_batches(&self) -> u32 {
        self.engine.get().map_or(1, |engine| engine.max_concurrency)
    }

    pub(crate) fn access(&self) -> Access {
        match self.access.load(Ordering::Relaxed) {
            0 => Access::Trial,
            1 => Access::Full,
            2 => Access::LastChoice,
            _ => Access::Closed,
        }
    }

    /// Returns whether the access has changed.
    pub(super) fn set_access(&self, access: Access) -> bool {
        self.access.swap(access as u8, Ordering::Relaxed) != access as u8
    }

    /// Returns whether the running batch takes so long that no other batch should wait behind it.
    pub(crate) fn is_slow(&self, now_micros: u64) -> bool {
        now_micros > self.slow_at.load(Ordering::Relaxed)
    }

    /// Returns the number of requests that the worker has responded to.
    pub(crate) fn response_count(&self) -> u64 {
        self.state.lock().response_count
    }

    /// Returns whether no batch of the process was successful yet.
    pub(crate) fn is_warming_up(&self) -> bool {
        self.state.lock().warm_up.is_some()
    }

    pub(crate) fn running_batch(&self) -> Option<RunningBatch> {
        self.state.lock().running
    }

    /// Returns whether the worker has a batch whose responses are still needed, or is about to get one.
    pub(crate) fn is_busy(&self, now: Instant) -> bool {
        let state = self.state.lock();
        if self.used_places() == 0 && state.batches.is_empty() {
            return false;
        }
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
        let (mut response_bytes, late) = {
            let state = self.state.lock();
            (state.response_bytes, state.first_late.map_or(0, |_| ITEM_LATE))
        };
        if self.batches_aside() > 0 {
            response_bytes = response_bytes.min(MAX_RESPONSE_BYTES_BESIDE_OTHERS);
        }
        let now = Instant::now();
        let now_micros = now_micros();
        let items: Vec<_> = requests
            .iter()
            .map(
                |QueuedRequest {
                     request,
                     runs_alone,
                     owner,
                     ..
                 }| RequestItem {
                    flags: pool.item_flags(request.route)
                        | if *runs_alone {
                            ITEM_ALONE
                        } else {
                            late | (ITEM_MOVABLE * u32::from(owner.is_movable()))
                        },
                    deadline_micros: deadline_micros(request.deadline, now, now_micros),
                    request_id: request.id.0,
                    headers: &request.headers,
                    payload: match &request.payload {
                        Payload::Bytes(bytes) => ItemPayload::Bytes(bytes),
                        Payload::Slice(slice) => ItemPayload::Slice(slice),
                        Payload::File(_) => unreachable!("only gateways without pools have files"),
                    },
                },
            )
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
        let count = requests.len();
        let collected = requests.first().and_then(|oldest| oldest.collected);
        {
            let mut state = self.state.lock();
            // The process may have ended while payloads were copied. Its other requests have already been retried.
            if self.ended.is_cancelled() {
                return Err(requests);
            }
            // The ring and the list change under one lock. Responses therefore find their batch, and the list has the order
            // of the ring.
            let number = state.next_number;
            // The worker may take the core of this thread as soon as it has the batch, so the clocks are read first.
            let start_micros = state.running.is_none().then(now_micros);
            let sent = Instant::now();
            if let Some(prepared) = prepared
                && let Err(error) = self.channel.submit(number, prepared)
            {
                tracing::debug!(replica = %self.replica, %error, "cannot add a batch to the ring of a worker");
                return Err(requests);
            }
            state.next_number += 1;
            place.owners = owners(&requests);
            let mut waited = Duration::ZERO;
            let requests = requests.into_iter().map(|mut queued| {
                queued.add_agent_span(stage, sent);
                waited += sent.saturating_duration_since(queued.queued_at);
                Some(queued)
            });
            let batch = WorkerBatch {
                number,
                requests: requests.collect(),
                _in_flight: place.pool.metrics.count_batch(),
                place: Arc::new(place),
                sent,
                waited,
                turns: Turns::default(),
                result_kind: ResultKind::Neutral,
                affinity: None,
                not_run: 0,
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
                if let Some(micros) = start_micros {
                    self.start_running(&mut state, micros);
                }
                if !std::mem::replace(&mut state.is_watched, true) {
                    self.check_soon();
                }
            }
        }
        self.metrics.record_batch(count, collected);
        Ok(())
    }

    /// Records that a turn has started at this value of [`now_micros`], if there is a batch.
    fn start_running(&self, state: &mut WorkerBatches, since_micros: u64) {
        state.begin_unreported_turn();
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

    /// Returns the ids of the unfinished requests that the process may be running, separated by commas.
    pub(crate) fn started_request_ids(&self) -> Option<String> {
        let state = self.state.lock();
        let batches = state
            .batches
            .iter()
            .filter(|batch| self.has_connections() || batch.turns.is_running());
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
