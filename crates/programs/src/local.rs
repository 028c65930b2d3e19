//! A whole cluster in one process: a control plane with one member, a gateway and node agents.
//!
//! The parts communicate over loopback with mTLS, gRPC and QUIC, like processes on separate hosts. They are tasks of
//! [`LocalCluster::run`], which stops the gateway first, then the agents, then the control plane.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use mosec_api::{ClientConfig, ControlClient, IdentitySource, renew_periodically};
use mosec_control_plane::{
    BundleLimits, CertificateIssuer, Config as ControlPlaneConfig, ControlPlane, DEFAULT_CERT_TTL, Security,
};
use mosec_files::durable;
use mosec_node_agent::{HostResources, host};
use mosec_telemetry::traces::TraceOptions;
use mosec_tls::keyring::Keyring;
use mosec_tls::{Identity, LiveIdentity, Role};
use mosec_types::{Capacity, NodeId};
use mosectl::connect::pki;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Name of all clusters that `mosectl up` starts. Each has its own certificate authority.
const CLUSTER: &str = "local";
/// Default of `--job-drain`. It is short, because Ctrl-C waits for it.
const JOB_DRAIN: Duration = Duration::from_secs(3);

/// Options for a cluster.
pub(crate) struct Options {
    /// Address on which the gateway listens.
    pub(crate) address: String,
    pub(crate) port: u16,
    pub(crate) http: mosec_gateway::HttpOptions,
    pub(crate) traces: TraceOptions,
    /// Number of node agents, named `node-1` and so on.
    pub(crate) agents: u16,
    /// If empty, the GPUs are detected.
    pub(crate) gpus: Vec<mosec_types::Gpu>,
    /// Python interpreter for pipelines that do not set one.
    pub(crate) python: String,
    /// Directory for the log, snapshots and certificates. It is created if necessary.
    pub(crate) data_dir: PathBuf,
    pub(crate) keyring: Keyring,
}

/// Cluster that has bound its ports but is not running yet.
pub(crate) struct LocalCluster {
    control_plane: ControlPlane,
    agents: Vec<(String, mosec_node_agent::Service)>,
    gateway: mosec_gateway::Service,
    gateway_address: SocketAddr,
    gateway_scheme: &'static str,
    operator: Identity,
    operator_source: IdentitySource,
    lock: File,
}

impl LocalCluster {
    /// Binds the ports, and creates or loads the files in the data directory.
    pub(crate) async fn build(options: &Options) -> anyhow::Result<Self> {
        let data_dir = std::path::absolute(&options.data_dir)?;
        // The directory contains the CA key, which allows impersonating any process.
        durable::create_dir(durable::parent(&data_dir))
            .and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(&data_dir))
            .and_then(|()| durable::sync(durable::parent(&data_dir)))
            .with_context(|| format!("cannot create the directory {}", data_dir.display()))?;
        write_gitignore(&data_dir)?;
        let lock = lock_data_dir(&data_dir)?;
        let ca = pki::load_or_create_ca(&data_dir.join("ca"))?;
        let identity = |role, name: &str| pki::load_or_issue_identity(&ca, &data_dir.join(name), role, name);
        let source = |name: &str| IdentitySource {
            dir: data_dir.join(name),
            token: None,
            ca_dir: Some(data_dir.join("ca")),
        };
        let operator = identity(Role::Admin, "operator")?;

        // Bind the port of the control plane first, because the other parts need its address.
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .context("cannot listen on loopback")?;
        let control_plane_addresses = vec![listener.local_addr()?.to_string()];

        let tracer = options.traces.start(&tokio::runtime::Handle::current())?;
        let config = mosec_gateway::Config {
            address: options.address.clone(),
            port: options.port,
            http: options.http.clone(),
            tracer: tracer.clone(),
            default_job_store: Some(data_dir.join("jobs/jobs.db")),
            default_job_drain: JOB_DRAIN,
            spool_dir: Some(data_dir.to_path_buf()),
            ..Default::default()
        };
        let gateway = identity(Role::Gateway, "gateway")?;
        let ports = mosec_gateway::Ports::bind(&config).await?;
        let gateway = mosec_gateway::Service::new(
            ports,
            config,
            control_plane_addresses.clone(),
            &gateway,
            Some(source("gateway")),
        )?;
        let devices = mosec_node_agent::gpus::declared_or_detected(options.gpus.clone());
        let host_capacity = host::capacity();
        let mut agents = Vec::new();
        for number in 1..=options.agents {
            let name = format!("node-{number}");
            let mut config = mosec_node_agent::Config::new(NodeId::new(&name)?);
            // Each GPU belongs to one agent.
            let is_assigned = |index: usize| index % usize::from(options.agents) == usize::from(number - 1);
            let devices = devices
                .iter()
                .enumerate()
                .filter(|(index, _)| is_assigned(*index));
            config.devices = devices.map(|(_, device)| device.clone()).collect();
            config.python.clone_from(&options.python);
            config.tracer.clone_from(&tracer);
            // Workers inherit all variables, because the user who starts the cluster also wrote the code that it runs.
            config.inherited_env = mosec_provision::inherited_env::InheritedEnv::All;
            config.container_runtime = mosec_provision::containers::Runtime::find();
            config.log_limits = Some(mosec_node_agent::LogLimits::default());
            let agent = mosec_node_agent::AgentOptions {
                // All parts start and stop together, so there is no need to store the topology.
                host_resources: HostResources::acquire((Ipv4Addr::LOCALHOST, 0).into(), None, None, None)
                    .await?
                    .with_metrics_in(gateway.metrics(), &name)?,
                control_plane: control_plane_addresses.clone(),
                labels: BTreeMap::new(),
                capacity: agent_capacity(&host_capacity, options.agents),
                config,
                code_dir: Some(data_dir.join("code").join(&name)),
                identity: identity(Role::Agent, &name)?.into(),
                identity_source: Some(source(&name)),
            };
            let agent = mosec_node_agent::Service::build(agent).await;
            agents.push((
                name.clone(),
                agent.with_context(|| format!("{name} cannot start"))?,
            ));
        }
        let config = ControlPlaneConfig {
            data_dir: Some(data_dir.join("state")),
            security: Security::Tls(Box::new(identity(Role::ControlPlane, "control-plane")?)),
            cert_issuer: Some(CertificateIssuer::new(ca, DEFAULT_CERT_TTL)),
            identity_source: Some(source("control-plane")),
            keyring: options.keyring.clone(),
            has_only_local_agents: true,
            // The user who deploys also owns this cluster, so `--max-bundle-size` is the only limit to raise.
            bundles: BundleLimits {
                max_bytes: mosec_bundle::MAX_BYTES,
                ..BundleLimits::default()
            },
            ..ControlPlaneConfig::single(CLUSTER)
        };
        let control_plane =
            ControlPlane::build_on(listener, config, &mosec_telemetry::MetricsRegistry::default())
                .await
                .context("the control plane cannot start")?;
        let gateway_address = gateway.local_addr()?;
        Ok(Self {
            control_plane,
            agents,
            gateway,
            gateway_address,
            gateway_scheme: options.http.scheme(),
            operator,
            operator_source: source("operator"),
            lock,
        })
    }

    /// Returns the URL of the gateway, such as `http://127.0.0.1:8000`.
    pub(crate) fn url(&self) -> String {
        let gateway_address = mosec_os::port::local_address(self.gateway_address);
        format!("{}://{gateway_address}", self.gateway_scheme)
    }

    /// Returns the address of the gateway's admin port, if there is one.
    pub(crate) fn admin_address(&self) -> std::io::Result<Option<SocketAddr>> {
        self.gateway.admin_addr()
    }

    /// Returns the address of the control plane, as `host:port`.
    pub(crate) fn control_plane_address(&self) -> String {
        self.control_plane.local_addr().to_string()
    }

    pub(crate) fn operator(&self) -> &Identity {
        &self.operator
    }

    /// Returns the directory with the identity of [`LocalCluster::operator`].
    pub(crate) fn operator_dir(&self) -> &PathBuf {
        &self.operator_source.dir
    }

    /// Runs until `stop` is cancelled or a part ends, then drains all parts.
    pub(crate) async fn run(self, stop: CancellationToken) -> anyhow::Result<()> {
        let ended = CancellationToken::new();
        let operator = LiveIdentity::from(&self.operator);
        let config = ClientConfig::live(vec![self.control_plane_address()], Some(operator.clone()));
        let client = ControlClient::new(config)?;
        tokio::spawn(renew_periodically(
            client,
            operator,
            self.operator_source,
            ended.clone(),
        ));
        let _lock = self.lock;
        let control_plane = self.control_plane;
        let control_plane = Part::start("control plane", &ended, |stop| async move {
            Ok(control_plane.run(stop).await?)
        });
        let agents: Vec<_> = self
            .agents
            .into_iter()
            .map(|(name, agent)| Part::start(name, &ended, |stop| agent.run(stop)))
            .collect();
        let gateway = self.gateway;
        let gateway = Part::start("gateway", &ended, |stop| gateway.run(stop));
        tokio::select! {
            () = stop.cancelled() => {}
            () = ended.cancelled() => {}
        }
        let is_unexpected = !stop.is_cancelled();
        let mut result = gateway.stop_and_wait().await;
        // Drain all agents at the same time.
        agents.iter().for_each(Part::stop);
        for agent in agents {
            result = result.and(agent.stop_and_wait().await);
        }
        result = result.and(control_plane.stop_and_wait().await);
        anyhow::ensure!(
            result.is_err() || !is_unexpected,
            "a part of the cluster ended unexpectedly"
        );
        result
    }
}

/// Running part of the cluster.
struct Part {
    name: String,
    stop: CancellationToken,
    task: JoinHandle<anyhow::Result<()>>,
}

impl Part {
    /// Starts a part. `ended` is cancelled when the part ends for any reason.
    fn start<F>(
        name: impl Into<String>,
        ended: &CancellationToken,
        run: impl FnOnce(CancellationToken) -> F,
    ) -> Self
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let stop = CancellationToken::new();
        let running = run(stop.clone());
        let guard = ended.clone().drop_guard();
        let task = tokio::spawn(async move {
            let _guard = guard;
            running.await
        });
        Self {
            name: name.into(),
            stop,
            task,
        }
    }

    fn stop(&self) {
        self.stop.cancel();
    }

    async fn stop_and_wait(self) -> anyhow::Result<()> {
        self.stop();
        let result = self
            .task
            .await
            .map_err(anyhow::Error::from)
            .and_then(|result| result);
        result.with_context(|| format!("{} failed", self.name))
    }
}

/// Divides the CPUs and memory of the host equally among the agents, so that they never offer more than the host has.
/// Unknown values stay zero, which means that there is no limit.
fn agent_capacity(host: &Capacity, agents: u16) -> Capacity {
    Capacity {
        cpus: host.cpus / u32::from(agents),
        memory: host.memory / u64::from(agents),
        ..Capacity::default()
    }
}

/// Excludes the data directory from Git and from the code that `mosectl deploy` packs. Keeps an existing file,
/// because the directory may be the user's project.
fn write_gitignore(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(".gitignore");
    if path.exists() {
        return Ok(());
    }
    durable::write(&path, b"*\n").with_context(|| format!("cannot write {}", path.display()))
}

/// Locks the data directory until the returned file is dropped. The control plane also locks its files, but it would
/// wait for the lock instead of returning an error.
fn lock_data_dir(data_dir: &Path) -> anyhow::Result<File> {
    let lock = mosec_files::lock::try_lock(&data_dir.join("lock"))?;
    lock.with_context(|| format!("{} is in use by another `mosectl up`", data_dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_divide_the_capacity_of_the_host() {
        let host = Capacity {
            cpus: 2000,
            memory: 8 << 30,
            ..Capacity::default()
        };
        let capacity = |agents| agent_capacity(&host, agents);
        assert_eq!((capacity(1).cpus, capacity(1).memory), (2000, 8 << 30));
        assert_eq!((capacity(4).cpus, capacity(4).memory), (500, 2 << 30));
        assert_eq!(agent_capacity(&Capacity::default(), 3), Capacity::default());
    }
}
