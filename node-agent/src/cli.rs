//! The `mosec-node-agent` command: arguments, assembly, exit code.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use mosec_api::{IdentitySource, JoinTarget, load_or_join, parse_address};
use mosec_provision::containers::Runtime;
use mosec_provision::inherited_env::{InheritedEnv, parse_pattern};
use mosec_provision::isolation::{Isolation, Mode};
use mosec_provision::model_files::parse_s3_prefix;
use mosec_provision::{isolation, secrets};
use mosec_shm_ring::ShmBackend;
use mosec_telemetry::traces::TraceOptions;
use mosec_telemetry::{Program, create_runtime, stop_on_signal};
use mosec_tls::Role;
use mosec_types::units::{parse_duration, parse_mebibytes, parse_number};
use mosec_types::{Gpu, NodeId};

use crate::cluster::service;
use crate::config::Config;
use crate::gpus::{self, parse_gpu};
use crate::host::claim::HostResources;
use crate::logs::LogLimits;
use crate::{host, old_names};

/// Label that shows whether a node isolates pipelines. Nodes with `--isolation off` do not get it.
const ISOLATION_LABEL: &str = "isolation";

/// Run a node agent, which starts Python workers on this host and sends them requests
#[derive(Debug, Parser)]
#[command(name = "mosec-node-agent", version)]
struct Args {
    /// Address for gateways and other agents, for both UDP and TCP. With port 0, the system selects a free port.
    #[arg(long, env = "MOSEC_LISTEN", default_value = "0.0.0.0:7443")]
    listen: SocketAddr,
    /// Address at which gateways and other agents reach this agent, as host:port. Defaults to --listen.
    /// Required if that is a wildcard address, such as 0.0.0.0:7443.
    #[arg(long, env = "MOSEC_ADVERTISE", value_parser = parse_address)]
    advertise: Option<String>,
    /// Members of the control plane, such as host:port,host:port.
    #[arg(long, env = "MOSEC_CONTROL_PLANE", value_delimiter = ',', required = true, value_parser = parse_address)]
    control_plane: Vec<String>,
    /// Directory with the certificate of this agent: ca.pem, cert.pem and key.pem. Its name is the name of
    /// the node.
    #[arg(long, env = "MOSEC_IDENTITY")]
    identity: PathBuf,
    /// Token to join the cluster with, or @FILE to read it from a file. Only used if the --identity
    /// directory has no certificate, or an expired one.
    #[arg(long, env = "MOSEC_JOIN_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    join_token: Option<String>,
    /// Name of this node in its certificate. Defaults to the name of the token, or to the host name.
    #[arg(long, env = "MOSEC_NAME")]
    name: Option<String>,
    /// Leave the cluster at SIGTERM: serve until the replicas are ready on other nodes, but at most this long, such as 2m.
    /// Then finish the requests and remove this node. By default, the node stays and keeps its replicas for a restart.
    #[arg(long, env = "MOSEC_LEAVE_ON_STOP", value_name = "TIME", value_parser = parse_duration)]
    leave_on_stop: Option<Duration>,
    /// Label of this node, such as zone=a. Can be repeated.
    #[arg(long = "label", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// GPU of this node, such as H100:80GiB. Can be repeated. Defaults to the GPUs that the NVIDIA driver
    /// reports and CUDA_VISIBLE_DEVICES allows.
    #[arg(long = "gpu", value_parser = parse_gpu)]
    gpus: Vec<Gpu>,
    /// Python interpreter that runs the workers.
    #[arg(long, env = "MOSEC_PYTHON", default_value = "python3")]
    python: String,
    /// Environment variable that workers inherit in addition to the default ones, or a prefix such as AWS_*.
    /// Can be repeated.
    #[arg(long = "worker-env", env = "MOSEC_WORKER_ENV", value_name = "NAME", value_delimiter = ',', value_parser = parse_pattern)]
    worker_env: Vec<String>,
    /// Keep workers and installers away from the files, processes and shared memory of this agent and of other pipelines.
    /// Needs --data-dir, and Linux 5.19 or later with Landlock.
    #[arg(
        long,
        env = "MOSEC_ISOLATION",
        value_name = "MODE",
        default_value = "off",
        ignore_case = true
    )]
    isolation: Mode,
    /// Directory that all isolated pipelines may write to, such as a shared cache of models. Can be repeated.
    #[arg(long, env = "MOSEC_WORKER_WRITE", value_name = "DIR", value_delimiter = ',')]
    worker_write: Vec<PathBuf>,
    /// File or directory that isolated pipelines must not read, in addition to those of this agent. Can be repeated.
    #[arg(long, env = "MOSEC_WORKER_HIDE", value_name = "PATH", value_delimiter = ',')]
    worker_hide: Vec<PathBuf>,
    /// Run the stages with an image in containers. The agent's user needs access to this runtime, which for Docker
    /// equals access to root. By default, this node gets no such stages.
    #[arg(long, env = "MOSEC_CONTAINERS", value_name = "RUNTIME", ignore_case = true)]
    containers: Option<Runtime>,
    /// Let the containers of stages with `nodes` use the network of this host, including its loopback interface. By
    /// default, this node gets no such stages.
    #[arg(long, env = "MOSEC_CONTAINERS_HOST_NETWORK", requires = "containers")]
    containers_host_network: bool,
    /// Time that a `forward` call may exceed the timeout of its stage before its worker is replaced, such as
    /// 10s or 2m.
    #[arg(long, env = "MOSEC_FORWARD_GRACE", default_value = "10s", value_parser = parse_duration)]
    forward_grace: Duration,
    /// Maximum number of workers that start at the same time. Defaults to the number of processors.
    #[arg(long, env = "MOSEC_MAX_STARTS", value_name = "NUMBER", value_parser = parse_number::<NonZeroUsize>)]
    max_starts: Option<NonZeroUsize>,
    /// Maximum shared memory for payloads, in MiB or with a unit. With isolation, each pipeline gets this much.
    #[arg(long = "arena-mib", env = "MOSEC_ARENA_MIB", value_name = "SIZE", default_value = "1024", value_parser = parse_mebibytes)]
    arena_bytes: u64,
    /// Directory for the last topology from the control plane, code, Python environments and model files. With it, this
    /// agent can start while the control plane is down. Without it, code is in a temporary directory.
    #[arg(long, env = "MOSEC_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Maximum size of the unused model files that are kept for rollbacks, in MiB or with a unit.
    #[arg(long = "model-cache-mib", env = "MOSEC_MODEL_CACHE_MIB", value_name = "SIZE", default_value = "200GiB", value_parser = parse_mebibytes)]
    model_cache_bytes: u64,
    /// Maximum memory that stages with `preload` keep while they have no replica here, in MiB or with a unit
    /// [default: a quarter of the node's memory].
    #[arg(long = "template-mib", env = "MOSEC_TEMPLATE_MIB", value_name = "SIZE", value_parser = parse_mebibytes)]
    template_bytes: Option<u64>,
    /// Let all pipelines download model files below this URL with the AWS credentials of this node, such as
    /// s3://models/shared/. Can be repeated.
    #[arg(long, env = "MOSEC_S3_CREDENTIALS_FOR", value_name = "URL", value_delimiter = ',', value_parser = parse_s3_prefix)]
    s3_credentials_for: Vec<String>,
    /// Maximum size of the worker logs that are kept for `mosectl logs`, in MiB or with a unit. With 0, none are
    /// kept, and workers write to the output of this process.
    #[arg(long = "log-buffer-mib", env = "MOSEC_LOG_BUFFER_MIB", value_name = "SIZE", default_value = "16", value_parser = parse_mebibytes)]
    log_buffer_bytes: u64,
    /// Address of the admin endpoint (/metrics, /healthz). Disabled by default.
    #[arg(long, env = "MOSEC_ADMIN")]
    admin: Option<SocketAddr>,
    /// Number of threads that process requests. One is the most efficient.
    #[arg(long, env = "MOSEC_THREADS", value_name = "NUMBER", default_value = "1", value_parser = parse_number::<NonZeroUsize>)]
    threads: NonZeroUsize,
    /// Log level (debug, info, warning or error), or a filter such as `mosec=debug`.
    #[arg(long, env = "MOSEC_LOG_LEVEL", default_value = "info")]
    log_level: String,
    #[command(flatten)]
    traces: TraceOptions,
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| format!("expected key=value, found {text:?}"))?;
    if key.is_empty() {
        return Err(format!("expected a key before '=', found {text:?}"));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Returns the limits for worker logs with this total size. `None` if no logs are kept.
fn log_limits(total_bytes: usize) -> Option<LogLimits> {
    (total_bytes > 0).then(|| LogLimits {
        total_bytes,
        ..Default::default()
    })
}

/// Runs the command, and returns its exit code. `args`: starts with the name of the program.
pub fn main(version: &'static str, args: Vec<OsString>) -> u8 {
    let program = Program {
        version,
        old_names: old_names::FLAGS,
    };
    program.run_daemon(args, |args: &Args| &args.log_level, "node agent failed", run)
}

/// Returns the settings of the isolation, or `None` if it is off.
fn isolation_settings(args: &Args) -> anyhow::Result<Option<isolation::Settings>> {
    if args.isolation == Mode::Off {
        if !args.worker_hide.is_empty() {
            tracing::warn!("--worker-hide has no effect, because --isolation is off");
        }
        return Ok(None);
    }
    // The key may be a link to another directory.
    let mut hidden = vec![args.identity.clone(), args.identity.join("key.pem")];
    hidden.extend(args.worker_hide.iter().cloned());
    if let Some(token) = args.join_token.as_deref().filter(|token| !token.is_empty()) {
        match token.strip_prefix('@') {
            Some(file) => hidden.push(file.into()),
            None => anyhow::ensure!(
                std::env::args_os().all(|argument| !argument.to_string_lossy().ends_with(token)),
                "workers can read --join-token in the command line: with --isolation, use MOSEC_JOIN_TOKEN or @FILE"
            ),
        }
    }
    Ok(Some(isolation::Settings {
        mode: args.isolation,
        data_dir: args
            .data_dir
            .clone()
            .context("--isolation needs a directory for the code of pipelines: set --data-dir")?,
        hidden,
        secrets_dir: secrets::runtime_dir(),
        writable: args.worker_write.clone(),
    }))
}

/// Checks `--containers`, and hides the runtime from isolated workers. Returns false if they can still reach it.
async fn check_containers(
    runtime: Runtime,
    isolation: Option<&mut isolation::Settings>,
) -> anyhow::Result<bool> {
    let name = runtime.name();
    anyhow::ensure!(
        runtime.is_installed(),
        "--containers {name} needs the program `{name}` on the PATH of the agent: install it. If `docker` only \
         starts Podman, use --containers podman"
    );
    let Some(isolation) = isolation else {
        return Ok(true);
    };
    let daemon = runtime.daemon_address().await;
    isolation.hidden.extend(Runtime::private_paths(daemon.as_deref()));
    if daemon.is_none_or(|address| address.starts_with("unix://") && mosec_os::host::can_hide_sockets()) {
        return Ok(true);
    }
    let problem = "isolated workers can reach the daemon of Docker, and so become root: use --containers podman, or \
                   Linux 7.1 and a daemon with a Unix socket";
    anyhow::ensure!(isolation.mode != Mode::Required, problem);
    tracing::warn!("{problem}");
    Ok(false)
}

fn run(args: Args) -> anyhow::Result<()> {
    let mut isolation = isolation_settings(&args)?;
    let runtime = create_runtime(args.threads)?;
    let is_runtime_hidden = match args.containers {
        Some(containers) => runtime.block_on(check_containers(containers, isolation.as_mut()))?,
        None => true,
    };
    let tracer = args.traces.start(runtime.handle())?;
    // This comes before joining the cluster. If a port is in use, the token is therefore not used up.
    let host_resources = HostResources::acquire(args.listen, args.advertise, args.admin, args.data_dir);
    let host_resources = runtime.block_on(host_resources)?;
    let isolation = isolation.map(Isolation::open).transpose()?.flatten();
    let host = mosec_os::host::short_name();
    let target = JoinTarget {
        dir: &args.identity,
        control_plane: &args.control_plane,
        roles: &[Role::Agent],
        name: args.name.as_deref(),
        fallback_name: host.as_deref(),
    };
    let identity = runtime.block_on(load_or_join(&target, args.join_token.as_deref()))?;
    let mut config = Config::new(NodeId::new(identity.name())?);
    config.python = args.python;
    config.tracer.clone_from(&tracer);
    config.inherited_env = InheritedEnv::Listed(args.worker_env);
    config.container_runtime = args.containers;
    config.containers_host_network = args.containers_host_network;
    config.forward_grace = args.forward_grace;
    config.max_starts = args.max_starts.map_or(config.max_starts, NonZeroUsize::get);
    config.arena.max_bytes = args.arena_bytes.try_into()?;
    config.model_cache_bytes = args.model_cache_bytes;
    config.template_bytes = args.template_bytes;
    config.s3_credentials_for = args.s3_credentials_for;
    config.log_limits = log_limits(args.log_buffer_bytes.try_into()?);
    config.devices = gpus::declared_or_detected(args.gpus);
    let mut labels = BTreeMap::from_iter(args.labels);
    if args.isolation != Mode::Off {
        let state = if isolation.is_some() && is_runtime_hidden {
            "on"
        } else {
            "unavailable"
        };
        labels.entry(ISOLATION_LABEL.into()).or_insert(state.into());
    }
    if isolation.is_some() {
        // Any worker could open a segment in the moment in which it has a name in /dev/shm.
        config.arena.shm.backend = ShmBackend::Memfd;
        if !config.devices.is_empty() {
            gpus::create_device_files();
        }
    }
    config.isolation = isolation;
    let options = service::AgentOptions {
        config,
        host_resources,
        control_plane: args.control_plane,
        labels,
        capacity: host::capacity(),
        code_dir: None,
        identity: identity.into(),
        identity_source: Some(IdentitySource {
            dir: args.identity,
            token: args.join_token,
            ca_dir: None,
        }),
    };
    runtime.block_on(async {
        let stop = stop_on_signal()?;
        let service = service::Service::build(options).await?;
        tracing::info!(address = service.address(), "node agent is running");
        let result = service.with_leave_timeout(args.leave_on_stop).run(stop).await;
        if let Some(tracer) = tracer {
            tracer.flush().await;
        }
        result
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_the_control_plane_have_a_port() {
        let parse = |addresses: &str| {
            let line = ["x", "--identity=/i", "--control-plane", addresses];
            Args::try_parse_from(line).map(|args| args.control_plane)
        };
        assert_eq!(parse("a:1,b:2").unwrap(), ["a:1", "b:2"]);
        let text = parse("a:1,10.0.0.1").unwrap_err().to_string();
        assert!(
            text.contains("'10.0.0.1' for '--control-plane")
                && text.contains("expected host:port, such as 10.0.0.1:7400"),
            "{text}"
        );
    }
}
