//! Hot path. The workers of one stage on this node, and the requests that wait for them.
//!
//! A request goes through the [`queue`] to a [`worker`], and [`deliver`] passes its result on. [`retries`] and [`suspects`]
//! handle the failures of workers. Supervisors change the set of workers through [`replicas`].
//! [`health`] keeps requests from those that fail or are slow, and [`places`] shares the free ones among upstreams.

mod backpressure;
mod callers;
pub(crate) mod credit_windows;
mod deliver;
mod health;
mod homes;
mod load;
mod parts;
mod places;
pub(crate) mod queue;
pub(crate) mod replicas;
pub(crate) mod retries;
pub(crate) mod rooms;
mod sessions;
mod sharing;
mod suspects;
mod utilization;
pub(crate) mod worker;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use mosec_dispatch::batch::BatchLimits;
use mosec_dispatch::key_balance::KeyBalance;
use mosec_dispatch::queue::{Queue, QueueTimeout};
use mosec_dispatch::retry::RetryPolicy;
use mosec_dispatch::sharing::Sharing;
use mosec_dispatch::{Registry, Window, credit};
use mosec_shm_ring::Arena;
use mosec_types::recent::StageMeter;
use mosec_types::spec::Delivery;
use mosec_types::{PipelineSpec, ReplicaId, RouteIndex, StageIndex, StageKey};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::backpressure::awaited_stages;
use self::credit_windows::Windows;
use self::suspects::IsolatedWorker;
use self::worker::Worker;
use self::worker::batch::QueuedRequest;
use crate::metrics::{AgentMetrics, PoolMetrics};

/// The workers of one stage on this node.
pub(crate) struct Pool {
    pub(crate) stage: StageKey,
    pub(crate) spec: Arc<PipelineSpec>,
    /// The shared memory of the workers. Set when the first one starts.
    pub(crate) arena: OnceLock<Arena>,
    /// Dispatchers of this process, including those of later stages.
    registry: Registry,
    /// Next stages for which this stage waits if their queue is full.
    awaited_stages: BTreeSet<StageIndex>,
    pub(crate) metrics: PoolMetrics,
    limits: BatchLimits,
    queue_timeout: Option<QueueTimeout>,
    /// Set for workers with `affinity`.
    affinity: Option<homes::AffinityPolicy>,
    retry_policy: RetryPolicy,
    windows: Windows,
    places: places::SharedPlaces,
    pub(crate) callers: callers::Callers,
    /// `None` if the workers get single requests.
    parts: Option<parts::PoolOffer>,
    /// `None` without jobs, or with connections. No lock is taken while this one is held.
    sharing: Option<Mutex<Sharing>>,
    /// Duration of the longest warm-up batch of the latest process. The first successful batch ends the warm-up. `None` if it
    /// is not known.
    pub(crate) warm_up: Mutex<Option<Duration>>,
    /// `None` if the pipeline does not scale.
    measurements: Option<Mutex<load::Measurements>>,
    /// No other lock is taken while this one is held.
    recent: Mutex<StageMeter>,
    /// No other lock is taken while this one is held.
    utilization: Mutex<utilization::UtilizationMeter>,
    health: health::PoolHealth,
    state: Mutex<PoolState>,
    this: Weak<Pool>,
}

#[derive(Default)]
struct PoolState {
    /// Workers that accept batches, in the order in which they got their last ones.
    ready: Vec<Arc<Worker>>,
    /// Workers that accept only the requests of their [`sessions`].
    leaving: Vec<Arc<Worker>>,
    /// Requests for which no worker had capacity.
    queue: Queue<QueuedRequest>,
    /// Requests that may have caused a worker to fail, oldest first. Each runs in a batch of its own, before the requests in
    /// `queue`.
    suspects: VecDeque<QueuedRequest>,
    running_suspects: usize,
    /// Only used for an engine with `affinity: prefix`.
    key_balance: KeyBalance,
    /// Whether the workers split requests into items.
    has_lists: bool,
    collecting: parts::Collecting,
    /// The next time at which a task sends an incomplete batch.
    timer_due: Option<Instant>,
    /// Set while a worker with connections runs suspects.
    isolated: Option<IsolatedWorker>,
    /// Replicas that have a supervisor, and whether each is expected to be ready soon. Those whose last start failed may
    /// never become ready.
    replicas: BTreeMap<ReplicaId, bool>,
    /// Replicas for whose start upstreams let requests wait.
    starting: BTreeSet<ReplicaId>,
    /// Whether a [`replicas::ReplacementPermit`] exists.
    is_replacing: bool,
    /// When the latest batch arrived from an upstream.
    last_arrival: Option<Instant>,
}

impl Pool {
    /// Creates a pool without workers. Returns `None` if the pipeline has no such stage.
    pub(crate) fn new(
        key: StageKey,
        spec: &Arc<PipelineSpec>,
        registry: &Registry,
        metrics: &AgentMetrics,
        windows: &Windows,
    ) -> Option<Arc<Self>> {
        let stage = spec.stage(key.stage)?;
        let retry_policy = RetryPolicy::of(spec, key.stage)?;
        let parts = parts::PoolOffer::of(stage, &retry_policy);
        let is_shared = stage.max_concurrency.is_none() && spec.job_stages().contains(&key.stage);
        let routes = (0..)
            .zip(&spec.routes)
            .filter(|(_, route)| route.first() == Some(key.stage));
        let timeout = routes
            .map(|(index, _)| spec.declared_timeout(RouteIndex(index)))
            .min();
        Some(Arc::new_cyclic(|this| Self {
            stage: key,
            spec: spec.clone(),
            arena: OnceLock::new(),
            registry: registry.clone(),
            awaited_stages: awaited_stages(spec, key.stage),
            metrics: metrics.pool(spec.name.as_str(), &stage.name, stage.max_batch_size > 1),
            limits: BatchLimits::of(stage),
            queue_timeout: QueueTimeout::of(stage),
            affinity: stage
                .affinity
                .as_ref()
                .and(timeout)
                .map(homes::AffinityPolicy::new),
            windows: windows.clone(),
            places: places::SharedPlaces::new(stage.max_batch_size as usize),
            callers: Default::default(),
            parts,
            sharing: is_shared.then(Mutex::default),
            retry_policy,
            warm_up: Mutex::default(),
            measurements: spec.scales().then(Mutex::default),
            recent: Mutex::default(),
            utilization: Mutex::default(),
            health: health::PoolHealth::new(stage.affinity.is_some()),
            state: Mutex::new(PoolState {
                queue: Queue::new(stage.fair_keys).with_timeout(QueueTimeout::of(stage)),
                ..PoolState::default()
            }),
            this: this.clone(),
        }))
    }

    /// Returns whether the stage may receive batches from more than one process.
    fn has_several_upstreams(&self) -> bool {
        self.windows.upstream_count(self.stage) > 1
    }

    fn has_calls(&self) -> bool {
        self.spec
            .stage(self.stage.stage)
            .is_some_and(|stage| !stage.calls.is_empty())
    }

    /// Returns whether the replicas are engines instead of Python workers.
    fn has_engines(&self) -> bool {
        self.health_path().is_some()
    }

    /// Returns `None` if the replicas are Python workers.
    fn health_path(&self) -> Option<&str> {
        Some(&self.spec.stage(self.stage.stage)?.engine.as_ref()?.health)
    }

    /// Returns whether requests may run again after a failure.
    fn may_retry(&self) -> bool {
        self.retry_policy.delivery == Delivery::Retry
    }

    /// Divides each further batch among the unused workers, because one request may be the work of many batches.
    pub(crate) fn expect_lists(&self) {
        self.state.lock().has_lists = true;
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
    fn publish_window(&self) {
        self.publish_window_of(&self.state.lock());
    }

    /// The caller holds the lock, so that the latest state is reported last.
    fn publish_window_of(&self, state: &PoolState) {
        let ready = u32::try_from(state.ready.len()).unwrap_or(u32::MAX);
        // A worker with connections starts each request at once, as an idle replica would.
        let replicas = |worker: &Arc<Worker>| {
            if worker.has_connections() {
                worker.depth()
            } else {
                1
            }
        };
        let replicas: u32 = state.open_workers().map(replicas).sum();
        // Upstreams send requests to other nodes or keep them, but do not reject them.
        let opens_soon = state.is_replacing || ready > 0;
        let depth = self.depth();
        // The batches that only hide a transfer wait in the queue, from which any worker can take them.
        let limit = |worker: &Arc<Worker>| match worker.depth() {
            in_ring @ 1.. if !worker.has_connections() => in_ring.max(depth),
            places => places,
        };
        let mut window = Window {
            is_shared: self.offer_places(replicas),
            offer: self.next_offer(state),
            replicas: replicas.max(opens_soon.into()),
            limit: state.open_workers().map(limit).sum(),
        };
        if self.affinity.is_some() {
            let workers = state.open_workers().filter(|it| it.depth() > 0).count();
            window.limit += credit::for_affinity(workers, self.limits.max_requests > 1);
            // Otherwise, the few tenants of this node would get all trials, and a quiet one nothing else.
            if state.awaits_trial() {
                window.replicas = health::TRIAL_WEIGHT;
            }
        }
        self.metrics.ready.set(ready.into());
        self.metrics.credits.set(window.limit.into());
        let is_starting = window.replicas == 0 && !state.starting.is_empty();
        let window = if is_starting || state.is_closed() {
            credit::STARTING
        } else {
            window
        };
        self.windows.set(self.stage, &self.spec, window, self.is_mixed());
        self.share_places(state);
    }
}
