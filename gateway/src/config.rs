//! Settings of a gateway.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mosec_telemetry::ServiceMetricsConfig;
use mosec_telemetry::traces::Tracer;

use crate::options::HttpOptions;

/// Settings of a gateway.
#[derive(Debug, Clone)]
pub struct Config {
    /// Address or host name to listen on.
    pub address: String,
    /// Port to listen on. With 0, the system selects a free port.
    pub port: u16,
    /// CORS, TLS, the limits for client addresses, the admin port, the access log, and jobs.
    pub http: HttpOptions,
    /// File or pipe for the access log. If `None`, it goes to standard output.
    pub access_log_output: Option<Arc<File>>,
    /// `None` if traces are off.
    pub tracer: Option<Tracer>,
    /// Whether the gateway is part of `python server.py`, and not of a cluster.
    pub is_script: bool,
    /// Directory for the last topology, so that the gateway can start without the control plane. If `None`,
    /// the topology is not saved.
    pub data_dir: Option<PathBuf>,
    /// Directory for large bodies. If `None`, they stay in memory, as workers in the same process need.
    pub spool_dir: Option<PathBuf>,
    /// Name prefix and buckets of the metrics that MOSEC defines.
    pub service_metrics: ServiceMetricsConfig,
    /// Whether requests and responses may be compressed.
    pub compression: bool,
    /// Maximum number of client connections. Further ones are rejected with status 503. The default limits
    /// the buffers to 2 GiB, because each HTTP/1 connection needs up to 200 KiB. The limit is lower if the
    /// process cannot open enough files.
    pub max_connections: usize,
    /// Maximum memory for the bodies of all requests in progress.
    pub max_body_bytes: u64,
    /// Maximum time that a request waits for body memory. The default is long enough for short bursts, but
    /// short enough that clients do not time out.
    pub body_memory_wait: Duration,
    /// Maximum time for a TLS handshake. The default allows for several lost packets on a slow network.
    pub handshake_timeout: Duration,
    /// Maximum time from the start of a connection until it has received the head of its first request.
    pub head_timeout: Duration,
    /// Maximum time from the end of a request until the connection has received the head of the next one.
    ///
    /// The default is longer than the 60 to 120 seconds for which load balancers and clients keep idle connections.
    /// If the gateway closed a connection first, a request that is sent at the same moment would fail.
    pub idle_timeout: Duration,
    /// Maximum time between two pieces of a body. The default gives networks time to recover, but limits the
    /// number of stalled requests.
    pub body_idle_timeout: Duration,
    /// Maximum time to receive a body. It is extended by one second for each 64 KiB that have arrived.
    pub body_timeout: Duration,
    /// Maximum time that a client may take to read available data. After this, its connection is closed. Over
    /// HTTP/2, only the stream of the response is reset if the connection still works.
    pub write_timeout: Duration,
    /// Maximum time that a shutdown waits for requests in flight. If a pipeline allows longer requests, their
    /// limit applies.
    pub drain_timeout: Duration,
    /// Limits that time for all pipelines.
    pub max_drain: Duration,
    /// Time at the start of a shutdown during which the gateway still serves, and asks its clients to go elsewhere.
    pub stop_delay: Duration,
    /// Maximum time that a stage may have no ready replica before its requests are rejected.
    pub replica_grace: Duration,
    /// SQLite file for jobs if `--job-store` is not set. It is created when a route has `jobs`.
    pub default_job_store: Option<PathBuf>,
    /// Time that a shutdown waits for running jobs if `--job-drain` is not set.
    pub default_job_drain: Duration,
}

/// Number of received bytes that extend [`Config::body_timeout`] by one second. Even the slowest mobile
/// networks reach this rate.
pub(crate) const MIN_BODY_RATE: u64 = 64 * 1024;

impl Default for Config {
    fn default() -> Self {
        Self {
            address: "0.0.0.0".into(),
            port: 8000,
            http: HttpOptions::default(),
            access_log_output: None,
            tracer: None,
            is_script: false,
            data_dir: None,
            spool_dir: None,
            service_metrics: ServiceMetricsConfig::default(),
            compression: false,
            max_connections: 8192,
            max_body_bytes: 1 << 30,
            body_memory_wait: Duration::from_secs(1),
            handshake_timeout: Duration::from_secs(10),
            head_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(180),
            body_idle_timeout: Duration::from_secs(20),
            body_timeout: Duration::from_secs(60),
            write_timeout: Duration::from_secs(60),
            drain_timeout: Duration::from_secs(30),
            max_drain: Duration::MAX,
            stop_delay: Duration::ZERO,
            replica_grace: Duration::from_secs(5),
            default_job_store: None,
            default_job_drain: Duration::from_secs(60),
        }
    }
}
