//! Connects a node agent with its cluster: heartbeats and the topology from the control plane, and links from upstreams.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mosec_api::{
    ClientConfig, ControlClient, ControlError, HeartbeatError, Heartbeats, IdentitySource, Registration,
    TopologyCache, host_of, reachable_address, renew_periodically,
};
use mosec_dispatch::{DispatchMetrics, Links, Registry};
use mosec_files::temp::LockedDir;
use mosec_link::transport::{LinkSettings, ListenerConfig, QuicConnector, QuicListener, ResetSecret};
use mosec_provision::code::{CodeStore, FetchBundle};
use mosec_provision::containers::Containers;
use mosec_provision::isolation::Isolation;
use mosec_provision::model_files::{ModelStore, ModelStoreConfig};
use mosec_provision::secrets::{FetchSecrets, FilesRoot, NodeKey, SecretError, SecretStore};
use mosec_tasks::boxed;
use mosec_telemetry::{Admin, HostProbe, now_unix_ms, register_identity, register_process};
use mosec_tls::{LiveIdentity, Role};
use mosec_types::load::LoadReport;
use mosec_types::reach::MAX_UNREACHABLE;
use mosec_types::spec::{CONTAINERS_LABEL, HOST_NETWORK_LABEL};
use mosec_types::{Capacity, Topology};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::agent::Agent;
use crate::cluster::health::{HEARTBEAT_INTERVAL, check_health, register_lease};
use crate::cluster::incarnation;
use crate::cluster::leave::Departure;
use crate::cluster::prepare::prepare_stages;
use crate::cluster::registration::keep_registered;
use crate::config::Config;
use crate::gpus;
use crate::host::claim::{DataDir, HostResources};
use crate::host::memory_limit::prepare_memory_limits;
use crate::logs::publish_logs;
use crate::pool::credit_windows::Upstream;
use crate::upstream::server::serve_link;

/// Maximum number of log requests that wait. Members of the control plane repeat the requests that exceed it.
const MAX_LOG_REQUESTS: usize = 64;

/// Options of a node agent in a cluster.
pub struct AgentOptions {
    pub config: Config,
    pub host_resources: HostResources,
    /// Addresses of the members of the control plane, as `host:port`.
    pub control_plane: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// Processors and memory for replicas. The GPUs are those of [`Config::devices`].
    pub capacity: Capacity,
    /// Directory for code and Python environments. Defaults to the data directory. Without either, a temporary directory is
    /// used.
    pub code_dir: Option<PathBuf>,
    pub identity: LiveIdentity,
    /// Directory of the certificate, which the agent renews before it expires. If `None`, it is not renewed.
    pub identity_source: Option<IdentitySource>,
}

/// A node agent of a cluster. It has opened its ports, and connects to the cluster when it runs.
pub struct Service {
    agent: Agent,
    listener: QuicListener,
    links: Links,
    control: ControlClient,
    node: Registration,
    /// Time of the last acknowledged heartbeat.
    acknowledged: watch::Sender<Option<Instant>>,
    admin: Option<Admin>,
    /// Maximum time to wait for replicas to move at a shutdown. If `None`, the node stays in the cluster.
    leave_timeout: Option<Duration>,
    topology_cache: Option<TopologyCache>,
    saved_topology: Topology,
    host: HostProbe,
    /// The certificate to renew, and its directory.
    identity_to_renew: Option<(LiveIdentity, IdentitySource)>,
    /// Deleted when the agent has stopped.
    _temp_code_dir: Option<LockedDir>,
    /// Locked until the agent has stopped.
    _data_dir: Option<DataDir>,
}

impl Service {
    /// Creates an agent that accepts links, but is not registered with the control plane yet.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub fn build(options: AgentOptions) -> BoxFuture<'static, anyhow::Result<Self>> {
        Box::pin(Self::assemble(options))
    }

    async fn assemble(options: AgentOptions) -> anyhow::Result<Self> {
        // Shared memory has a name only for some microseconds. If a process is killed during this time, the memory remains.
        match mosec_shm_ring::remove_stale_segments(&options.config.arena.shm.prefix) {
            Ok(0) => {}
            Ok(segments) => tracing::info!(segments, "removed shared memory of ended processes"),
            Err(error) => tracing::debug!(%error, "cannot list /dev/shm"),
        }
        prepare_memory_limits();
        let HostResources {
            socket,
            address,
            admin,
            metrics,
            data_dir,
        } = options.host_resources;
        register_process(&metrics, "agent")?;
        register_identity(&metrics, &options.identity)?;
        let acknowledged = watch::Sender::new(None);
        register_lease(&metrics, acknowledged.subscribe())?;
        let registry = Registry::new(DispatchMetrics::new(&metrics)?);
        let data_path = data_dir.as_ref().map(|dir| dir.path.clone());
        let topology_cache = data_path
            .as_ref()
            .map(|path| TopologyCache::open(path, &options.identity))
            .transpose()?;
        let saved_topology = topology_cache
            .as_ref()
            .map(TopologyCache::load)
            .unwrap_or_default();
        let incarnation = incarnation::at_start(&options.config.node, &saved_topology, now_unix_ms());
        let mut listener = ListenerConfig::new(&options.identity, incarnation);
        let identity_dir = options
            .identity_source
            .as_ref()
            .map(|source| source.dir.as_path());
        if let Some(dir) = identity_dir {
            // The directory may be read-only. The secret then changes with the key of the identity.
            match ResetSecret::load_or_create(dir) {
                Ok(secret) => listener.reset_secret = secret,
                Err(error) => tracing::warn!(
                    error = mosec_types::text::with_causes(&error),
                    "cannot use the stored secret for resetting links"
                ),
            }
        }
        let listener = QuicListener::from_socket(socket, listener)?;
        let container_runtime = options.config.container_runtime;
        let mut labels = options.labels;
        labels.extend(container_runtime.map(|it| (CONTAINERS_LABEL.into(), it.name().into())));
        if options.config.containers_host_network {
            labels.insert(HOST_NETWORK_LABEL.into(), "true".into());
        }
        let node = Registration {
            id: options.config.node.clone(),
            incarnation,
            ended: data_dir.as_ref().and_then(|dir| dir.replace_run(incarnation)),
            address,
            labels,
            capacity: options.capacity,
        };
        let connector = QuicConnector::new(&options.identity, LinkSettings::default())?;
        let links = Links::new(Arc::new(connector), registry.clone());
        let config = ClientConfig::live(options.control_plane, Some(options.identity.clone()));
        let control = ControlClient::new(config).context("invalid control-plane addresses")?;
        let secrets = SecretStore::open(
            fetch_secrets_from(control.clone()),
            NodeKey::load(identity_dir, &options.identity.current()),
            data_path.as_deref(),
            FilesRoot::choose(options.config.isolation.as_ref().map(Isolation::hidden_temp_dir)),
        );
        let (code_dir, temp_code_dir) = match options.code_dir.or_else(|| data_path.clone()) {
            Some(dir) => (dir, None),
            None => {
                let user = rustix::process::geteuid().as_raw();
                let dir = LockedDir::replace_abandoned(&std::env::temp_dir(), "mosec-agent-", user);
                let dir = dir.context("cannot create a temporary directory for code")?;
                (dir.path().to_owned(), Some(dir))
            }
        };
        let host = HostProbe::start([("data", data_path.as_deref()), ("code", Some(&*code_dir))]);
        let code = CodeStore::open(
            &code_dir,
            options.config.inherited_env.clone(),
            options.config.isolation.clone(),
            std::env::var("CONDA_OVERRIDE_CUDA")
                .ok()
                .or_else(gpus::cuda_version),
            fetch_bundles_from(control.clone()),
        );
        let code =
            code.with_context(|| format!("cannot store code in the directory {}", code_dir.display()))?;
        let mut agent = Agent::build(options.config, registry, &metrics)?;
        agent.code = Some(code);
        let models_dir = code_dir.join("model-files");
        let bytes = agent.metrics.model_cache_bytes.clone();
        let models_config = ModelStoreConfig {
            cache_bytes: agent.config.model_cache_bytes,
            is_isolated: agent.config.isolation.is_some(),
            python: agent.config.python.clone(),
            inherited_env: agent.config.inherited_env.clone(),
            s3_credentials_for: agent.config.s3_credentials_for.clone(),
        };
        let models = ModelStore::open(&models_dir, models_config, control.clone(), bytes);
        agent.models =
            Some(models.with_context(|| format!("cannot use the directory {}", models_dir.display()))?);
        agent.secrets = Some(secrets);
        if let Some((runtime, identity_dir)) = container_runtime.zip(identity_dir) {
            let lasting_dir = temp_code_dir.is_none().then_some(&*code_dir);
            let is_isolated = agent.config.isolation.is_some();
            let containers = Containers::open(
                runtime,
                identity_dir,
                lasting_dir,
                is_isolated,
                &agent.config.python,
            );
            agent.containers = Some(containers?);
        }
        Ok(Self {
            agent,
            listener,
            links,
            control,
            node,
            acknowledged,
            admin,
            leave_timeout: None,
            topology_cache,
            saved_topology,
            host,
            identity_to_renew: options.identity_source.map(|source| (options.identity, source)),
            _temp_code_dir: temp_code_dir,
            _data_dir: data_dir,
        })
    }

    /// Returns the address at which gateways and other agents reach this agent, as `host:port`.
    pub fn address(&self) -> &str {
        &self.node.address
    }

    /// Makes the agent leave the cluster at its shutdown, after it has waited up to `timeout` for its replicas to move.
    pub(crate) fn with_leave_timeout(self, leave_timeout: Option<Duration>) -> Self {
        Self {
            leave_timeout,
            ..self
        }
    }

    /// Serves until `stop`. Then asks upstreams to send no further batches, finishes those that have arrived, and stops the
    /// workers.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub fn run(self, stop: CancellationToken) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(self.serve(stop))
    }

    async fn serve(self, signal: CancellationToken) -> anyhow::Result<()> {
        let agent = self.agent;
        let control = self.control;
        let acknowledged = self.acknowledged;
        let tasks = TaskTracker::new();
        // Cancelled after the workers have stopped. Until then, the agent sends heartbeats, and the admin endpoint responds.
        let done = CancellationToken::new();
        let incarnation = watch::Sender::new(self.node.incarnation);
        let has_saved_topology = self.saved_topology.version > 0;
        let topology = control.watch_topology(self.saved_topology, &tasks, done.clone());
        if let Some(cache) = self.topology_cache {
            tasks.spawn(cache.save_changes(topology.clone(), done.clone()));
        }
        let departure = self.leave_timeout.map(|timeout| Departure {
            control: control.clone(),
            node: self.node.id.clone(),
            incarnation: incarnation.subscribe(),
            timeout,
            topology: topology.clone(),
            workers: agent.workers(),
            acknowledged: acknowledged.subscribe(),
        });
        let stop = match departure.clone() {
            Some(departure) => {
                let stop = CancellationToken::new();
                let stopper = stop.clone();
                tasks.spawn(boxed(stop.clone().run_until_cancelled_owned(async move {
                    signal.cancelled().await;
                    departure.move_replicas().await;
                    stopper.cancel();
                })));
                stop
            }
            None => signal,
        };
        let admin_address = self.admin.as_ref().map(Admin::local_addr).transpose()?;
        let metrics_address =
            admin_address.map(|bound| reachable_address(bound, host_of(&self.node.address)));
        if let Some(admin) = self.admin {
            let acknowledged = acknowledged.subscribe();
            let stop = stop.clone();
            let check = move || {
                let has_registered = acknowledged.borrow().is_some();
                check_health(has_registered, has_saved_topology, stop.is_cancelled())
            };
            tasks.spawn(admin.with_health(check).run(done.clone()));
        }
        if let Some((identity, source)) = self.identity_to_renew {
            tasks.spawn(renew_periodically(
                control.clone(),
                identity,
                source,
                done.clone(),
            ));
        }
        let (log_requests, received_log_requests) = mpsc::channel(MAX_LOG_REQUESTS);
        let this_agent = (self.node.id.clone(), incarnation.subscribe());
        let logs = agent.logs.clone();
        tasks.spawn(boxed(publish_logs(
            logs,
            control.clone(),
            this_agent,
            received_log_requests,
            done.clone(),
        )));
        let outages = self.links.outages();
        let heartbeat_task = {
            let (measured, host) = (agent.clone(), self.host);
            let heartbeats = Heartbeats {
                node: self.node,
                workers: agent.workers(),
                interval: HEARTBEAT_INTERVAL,
                linked: Some(outages.linked()),
                unreachable: Arc::new(move || outages.list(MAX_UNREACHABLE)),
                load: Arc::new(move || LoadReport {
                    host: Some(host.report()),
                    ..measured.sample_load()
                }),
                log_requests,
                acknowledged,
                metrics_address,
                leaves_on_stop: departure.is_some(),
                preparations: Default::default(),
                finished_runs: agent.finished_runs.clone(),
                stopping_gpus: agent.stopping_gpus.clone(),
                templates: agent.templates.clone(),
                peers: Some(Arc::new(agent.clone())),
            };
            let prepare = prepare_stages(agent.clone(), topology.clone(), heartbeats.preparations.clone());
            tasks.spawn(boxed(stop.clone().run_until_cancelled_owned(prepare)));
            let stop = stop.clone();
            let done = done.clone();
            let devices = agent.devices.subscribe();
            let topology = topology.clone();
            tasks.spawn(boxed(async move {
                let result =
                    keep_registered(&control, heartbeats, incarnation, devices, topology, done).await;
                // The control plane no longer accepts this agent, so it must not run workers.
                if result.is_err() {
                    stop.cancel();
                }
                result
            }))
        };
        let evict = CancellationToken::new();
        let agent_task =
            mosec_tasks::spawn(agent.clone().run(topology, Some(self.links), stop.clone(), evict));
        serve_links(&agent, &self.listener, &stop).await;
        agent_task.await.context("the reconciler failed")?;
        self.listener.shutdown().await;
        done.cancel();
        tasks.close();
        tasks.wait().await;
        match heartbeat_task.await.context("the heartbeat task failed")? {
            // A copy that kept trying would get the node as soon as the original restarts or pauses.
            Err(copy @ HeartbeatError::Copy(_)) => return Err(copy).context(mosec_telemetry::NoRestart),
            result => result.context("the lease was lost")?,
        }
        // This comes after the last heartbeat, which would register the node again.
        if let Some(departure) = departure {
            departure.remove_node().await;
        }
        Ok(())
    }
}

/// Returns a function that downloads bundles from the control plane.
fn fetch_bundles_from(control: ControlClient) -> FetchBundle {
    Arc::new(move |id| {
        let control = control.clone();
        async move {
            let bytes = control.get_bundle(&id, mosec_bundle::MAX_BYTES).await;
            bytes.map_err(|error| error.to_string())
        }
        .boxed()
    })
}

/// Returns a function that gets the secrets of a stage from the control plane.
fn fetch_secrets_from(control: ControlClient) -> FetchSecrets {
    Arc::new(move |stage| {
        let control = control.clone();
        async move {
            let values = control.get_secrets(stage).await.map_err(|error| match error {
                ControlError::Unavailable { .. } => SecretError::Unavailable(error.to_string()),
                _ => SecretError::Rejected(error.to_string()),
            })?;
            let values = values.into_iter();
            Ok(values
                .map(|(name, value)| (name, value.expose().to_vec()))
                .collect())
        }
        .boxed()
    })
}

/// Serves the links of upstreams until `stop`, and then waits until they have finished.
async fn serve_links(agent: &Agent, listener: &QuicListener, stop: &CancellationToken) {
    let links = TaskTracker::new();
    loop {
        let connection = tokio::select! {
            connection = listener.accept() => connection,
            () = stop.cancelled() => break,
        };
        let Some(connection) = connection else { break };
        let peer = connection.peer.clone();
        let upstream = match peer.role {
            Role::Gateway => Upstream::Gateway,
            _ => Upstream::Agent,
        };
        let agent = agent.clone();
        let stop = stop.clone();
        links.spawn(async move {
            tracing::info!(peer = %peer.name, role = peer.role.name(), "upstream connected");
            let error = serve_link(agent, connection, upstream, stop).await;
            tracing::info!(peer = %peer.name, role = peer.role.name(), %error, "upstream disconnected");
        });
    }
    links.close();
    if tokio::time::timeout(agent.drain_timeout(), links.wait())
        .await
        .is_err()
    {
        tracing::warn!("drain timeout expired with batches in flight");
    }
}
