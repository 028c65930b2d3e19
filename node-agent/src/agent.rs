//! The state that all tasks of a node agent share.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use mosec_api::PeerExchange;
use mosec_dispatch::Registry;
use mosec_link::transport::Arenas;
use mosec_provision::code::CodeStore;
use mosec_provision::containers::Containers;
use mosec_provision::model_files::ModelStore;
use mosec_provision::secrets::SecretStore;
use mosec_shm_ring::{Arena, ArenaStats, SegmentError};
use mosec_telemetry::{MetricsRegistry, raise_open_file_limit};
use mosec_types::load::LoadReport;
use mosec_types::peers::Peers;
use mosec_types::recent::Recent;
use mosec_types::topology::RunId;
use mosec_types::worker::TemplateStatus;
use mosec_types::{PipelineSpec, StageKey, WorkerStatus};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::Config;
use crate::gpus::{Device, GpuMetrics};
use crate::host::usage::UsageMetrics;
use crate::logs::WorkerLogs;
use crate::metrics::AgentMetrics;
use crate::pool::Pool;
use crate::pool::credit_windows::Windows;
use crate::status::StatusBoard;

/// A node agent. Clones share its state.
#[derive(Clone)]
pub struct Agent {
    pub(crate) config: Arc<Config>,
    /// The arena of all pipelines. `None` if they are isolated, because a worker can read and write its whole arena.
    pub(crate) arena: Option<Arena>,
    /// Dispatchers of this process, including those of later stages.
    pub(crate) registry: Registry,
    pub(crate) windows: Windows,
    pub(crate) board: StatusBoard,
    pub(crate) metrics: AgentMetrics,
    /// Receives the metrics of engines and workers.
    pub(crate) metrics_registry: MetricsRegistry,
    /// The GPUs of [`Config::devices`] with their current health.
    pub(crate) devices: watch::Sender<Vec<Device>>,
    /// The hundredths of each GPU that stopping replicas still use.
    pub(crate) stopping_gpus: watch::Sender<BTreeMap<u32, u32>>,
    /// The runs whose ranks on this node may stop. Each response to a heartbeat sets it.
    pub(crate) finished_runs: watch::Sender<BTreeSet<RunId>>,
    pub(crate) templates: watch::Sender<Vec<TemplateStatus>>,
    /// The CPUs that further workers could use. `None` until they are measured.
    pub(crate) idle_cpus: watch::Sender<Option<f64>>,
    pub(crate) gpu_metrics: GpuMetrics,
    pub(crate) usage_metrics: Arc<UsageMetrics>,
    /// Prepares code bundles. If `None`, the agent only runs code from directories of this host.
    pub(crate) code: Option<CodeStore>,
    /// If `None`, stages with an image cannot start.
    pub(crate) containers: Option<Arc<Containers>>,
    /// If `None`, workers download their models themselves.
    pub(crate) models: Option<Arc<ModelStore>>,
    /// If `None`, stages with secrets cannot start.
    pub(crate) secrets: Option<SecretStore>,
    /// The worker logs. If `None`, workers write to the output of the agent.
    pub(crate) logs: Option<WorkerLogs>,
    pools: Arc<RwLock<HashMap<StageKey, Arc<Pool>>>>,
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
        let is_shared = config.isolation.is_none();
        let arena = is_shared.then(|| Arena::new(config.arena.clone())).transpose()?;
        let metrics = AgentMetrics::new(metrics_registry, &config)?;
        let logs = config.log_limits.map(WorkerLogs::new);
        Ok(Self {
            devices: watch::Sender::new(config.devices.clone()),
            stopping_gpus: watch::Sender::default(),
            finished_runs: watch::Sender::default(),
            templates: watch::Sender::default(),
            idle_cpus: watch::Sender::default(),
            containers: config.container_runtime.map(Containers::temporary),
            config: Arc::new(config),
            arena,
            registry,
            windows: Windows::default(),
            board: StatusBoard::new(),
            metrics,
            metrics_registry: metrics_registry.clone(),
            gpu_metrics: GpuMetrics::new(metrics_registry)?,
            usage_metrics: Arc::new(UsageMetrics::new(metrics_registry)?),
            code: None,
            models: None,
            secrets: None,
            logs,
            pools: Arc::default(),
        })
    }

    /// Takes the secrets of a pipeline from the environment of this process.
    ///
    /// # Errors
    ///
    /// Returns an error with the variables to set if a secret is missing.
    pub fn read_secrets_from_environment(&mut self, spec: &PipelineSpec) -> anyhow::Result<()> {
        if !spec.secret_names().is_empty() {
            self.secrets = Some(SecretStore::from_environment(spec)?);
        }
        Ok(())
    }

    /// Returns the current status of each worker, and reports changes.
    pub fn workers(&self) -> watch::Receiver<Vec<WorkerStatus>> {
        self.board.subscribe()
    }

    pub(crate) fn pool(&self, key: StageKey) -> Option<Arc<Pool>> {
        self.pools.read().get(&key).cloned()
    }

    /// Returns the arena for the workers of a pool. With isolation, the first pool of a pipeline creates it.
    pub(crate) fn arena_of(&self, pool: &Pool) -> Result<Arena, SegmentError> {
        // Otherwise, two pools that start together could each create one.
        static CREATING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
        let _creating = CREATING.lock();
        let of_pipeline = || {
            let pools = self.pools.read();
            let mut pools = pools.values().filter(|other| other.spec.name == pool.spec.name);
            pools.find_map(|other| other.arena.get().cloned())
        };
        let arena = match self.arena.clone().or_else(of_pipeline) {
            Some(arena) => arena,
            None => Arena::new(self.config.arena.clone())?,
        };
        if pool.spec.has_large_payloads() {
            arena.allow_large(self.config.large_bytes);
        }
        Ok(pool.arena.get_or_init(|| arena).clone())
    }

    /// Returns the arenas in which a link receives large payloads.
    pub(crate) fn arenas(&self) -> Arenas {
        let pools = self.pools.clone();
        let of_stage = move |stage| pools.read().get(&stage)?.arena.get().cloned();
        self.arena
            .clone()
            .map_or_else(|| Arenas::ByStage(Arc::new(of_stage)), Arenas::Shared)
    }

    /// Returns the statistics of each arena.
    pub(crate) fn arena_stats(&self) -> Vec<ArenaStats> {
        if let Some(arena) = &self.arena {
            return vec![arena.stats()];
        }
        let pools = self.pools.read();
        let arenas = pools
            .values()
            .filter_map(|pool| Some((&pool.spec.name, pool.arena.get()?.stats())));
        arenas.collect::<HashMap<_, _>>().into_values().collect()
    }

    /// Returns the time that the requests on this node get to finish if the agent stops now.
    pub(crate) fn drain_timeout(&self) -> Duration {
        let pools = self.pools.read();
        let longest_requests = pools.values().map(|pool| pool.spec.longest_request());
        longest_requests.fold(self.config.drain_timeout, Duration::max)
    }

    pub(crate) fn sample_load(&self) -> LoadReport {
        LoadReport {
            queues: self.registry.sample_loads(),
            pools: self.pools().iter().filter_map(|pool| pool.load()).collect(),
            recent: Some(self.sample_recent()),
            ..LoadReport::default()
        }
    }

    fn sample_recent(&self) -> Recent {
        let mut stages = self.registry.sample_recent();
        let now = Instant::now();
        stages.extend(
            self.pools()
                .iter()
                .filter_map(|pool| Some((pool.stage, pool.sample_recent(now)?))),
        );
        Recent {
            stages,
            revisions: Vec::new(),
            gpus: self.gpu_metrics.latest(),
            idle_cpus: *self.idle_cpus.borrow(),
        }
    }

    pub(crate) fn pools(&self) -> Vec<Arc<Pool>> {
        self.pools.read().values().cloned().collect()
    }

    /// Returns the pool of a stage, and creates it if this node has none yet. `None` if the pipeline has no such stage.
    pub(crate) fn ensure_pool(&self, spec: &Arc<PipelineSpec>, key: StageKey) -> Option<Arc<Pool>> {
        let create = || Pool::new(key, spec, &self.registry, &self.metrics, &self.windows);
        match self.pools.write().entry(key) {
            Entry::Occupied(entry) => Some(entry.get().clone()),
            Entry::Vacant(entry) => Some(entry.insert(create()?).clone()),
        }
    }

    pub(crate) fn remove_pool(&self, key: StageKey) {
        self.pools.write().remove(&key);
        self.windows.remove(key);
    }
}

impl PeerExchange for Agent {
    fn report(&self) -> Vec<(StageKey, Peers)> {
        Vec::from_iter(
            self.pools()
                .iter()
                .map(|pool| (pool.stage, pool.report_to_peers())),
        )
    }

    fn receive(&self, stage: StageKey, others: Peers) {
        if let Some(pool) = self.pool(stage) {
            pool.set_peers(others);
        }
    }
}
