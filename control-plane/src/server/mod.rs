//! Assembles and runs a control-plane member.
//!
//! The gRPC server offers the public API and Raft on one port, so that each member has a single address. Access depends
//! on the caller's certificate, see [`crate::access`].

mod run;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mosec_api::raft::raft_server::RaftServer;
use mosec_api::{ClientConfig, ControlClient, EndpointError, IdentitySource, MAX_MESSAGE_BYTES};
use mosec_scheduler::state::Model;
use mosec_telemetry::{HostProbe, MetricsRegistry, register_identity, register_process};
use mosec_tls::LiveIdentity;
use mosec_types::units::to_millis;
use openraft::{BasicNode, SnapshotPolicy};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::Router;
use tower::layer::util::{Identity as NoLayer, Stack};

pub use self::run::{RunError, bootstrap};
use crate::access::layer::AccessLayer;
use crate::access::revocation::Revocations;
use crate::api::Api;
use crate::api::cluster::members::MissingBundles;
use crate::api::cluster::targets::Discovery;
use crate::api::credentials::join::MAX_JOINS;
use crate::api::jobs::JobTasks;
use crate::api::logs::relay::Relay;
use crate::api::reports::waiting_keys::WaitingKeys;
use crate::api::routing::ApiService;
use crate::api::watch::cache::WatchCache;
use crate::backup;
use crate::bundles::Bundles;
use crate::bundles::files::BundleFiles;
use crate::bundles::memory::MemoryBundles;
use crate::bundles::reconciler::BundleReconciler;
use crate::bundles::store::{BundleStore, StoreError};
use crate::config::{Config, ConfigError};
use crate::leader::SharedLeaderState;
use crate::leader::reconciler::Reconciler;
use crate::metrics::Metrics;
use crate::metrics::health::Health;
use crate::metrics::monitor::Monitor;
use crate::raft::Raft;
use crate::raft::copies::{Copies, Process};
use crate::raft::election::ElectionTiming;
use crate::raft::handle::RaftHandle;
use crate::raft::leader_contact::LeaderContact;
use crate::raft::members::MembershipChanger;
use crate::raft::peers::Peers;
use crate::raft::recovery::{OtherMembers, Recovery};
use crate::raft::store::blocking::Blocking;
use crate::raft::store::kv::{KvError, LogKv};
use crate::raft::store::log_store::{LogStore, OpenError, Owner};
use crate::raft::store::memory_kv::MemoryKv;
use crate::raft::store::sled_kv::SledKv;
use crate::raft::store::snapshot::{SnapshotDir, SnapshotError};
use crate::raft::store::state_machine::{RestoreError, Snapshots, StateMachine};
use crate::raft::transport::inbox::Inbox;
use crate::raft::transport::network::Network;
use crate::raft::transport::service::RaftService;

/// How long a restarted member waits for the previous process to release the log store.
const STORE_LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a write to reach a majority.
pub const QUORUM_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval of HTTP/2 pings. Clients that do not respond within the timeout are disconnected.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent calls and streams per connection. Clients need only a few.
const MAX_STREAMS: u32 = 256;

/// The member could not be started.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("invalid configuration")]
    Config(#[from] ConfigError),
    #[error("cannot listen on {address}")]
    Bind {
        address: SocketAddr,
        source: std::io::Error,
    },
    #[error("cannot open the log in the data directory {}", dir.display())]
    Log { dir: PathBuf, source: OpenError },
    #[error("cannot open the log store in the data directory {}", dir.display())]
    Kv { dir: PathBuf, source: KvError },
    #[error("the data directory {} is in use by another member: set a different --data-dir for each member", .0.display())]
    InUse(PathBuf),
    #[error("cannot open the snapshots")]
    Snapshots(#[from] SnapshotError),
    #[error("cannot open the code bundles")]
    Bundles(#[from] StoreError),
    #[error("cannot restore the state")]
    Restore(#[from] RestoreError),
    #[error("a restore into {} was interrupted: run `mosectl restore` again", .0.display())]
    UnfinishedRestore(PathBuf),
    #[error("cannot start raft: {0}")]
    Raft(String),
    #[error("cannot register the metrics")]
    Metrics(#[from] prometheus::Error),
    #[error(
        "the certificate authority in --ca-dir did not issue this member's certificate: use the certificate authority of this cluster"
    )]
    WrongCa,
    #[error("cannot use the addresses of the other members")]
    Peers(#[from] EndpointError),
    #[error("startup was interrupted")]
    Interrupted(#[from] tokio::task::JoinError),
}

/// A member that is ready to run, with its port bound.
pub struct ControlPlane {
    address: SocketAddr,
    listener: TcpListener,
    router: Router<Stack<AccessLayer, NoLayer>>,
    api: Api,
    /// Client and directory for renewing the identity.
    renewal: Option<(ControlClient, IdentitySource)>,
    reconciler: Reconciler,
    /// The cache for watch streams, and the cluster state that updates it.
    watch_cache: (Arc<WatchCache>, watch::Receiver<Arc<Model>>),
    bundle_reconciler: BundleReconciler,
    monitor: Monitor,
    shutdown: CancellationToken,
    inbox: Inbox,
    others: OtherMembers<Network>,
    heartbeat: Duration,
    /// The initial members, if this member bootstraps the cluster.
    bootstrap_members: Option<BTreeMap<u64, BasicNode>>,
}

impl ControlPlane {
    /// Opens the store and binds the address. Registers the metrics in `registry`.
    pub async fn build(config: Config, registry: &MetricsRegistry) -> Result<Self, BuildError> {
        let address = config.listen;
        let listener = TcpListener::bind(address)
            .await
            .map_err(|source| BuildError::Bind { address, source })?;
        Self::build_on(listener, config, registry).await
    }

    /// Like [`ControlPlane::build`], but uses a listener that is already bound, instead of binding
    /// `config.listen`.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub fn build_on(
        listener: TcpListener,
        config: Config,
        registry: &MetricsRegistry,
    ) -> BoxFuture<'_, Result<Self, BuildError>> {
        Box::pin(Self::assemble(listener, config, registry))
    }

    async fn assemble(
        listener: TcpListener,
        mut config: Config,
        registry: &MetricsRegistry,
    ) -> Result<Self, BuildError> {
        config.validate()?;
        let address = listener.local_addr().map_err(|source| BuildError::Bind {
            address: config.listen,
            source,
        })?;
        if config.initial_members.is_empty() && config.seeds.is_empty() {
            config.initial_members.insert(config.member, address.to_string());
        }
        if let Some(issuer) = &config.cert_issuer
            && !config
                .security
                .identity()
                .is_some_and(|identity| issuer.has_one_of(identity.authorities()))
        {
            return Err(BuildError::WrongCa);
        }
        register_process(registry, "control-plane")?;
        let metrics = Metrics::register(registry)?;
        let (log, machine, model) = open_storage(&config).await?;
        let identity = config.security.identity().map(LiveIdentity::from);
        if let Some(identity) = &identity {
            register_identity(registry, identity)?;
        }
        let peers = Arc::new(Peers::new(config.initial_members.clone(), identity.clone()));
        let leader_contact = Arc::new(LeaderContact::default());
        let renewal = match (&identity, config.identity_source.clone()) {
            (Some(identity), Some(source)) => {
                let addresses = config
                    .initial_members
                    .values()
                    .chain(&config.seeds)
                    .cloned()
                    .collect();
                let client = ControlClient::new(ClientConfig::live(addresses, Some(identity.clone())))?;
                Some((client, source))
            }
            _ => None,
        };
        let network = Network {
            cluster_id: config.cluster_id.clone(),
            from: config.member,
            process: Process::new(address),
            peers: peers.clone(),
            leader_contact: leader_contact.clone(),
        };
        let raft_config = Arc::new(raft_config(&config)?);
        let raft = Raft::new(config.member, raft_config, network.clone(), log.clone(), machine).await;
        let raft = raft.map_err(|error| BuildError::Raft(error.to_string()))?;
        peers.set_raft_metrics(raft.metrics());
        let lease = ElectionTiming::lease(config.raft.heartbeat);
        let handle = RaftHandle {
            raft,
            member: config.member,
            peers,
            quorum_timeout: QUORUM_TIMEOUT,
            change_lock: Arc::default(),
            lease,
            model: model.clone(),
        };
        let leadership = Arc::new(SharedLeaderState::default());
        let store = open_bundles(&config).await?;
        let bundles = Bundles::new(store, config.bundles, config.member, handle.peers.clone());
        let shutdown = CancellationToken::new();
        let watch_cache = Arc::new(WatchCache::default());
        let api = Api {
            cluster_id: config.cluster_id.clone(),
            handle: handle.clone(),
            model: model.clone(),
            leadership: leadership.clone(),
            watch_cache: watch_cache.clone(),
            healthy_deadline: config.healthy_deadline,
            has_only_local_agents: config.has_only_local_agents,
            cert_issuer: config.cert_issuer.clone(),
            revocations: Revocations {
                identity: identity.clone(),
                model: model.clone(),
            },
            keyring: config.keyring.clone(),
            join_permits: Arc::new(Semaphore::new(MAX_JOINS)),
            comparison_lock: Arc::default(),
            members: MembershipChanger {
                cluster_id: config.cluster_id.clone(),
                handle: handle.clone(),
                describer: network.clone(),
                bundles: MissingBundles {
                    bundles: bundles.clone(),
                    model: model.clone(),
                },
            },
            bundles: bundles.clone(),
            relay: Relay::default(),
            job_tasks: JobTasks::default(),
            waiting_keys: WaitingKeys::default(),
            host: HostProbe::start([("data", config.data_dir.as_deref())]),
            metrics: metrics.clone(),
            shutdown: shutdown.clone(),
        };
        let inbox = Inbox {
            raft: handle.raft.clone(),
            leader_contact,
            recovery: Arc::new(Recovery::new(log.is_catching_up())),
            formats: config.formats,
            unsupported_format: Arc::default(),
        };
        let health = Health {
            handle: handle.clone(),
            leader_contact: inbox.leader_contact.clone(),
            recovery: inbox.recovery.clone(),
        };
        let raft_service = RaftService {
            inbox: inbox.clone(),
            cluster_id: config.cluster_id.clone(),
            member: config.member,
            network: network.clone(),
            copies: Copies::default(),
            model: model.clone(),
            has_ca_key: config.cert_issuer.is_some(),
            secrets_keys: config.keyring.ids(),
            admin: config.admin,
        };
        Ok(Self {
            address,
            listener,
            router: router(api.clone(), raft_service),
            api,
            renewal,
            bootstrap_members: bootstrap_members(&config),
            others: OtherMembers {
                describer: network.clone(),
                cluster_id: config.cluster_id.clone(),
                member: config.member,
                initial_members: initial_nodes(&config),
                seeds: config.seeds.clone(),
            },
            inbox,
            heartbeat: config.raft.heartbeat,
            monitor: Monitor {
                handle: handle.clone(),
                health,
                leadership: leadership.clone(),
                metrics,
                log,
            },
            watch_cache: (watch_cache, model.clone()),
            bundle_reconciler: BundleReconciler {
                bundles,
                handle: handle.clone(),
                model: model.clone(),
            },
            reconciler: Reconciler {
                handle,
                model,
                leadership,
                timing: config.leases,
            },
            shutdown,
        })
    }

    /// Returns the address that the member listens on.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns a function that checks the health of the running member. The function is cheap, and returns
    /// the reason if the member is unhealthy.
    pub fn health(&self) -> impl Fn() -> Result<(), String> + Send + Sync + 'static {
        let health = self.monitor.health.clone();
        move || health.check()
    }

    /// Returns a function that lists all processes of the cluster for the HTTP service discovery of Prometheus.
    pub fn targets(&self) -> impl Fn() -> BoxFuture<'static, Result<String, String>> + Send + Sync + 'static {
        let discovery = Arc::new(Discovery::new(self.api.clone()));
        move || {
            let discovery = discovery.clone();
            Box::pin(async move { discovery.render().await })
        }
    }
}

async fn open_storage(
    config: &Config,
) -> Result<(LogStore, StateMachine, watch::Receiver<Arc<Model>>), BuildError> {
    let owner = Owner {
        cluster_id: config.cluster_id.clone(),
        member: config.member,
    };
    let (data_dir, formats) = (config.data_dir.clone(), config.formats);
    mosec_tasks::spawn_blocking(move || {
        let (kv, snapshots) = match &data_dir {
            Some(dir) => open_files(dir)?,
            None => (
                Arc::new(MemoryKv::default()) as Arc<dyn LogKv>,
                Snapshots::Memory(Default::default()),
            ),
        };
        let (machine, model) = StateMachine::open_on(Blocking::Threads, snapshots, formats)?;
        let log = LogStore::open_on(
            Blocking::Threads,
            kv,
            &owner,
            formats,
            Some(machine.last_snapshot()),
        );
        let dir = data_dir.unwrap_or_default();
        let log = log.map_err(|source| BuildError::Log { dir, source })?;
        Ok((log, machine, model))
    })
    .await?
}

async fn open_bundles(config: &Config) -> Result<Arc<dyn BundleStore>, BuildError> {
    let Some(dir) = config.data_dir.clone() else {
        return Ok(Arc::new(MemoryBundles::default()));
    };
    let opened = mosec_tasks::spawn_blocking(move || BundleFiles::open(&dir.join("bundles"))).await?;
    Ok(Arc::new(opened?))
}

fn open_files(dir: &Path) -> Result<(Arc<dyn LogKv>, Snapshots), BuildError> {
    if dir.join(backup::UNFINISHED_MARKER).exists() {
        return Err(BuildError::UnfinishedRestore(dir.to_owned()));
    }
    // The lock of the log store protects the whole directory.
    let kv = SledKv::open(&dir.join("log"), STORE_LOCK_TIMEOUT).map_err(|error| match error {
        KvError::InUse => BuildError::InUse(dir.to_owned()),
        source => BuildError::Kv {
            dir: dir.to_owned(),
            source,
        },
    })?;
    let snapshots = SnapshotDir::open(&dir.join("snapshots"))?;
    Ok((Arc::new(kv), Snapshots::Dir(snapshots)))
}

/// Converts a member's configuration to that of openraft.
pub fn raft_config(config: &Config) -> Result<openraft::Config, BuildError> {
    let timing = config.raft;
    let config = openraft::Config {
        cluster_name: config.cluster_id.clone(),
        heartbeat_interval: to_millis(timing.heartbeat),
        // `crate::raft::election` starts elections instead of openraft. openraft still uses the minimum as
        // the time limit of a vote, and the maximum as the leader's lease.
        enable_elect: false,
        election_timeout_min: to_millis(timing.heartbeat * 3),
        election_timeout_max: to_millis(ElectionTiming::lease(timing.heartbeat)),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_every),
        // Members that are a little behind catch up from the log. Others get a snapshot.
        max_in_snapshot_log_to_keep: timing.snapshot_every / 2,
        replication_lag_threshold: timing.snapshot_every * 2,
        // The chunk size is well below the maximum size of a message. The default timeout of 200 ms per chunk
        // is too short for a busy disk.
        snapshot_max_chunk_size: 1024 * 1024,
        install_snapshot_timeout: 10_000,
        ..Default::default()
    };
    config
        .validate()
        .map_err(|error| BuildError::Raft(error.to_string()))
}

fn router(api: Api, raft: RaftService) -> Router<Stack<AccessLayer, NoLayer>> {
    let mut server = Server::builder()
        .layer(AccessLayer(api.revocations.clone()))
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        // Calls that expire while this member pauses must not close the connection of the others.
        .http2_max_pending_accept_reset_streams(Some(4 * MAX_STREAMS as usize))
        .max_concurrent_streams(MAX_STREAMS);
    let api = ApiService(Arc::new(api));
    let raft = RaftServer::new(raft)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    server.add_service(api).add_service(raft)
}

/// Returns the initial members if this member has the lowest number and therefore bootstraps the cluster.
fn bootstrap_members(config: &Config) -> Option<BTreeMap<u64, BasicNode>> {
    let (&lowest, _) = config.initial_members.first_key_value()?;
    (lowest == config.member).then(|| initial_nodes(config))
}

fn initial_nodes(config: &Config) -> BTreeMap<u64, BasicNode> {
    let node = |(&id, address): (&u64, &String)| (id, BasicNode::new(address));
    config.initial_members.iter().map(node).collect()
}
