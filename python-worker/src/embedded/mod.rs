//! Runs `python server.py`: gateway and agent in one process, with a fixed topology and without QUIC or Raft.

mod cluster_settings;
mod dry_run;
mod gpus;
mod keys;
mod node;
mod stop;

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::Context as _;
use mosec_gateway::{Gateway, HttpOptions, Ports};
use mosec_telemetry::traces::TraceOptions;
use mosec_telemetry::{LogFormat, ServiceMetricsConfig, init_logging};
use mosec_types::PipelineSpec;
use serde::Deserialize;
use tokio::runtime::{Handle, Runtime};
use tokio_util::sync::CancellationToken;

pub(crate) use self::dry_run::DryRun;
use self::node::{LocalNode, ShutdownMode};
pub(crate) use self::stop::StopHandle;
use self::stop::{wait_for_stop, wait_for_stop_timeout};

/// Consecutive failed starts per replica before the server stops with an error. Applies only until the
/// service is ready.
const MAX_FAILED_STARTS: u32 = 3;
/// With `ends_streams`, the time for which first the gateway and then the agent wait for requests.
const SHORT_DRAIN: Duration = Duration::from_secs(1);

/// Configuration that `Server.run` and dry runs pass as JSON.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ServeConfig {
    spec: PipelineSpec,
    gateway: GatewayOptions,
    #[serde(default)]
    process: ProcessOptions,
}

/// Options for servers in tests, threads and debugging sessions.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ProcessOptions {
    /// Whether another program owns the signals. Signal handlers of tokio cannot be removed again.
    ignore_signals: bool,
    /// Whether logs are text even without a terminal.
    text_logs: bool,
    /// Milliseconds after a stop from Python at which the remaining workers are killed.
    stop_timeout: Option<u64>,
    /// Whether a stop ends open streams soon, because a developer waits for it.
    ends_streams: bool,
    /// Further flags of [`HttpOptions`]. Only a server that runs jobs has them.
    job_flags: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GatewayOptions {
    address: String,
    port: u16,
    namespace: String,
    log_level: String,
    compression: bool,
    /// In milliseconds.
    forward_grace: u64,
    /// Flags of [`HttpOptions`].
    http_flags: Vec<String>,
    /// File with the API keys. If `None` and the specification requires keys, they are in the environment.
    keys_file: Option<PathBuf>,
}

impl ServeConfig {
    fn forward_grace(&self) -> Duration {
        Duration::from_millis(self.gateway.forward_grace)
    }

    /// Returns the limit of each step of a stop.
    fn max_drain(&self) -> Option<Duration> {
        self.process.ends_streams.then_some(SHORT_DRAIN)
    }

    fn service_metrics(&self) -> ServiceMetricsConfig {
        ServiceMetricsConfig {
            namespace: self.gateway.namespace.clone(),
            timeout: Some(self.spec.timeout),
        }
    }
}

/// Runs the server until the process gets a signal or `stop` is used.
///
/// # Errors
/// Returns an error if the server could not start, failed, or was stopped because of a failure.
pub(crate) fn serve(config: &str, stop: &StopHandle) -> anyhow::Result<()> {
    let config = read_config(config)?;
    let runtime = build_runtime()?;
    let stop_timeout = config.process.stop_timeout.map(Duration::from_millis);
    let result = runtime.block_on(async {
        tokio::select! {
            result = run_server(config, stop) => result,
            // The shutdown of the runtime drops the worker processes, which kills them.
            () = wait_for_stop_timeout(stop, stop_timeout) => Ok(()),
        }
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// Reads the configuration. Sets up logging first, so that errors are logged.
fn read_config(config: &str) -> anyhow::Result<ServeConfig> {
    let parsed: serde_json::Result<ServeConfig> = serde_json::from_str(config);
    let level = parsed
        .as_ref()
        .map_or("info", |config| config.gateway.log_level.as_str());
    let format = match level {
        "debug" => LogFormat::Text,
        _ if parsed.as_ref().is_ok_and(|config| config.process.text_logs) => LogFormat::Text,
        _ => LogFormat::Auto,
    };
    init_logging(level, format);
    let config = parsed.context("invalid server configuration")?;
    config.spec.validate()?;
    for text in config
        .spec
        .describe_raised_timeouts()
        .chain(config.spec.describe_narrow_callers())
    {
        tracing::info!(target: "mosec", "{text}");
    }
    for text in config.spec.describe_unused_queue_timeouts() {
        tracing::warn!(target: "mosec", "{text}");
    }
    for stage in config.spec.stages_with_unused_timeout() {
        let (timeout, limit) = (stage.timeout, config.spec.timeout);
        tracing::warn!(
            target: "mosec", stage = stage.name, ?timeout, request_timeout = ?limit,
            "the stage's timeout has no effect because requests time out earlier: start with --timeout {} or more",
            timeout.as_millis()
        );
    }
    Ok(config)
}

fn build_runtime() -> std::io::Result<Runtime> {
    // HTTP needs few threads. Leave the other cores to the workers.
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2).min(4));
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    mosec_tasks::build_runtime(builder.worker_threads(threads).thread_name("mosec"))
}

async fn run_server(config: ServeConfig, stop: &StopHandle) -> anyhow::Result<()> {
    let stopped = wait_for_stop(stop, config.process.ignore_signals)?;
    let read_keys = || keys::read(config.gateway.keys_file.as_deref());
    let keys = config.spec.keys.is_required().then(read_keys).transpose()?;
    // Check the settings before models are loaded. The ports open when every stage is ready.
    let settings = gateway_config(&config)?;
    settings.http.check_routes(&config.spec)?;
    let ports = Ports::bind(&settings).await?;
    let mut node = LocalNode::start(
        config.spec.clone(),
        config.service_metrics(),
        config.forward_grace(),
        // Scripts have no flag for this, because those with spans of their own often have one with the same name.
        TraceOptions::from_environment().start(&Handle::current())?,
    )?;
    if let Some(keys) = keys {
        node.set_keys(keys);
    }
    let result = serve_until(&config, ports, &mut node, stopped, &stop.port).await;
    let mode = match result {
        Ok(()) => config
            .max_drain()
            .map_or(ShutdownMode::Drain, ShutdownMode::EvictAfter),
        Err(_) => ShutdownMode::Evict,
    };
    node.shut_down(mode).await?;
    if result.is_ok() {
        tracing::info!(target: "mosec", "mosec service halted normally [0]");
    }
    tracing::info!(target: "mosec", "mosec cleanup completed");
    result
}

/// Opens the port when every stage is ready, then serves until `stopped` completes. Returns the result of
/// `stopped`.
async fn serve_until(
    config: &ServeConfig,
    ports: Ports,
    node: &mut LocalNode,
    stopped: impl Future<Output = anyhow::Result<()>>,
    open_port: &OnceLock<u16>,
) -> anyhow::Result<()> {
    tokio::pin!(stopped);
    tokio::select! {
        ready = node.wait_until_ready(MAX_FAILED_STARTS) => ready?,
        result = stopped.as_mut() => return result,
    }
    let (registry, metrics) = (node.registry.clone(), node.metrics.clone());
    let settings = mosec_gateway::Config {
        tracer: node.tracer.clone(),
        ..gateway_config(config)?
    };
    let gateway = Gateway::new(ports, settings, registry, metrics)?;
    if config.spec.has_jobs() {
        gateway.open_job_store(&config.spec).await?;
    }
    tracing::info!(target: "mosec", addr = %gateway.local_addr()?, "http service is running");
    tracing::info!(target: "mosec", url = %gateway.playground_url()?, "try it in the playground");
    let _ = open_port.set(gateway.local_addr()?.port());
    let gateway_stop = CancellationToken::new();
    let mut gateway = mosec_tasks::spawn(gateway.run(node.topology(), None, gateway_stop.clone()));
    let result = tokio::select! {
        result = stopped => result,
        ended = &mut gateway => return ended.context("the gateway failed")?,
    };
    gateway_stop.cancel();
    gateway.await.context("the gateway failed")??;
    result
}

fn gateway_config(config: &ServeConfig) -> anyhow::Result<mosec_gateway::Config> {
    Ok(mosec_gateway::Config {
        address: config.gateway.address.clone(),
        port: config.gateway.port,
        http: HttpOptions::from_flags(&[&config.gateway.http_flags[..], &config.process.job_flags].concat())?,
        service_metrics: config.service_metrics(),
        compression: config.gateway.compression,
        is_script: true,
        // As in MOSEC, the service's timeout also limits the shutdown.
        drain_timeout: config.spec.longest_timeout(),
        max_drain: config.max_drain().unwrap_or(Duration::MAX),
        ..Default::default()
    })
}
