//! Settings of a node agent.

use std::time::Duration;

use mosec_provision::containers::Runtime;
use mosec_provision::inherited_env::InheritedEnv;
use mosec_provision::isolation::Isolation;
use mosec_shm_ring::ArenaConfig;
use mosec_telemetry::ServiceMetricsConfig;
use mosec_telemetry::traces::Tracer;
use mosec_types::NodeId;

use crate::gpus::Device;
use crate::logs::LogLimits;

/// Settings of a node agent.
#[derive(Debug, Clone)]
pub struct Config {
    pub node: NodeId,
    /// Python interpreter for pipelines that do not set one.
    pub python: String,
    /// Environment variables that workers inherit from this process.
    pub inherited_env: InheritedEnv,
    /// If `None`, workers can do everything that this process can do.
    pub isolation: Option<Isolation>,
    /// Runs the stages with an image.
    pub container_runtime: Option<Runtime>,
    /// Whether the containers of a stage with `nodes` may use the network of this host.
    pub containers_host_network: bool,
    /// Name prefix and buckets of MOSEC's metrics.
    pub service_metrics: ServiceMetricsConfig,
    /// GPUs of this node at its start. Placements refer to them by their position in this list.
    pub devices: Vec<Device>,
    /// Shared memory for payloads: of all pipelines, or of each one if they are isolated.
    pub arena: ArenaConfig,
    /// Further shared memory for the large payloads of all pipelines. With 0, they use the arena.
    pub large_bytes: usize,
    /// Time for which requests wait if their stage has no ready replica. After that, they are rejected.
    pub replica_grace: Duration,
    /// Maximum time for a stopping replica to finish its requests. If requests of its pipeline may take longer, it gets
    /// that time instead. Replicas with connections get the `drain_timeout` of their pipeline.
    pub drain_timeout: Duration,
    /// Maximum number of workers that start at the same time.
    pub max_starts: usize,
    /// Time for which a `forward` may exceed the timeout of its stage before its worker is killed.
    pub forward_grace: Duration,
    /// Time without new batches after which the replicas of a stage may stop. It must be longer than a change of the
    /// topology needs to reach all upstreams. Zero if all upstreams have already stopped.
    pub quiet_period: Duration,
    /// Limits for the worker logs that are kept. If `None`, workers write directly to the output of this process.
    pub log_limits: Option<LogLimits>,
    /// Maximum size of the model files that no revision uses.
    pub model_cache_bytes: u64,
    /// Maximum memory of the templates without replicas. `None`: a quarter of the node's memory.
    pub template_bytes: Option<u64>,
    /// Prefixes of the URLs in `model_files` for which the credentials of this node apply. Each ends with a slash.
    pub s3_credentials_for: Vec<String>,
    /// Exports a span for each call. `None` if traces are off.
    pub tracer: Option<Tracer>,
}

/// Default of [`Config::forward_grace`]. Most calls of native code take less time.
const FORWARD_GRACE: Duration = Duration::from_secs(10);

impl Config {
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            python: "python3".into(),
            inherited_env: InheritedEnv::Listed(Vec::new()),
            isolation: None,
            container_runtime: None,
            containers_host_network: false,
            service_metrics: ServiceMetricsConfig::default(),
            devices: Vec::new(),
            arena: ArenaConfig::default(),
            // Workers need the other half for their own copies.
            large_bytes: crate::host::memory_bytes() / 2,
            replica_grace: Duration::from_secs(5),
            drain_timeout: Duration::from_secs(30),
            // Each start uses a whole processor.
            max_starts: std::thread::available_parallelism().map_or(1, usize::from),
            forward_grace: FORWARD_GRACE,
            quiet_period: Duration::from_millis(500),
            log_limits: None,
            // The previous revision of a model with 70 billion parameters fits.
            model_cache_bytes: 200 << 30,
            template_bytes: None,
            s3_credentials_for: Vec::new(),
            tracer: None,
        }
    }
}
