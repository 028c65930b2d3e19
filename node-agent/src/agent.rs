//! The state that all tasks of a node agent share.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::batch::Limits;
use mosec_dispatch::retry::RetryPolicy;
use mosec_dispatch::{Links, Registry, StageConfig, Target, TargetId};
use mosec_shm_ring::{Arena, SegmentError};
use mosec_telemetry::{MetricsRegistry, raise_open_file_limit, saturating_i64};
use mosec_types::resources::VISIBLE_DEVICES;
use mosec_types::spec::DEFAULT_DRAIN_TIMEOUT;
use mosec_types::{ReplicaId, StageKey, Topology, WorkerStatus};
use mosec_wire::link::BoxFuture;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::code::{self, CodeStore};
use crate::config::Config;
use crate::gpus::{self, Device, GpuMetrics};
use crate::host::oom::Cgroups;
use crate::host::usage::{MEASURE_INTERVAL, Meter, UsageMetrics};
use crate::logs::WorkerLogs;
use crate::metrics::AgentMetrics;
use crate::pool::Pool;
use crate::pool::credit_windows::{Upstream, Windows};
use crate::pool::queue::PoolTarget;
use crate::reconcile;
use crate::status::StatusBoard;
use crate::supervisor::{Replica, StartLimiter, WorkerMetrics, thread_count};

/// Interval of [`Agent::run_maintenance`].
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// A node agent. Clones share its state.
#[derive(Clone)]
pub struct Agent {
    pub(crate) config: Arc<Config>,
    pub(crate) arena: Arena,
    /// Dispatchers of this process, including those of later stages.
    pub(crate) registry: Registry,
    pub(crate) windows: Windows,
    pub(crate) board: StatusBoard,
    pub(crate) cgroups: Cgroups,
    pub(crate) start_limiter: StartLimiter,
    pub(crate) metrics: AgentMetrics,
    /// Receives the metrics of engines and workers.
    pub(crate) metrics_registry: MetricsRegistry,
    pub(crate) worker_metrics: WorkerMetrics,
    /// The GPUs of [`Config::devices`] with their current health.
    pub(crate) devices: watch::Sender<Vec<Device>>,
    gpu_metrics: GpuMetrics,
    usage_metrics: Arc<UsageMetrics>,
    /// Prepares code bundles. If `None`, the agent only runs code from directories of this host.
    pub(crate) code: Option<CodeStore>,
    /// The worker logs. If `None`, workers write to the output of the agent.
    pub(crate) logs: Option<WorkerLogs>,
    pools: Arc<RwLock<HashMap<StageKey, Arc<Pool>>>>,
    /// `None` until the agent runs.
    topology: Option<watch::Receiver<Arc<Topology>>>,
}

/// Reason why an agent could not be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    #[error("cannot create shared memory")]
    Arena(#[from] SegmentError),
    #[error("cannot register metrics")]
    Metrics(#[from] prometheus::Error),
}

impl Agent {
    /// Creates an agent that has no workers yet. Until `code` is set, it only runs code from directories of this host.
    ///
    /// `registry`: dispatchers of this process. The agent adds its stages as targets.
    pub fn build(
        config: Config,
        registry: Registry,
        metrics_registry: &MetricsRegistry,
    ) -> Result<Self, BuildError> {
        // Workers and engines inherit the limit. Like the agent, they may have a connection for each request.
        raise_open_file_limit();
        let arena = Arena::new(config.arena.clone())?;
        let metrics = AgentMetrics::new(metrics_registry, &config)?;
        let logs = config.log_limits.map(WorkerLogs::new);
        let start_limiter = StartLimiter::new(config.max_starts, metrics.waiting_starts.clone());
        Ok(Self {
            devices: watch::Sender::new(config.devices.clone()),
            config: Arc::new(config),
            arena,
            registry,
            windows: Windows::default(),
            board: StatusBoard::new(),
            cgroups: Cgroups::default(),
            start_limiter,
            metrics,
            metrics_registry: metrics_registry.clone(),
            worker_metrics: WorkerMetrics::default(),
            gpu_metrics: GpuMetrics::new(metrics_registry)?,
            usage_metrics: Arc::new(UsageMetrics::new(metrics_registry)?),
            code: None,
            logs,
            pools: Arc::default(),
            topology: None,
        })
    }

    /// Runs the replicas that `topology` assigns to this node until `stop`, and then drains them. `evict` ends all workers
    /// immediately.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub fn run(
        self,
        topology: watch::Receiver<Arc<Topology>>,
        links: Option<Links>,
        stop: CancellationToken,
        evict: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.serve(topology, links, stop, evict))
    }

    async fn serve(
        mut self,
        topology: watch::Receiver<Arc<Topology>>,
        links: Option<Links>,
        stop: CancellationToken,
        evict: CancellationToken,
    ) {
        self.topology = Some(topology.clone());
        let background_tasks = [
            tokio::spawn(self.clone().report_windows()),
            tokio::spawn(self.clone().run_maintenance()),
            tokio::spawn(self.clone().measure_workers()),
        ];
        let _gpu_monitor = gpus::start_monitor(self.devices.clone(), self.gpu_metrics.clone());
        let code = self.code.clone();
        let (node, python) = (self.config.node.clone(), self.config.python.clone());
        let code_task = code.map(|code| {
            tokio::spawn(code::sync_with_topology(
                code,
                node,
                python,
                topology.clone(),
                stop.clone(),
            ))
        });
        reconcile::follow_topology(self.clone(), topology, links, stop, evict).await;
        for task in background_tasks {
            task.abort();
        }
        if let Some(code_task) = code_task {
            // `stop` has been cancelled, so the task ends soon.
            let _ = code_task.await;
        }
    }

    /// Returns the current status of each worker, and reports changes.
    pub fn workers(&self) -> watch::Receiver<Vec<WorkerStatus>> {
        self.board.subscribe()
    }

    pub(crate) fn pool(&self, key: StageKey) -> Option<Arc<Pool>> {
        self.pools.read().get(&key).cloned()
    }

    /// Returns the time that the requests on this node get to finish if the agent stops now.
    pub(crate) fn drain_timeout(&self) -> Duration {
        let pools = self.pools.read();
        let longest_requests = pools.values().map(|pool| pool.spec.longest_request());
        longest_requests.fold(self.config.drain_timeout, Duration::max)
    }

    /// Reports the windows of the stages on this node to the dispatchers of this process.
    async fn report_windows(self) {
        let mut windows = self.windows.subscribe(Upstream::Local);
        let mut targets: HashMap<StageKey, (TargetId, Arc<dyn Target>)> = HashMap::new();
        loop {
            for (key, window) in windows.next().await {
                if let (Some(window), Some(pool)) = (window, self.pool(key)) {
                    let new_target = || (TargetId::new(), Arc::new(PoolTarget(pool)) as Arc<dyn Target>);
                    let (id, target) = targets.entry(key).or_insert_with(new_target);
                    self.registry.set_window(key, *id, target, window);
                } else if let Some((id, _)) = targets.remove(&key) {
                    self.registry.remove_target(id);
                }
            }
        }
    }

    /// Creates the dispatcher of a later stage, unless it exists.
    pub(crate) fn ensure_dispatcher(&self, topology: &Topology, key: StageKey) {
        let Some(deployment) = topology.deployment(key.revision) else {
            return;
        };
        if let Some(stage) = StageConfig::of(&deployment.spec, key, self.config.replica_grace) {
            self.registry.ensure(stage).set_stopped(topology.is_stopped(key));
        }
    }

    /// Creates a replica, and the pool of its stage if this node has none yet. Returns `None` if the topology does not
    /// contain the stage.
    pub(crate) fn create_replica(
        &self,
        topology: &Topology,
        key: StageKey,
        id: ReplicaId,
    ) -> Option<Replica> {
        let deployment = topology.deployment(key.revision)?;
        let stage = deployment.spec.stage(key.stage)?.clone();
        let retry_policy = RetryPolicy::of(&deployment.spec, key.stage)?;
        let declared = Some(stage.needs.memory).filter(|&bytes| bytes > 0);
        // The limit includes the arena, because the kernel counts each of its pages for the process that first writes to it.
        let memory_limit = declared.map(|bytes| bytes.saturating_add(self.config.arena.max_bytes as u64));
        let mut pools = self.pools.write();
        let pool = pools.entry(key).or_insert_with(|| {
            let pipeline = deployment.spec.name.as_str();
            let metrics = &self.metrics;
            let metrics = metrics.pool(pipeline, &stage.name, stage.max_batch_size > 1);
            Arc::new(Pool::new(
                key,
                deployment.spec.clone(),
                Limits::of(&stage),
                retry_policy,
                self.registry.clone(),
                metrics,
                self.windows.clone(),
            ))
        });
        Some(Replica {
            id,
            pool: pool.clone(),
            log: self
                .logs
                .as_ref()
                .map(|logs| logs.open((key, id), &deployment.spec.name, &stage.name)),
            gpus: deployment
                .placement(key.stage, id, &self.config.node)
                .map(|at| at.gpus.clone())
                .unwrap_or_default(),
            memory_limit,
            drain_timeout: match stage.max_concurrency {
                Some(_) => deployment.spec.drain_timeout.unwrap_or(DEFAULT_DRAIN_TIMEOUT),
                None => self.config.drain_timeout.max(deployment.spec.longest_request()),
            },
            stage,
            agent: self.clone(),
        })
    }

    /// Returns the number of threads for a worker of a stage that starts now.
    pub(crate) fn thread_count(&self, key: StageKey) -> Option<u32> {
        // This respects the affinity of the process and the quota of its cgroup.
        let processors = std::thread::available_parallelism().ok()?.get().try_into().ok()?;
        let topology = self.topology.as_ref()?.borrow().clone();
        thread_count(&topology, key, &self.config.node, processors)
    }

    /// Returns the variables that select the GPUs for a process of a replica that starts now.
    pub(crate) fn gpu_variables(&self, replica: &Replica) -> Vec<(&'static str, String)> {
        let (devices, stage) = (self.devices.borrow(), &replica.stage);
        let inherits_limit = std::env::var_os(VISIBLE_DEVICES).is_some();
        let Some(assigned) = gpus::devices_of_worker(&devices, &replica.gpus, inherits_limit) else {
            return Vec::new();
        };
        // Engines of revisions from 0.1.0 keep their UUIDs.
        let is_new_engine = stage
            .engine
            .as_ref()
            .is_some_and(|engine| !engine.rules.are_off());
        gpus::worker_variables(&assigned, is_new_engine, stage.env_of(replica.id))
    }

    pub(crate) fn remove_pool(&self, key: StageKey) {
        self.pools.write().remove(&key);
        self.windows.remove(key);
    }

    /// Regularly removes old data and updates gauges.
    async fn run_maintenance(self) {
        let mut tick = tokio::time::interval(MAINTENANCE_INTERVAL);
        loop {
            tick.tick().await;
            self.remove_old_data();
            self.update_gauges();
        }
    }

    /// Regularly measures the resource usage of workers, for the control plane and the metrics.
    async fn measure_workers(self) {
        let mut tick = tokio::time::interval(MEASURE_INTERVAL);
        let mut meter = Meter::default();
        // Processes for which a warning was logged.
        let mut warned = BTreeSet::new();
        loop {
            tick.tick().await;
            let workers = self.workers().borrow().clone();
            let groups = workers.iter().filter_map(|worker| worker.pid).collect();
            let measured = tokio::task::spawn_blocking(move || {
                let measured = meter.measure(&groups);
                (meter, measured)
            });
            // The task only fails if there is a defect.
            let Ok((returned_meter, measured)) = measured.await else {
                return;
            };
            meter = returned_meter;
            self.board
                .set_usage(&measured.iter().map(|(&pid, one)| (pid, one.usage)).collect());
            warned.retain(|pid| measured.contains_key(pid));
            let running = workers.iter().filter_map(|worker| {
                let (pid, pool) = (worker.pid?, self.pool(worker.stage)?);
                let (stage, measured) = (pool.spec.stage(worker.stage.stage)?, *measured.get(&pid)?);
                let (used, declared) = (measured.usage.memory_bytes, stage.needs.memory);
                if declared > 0 && used > declared && warned.insert(pid) {
                    tracing::warn!(
                        stage = %worker.stage, replica = %worker.replica, pid, used_bytes = used, declared_bytes = declared,
                        "worker uses more memory than its stage declares"
                    );
                }
                let labels = [pool.spec.name.to_string(), stage.name.clone(), worker.replica.to_string()];
                Some((labels, measured))
            });
            self.usage_metrics.set(running);
        }
    }

    /// Removes expired requests, old worker logs and old readings of GPUs.
    fn remove_old_data(&self) {
        let now = Instant::now();
        self.gpu_metrics.remove_stale(now.into_std());
        // The lock is released before requests fail, because their responses may start other batches.
        let pools: Vec<_> = self.pools.read().values().cloned().collect();
        for pool in pools {
            pool.remove_expired(now);
        }
        if let Some(logs) = &self.logs {
            logs.remove_expired();
        }
    }

    /// Updates the gauges that show the current state instead of counting changes.
    fn update_gauges(&self) {
        let metrics = &self.metrics;
        if let Some(logs) = &self.logs {
            metrics.output_bytes.set(saturating_i64(logs.bytes()));
        }
        let stats = self.arena.stats();
        metrics.arena_used_bytes.set(saturating_i64(stats.used_bytes));
        metrics.arena_bytes.set(saturating_i64(stats.bytes));
    }
}
