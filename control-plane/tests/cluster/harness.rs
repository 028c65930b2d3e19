//! Starts, stops and restarts control-plane members in this process, with short timeouts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mosec_api::proto::control_plane_client::ControlPlaneClient;
use mosec_api::{ClientConfig, ControlClient, ControlError, endpoint, proto};
use mosec_control_plane::{Config, ControlPlane, RaftTiming, RunError, Security};
use mosec_scheduler::reports::lease::LeaseTiming;
use mosec_telemetry::{MetricsRegistry, render};
use mosec_tests::unused_address;
pub use mosec_tests::{TIMEOUT, wait_for};
use mosec_tls::{ClusterCa, Identity, Role};
use mosec_types::spec::PythonSource;
use mosec_types::topology::{Deployment, Node, Phase};
use mosec_types::{NodeId, PipelineName, PipelineSpec, Revision, StageSpec, Topology};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::Channel;

pub const LEASES: LeaseTiming = LeaseTiming {
    suspect_after: Duration::from_millis(900),
    down_after: Duration::from_millis(900),
    takeover_grace: Duration::from_millis(1500),
};
/// Heartbeat interval: a third of the lease.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(300);

pub struct Cluster {
    configs: BTreeMap<u64, Config>,
    running: BTreeMap<u64, Member>,
    pub ca: Option<ClusterCa>,
    dir: TempDir,
}

struct Member {
    stop: CancellationToken,
    registry: MetricsRegistry,
    health: Box<dyn Fn() -> Result<(), String> + Send + Sync>,
    task: JoinHandle<Result<(), RunError>>,
}

impl Cluster {
    pub async fn start(members: u64) -> Self {
        Self::start_with(members, None, |_| {}).await
    }

    pub async fn start_secure(members: u64) -> Self {
        Self::start_with(members, Some(ClusterCa::create().unwrap()), |_| {}).await
    }

    /// Starts a cluster whose members have the configuration that `edit` changes. Uses plain text if `ca` is `None`.
    pub async fn start_with(members: u64, ca: Option<ClusterCa>, edit: impl Fn(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut listeners = BTreeMap::new();
        for member in 1..=members {
            // No other process can take this address while the member is stopped.
            listeners.insert(member, TcpListener::bind(unused_address()).await.unwrap());
        }
        let address = |listener: &TcpListener| listener.local_addr().unwrap();
        let initial_members: BTreeMap<_, _> = listeners
            .iter()
            .map(|(&id, l)| (id, address(l).to_string()))
            .collect();
        let mut cluster = Self {
            configs: BTreeMap::new(),
            running: BTreeMap::new(),
            ca,
            dir,
        };
        for (member, listener) in listeners {
            let mut config = Config {
                member,
                listen: address(&listener),
                initial_members: initial_members.clone(),
                data_dir: Some(cluster.dir.path().join(member.to_string())),
                raft: RaftTiming {
                    heartbeat: Duration::from_millis(50),
                    snapshot_every: 2000,
                },
                leases: LEASES,
                ..Config::single("test")
            };
            if let Some(ca) = &cluster.ca {
                let identity = ca.issue(Role::ControlPlane, &format!("member-{member}")).unwrap();
                config.security = Security::Tls(Box::new(identity));
            }
            edit(&mut config);
            cluster.configs.insert(member, config);
            cluster.run_member(member, listener).await;
        }
        cluster
    }

    /// Starts a member that is not part of the cluster yet. It contacts the members `seeds`.
    pub async fn start_new_member(&mut self, member: u64, seeds: &[u64]) {
        let listener = TcpListener::bind(unused_address()).await.unwrap();
        let template = self.configs.values().next().unwrap().clone();
        let mut config = Config {
            member,
            listen: listener.local_addr().unwrap(),
            initial_members: BTreeMap::new(),
            seeds: seeds.iter().map(|&seed| self.address(seed).to_string()).collect(),
            data_dir: Some(self.dir.path().join(member.to_string())),
            ..template
        };
        if let Some(ca) = &self.ca {
            let identity = ca.issue(Role::ControlPlane, &format!("member-{member}")).unwrap();
            config.security = Security::Tls(Box::new(identity));
        }
        self.configs.insert(member, config);
        self.run_member(member, listener).await;
    }

    /// Waits until a member stops by itself, and returns the error.
    pub async fn wait_until_stopped(&mut self, member: u64) -> RunError {
        let running = self.running.remove(&member).unwrap();
        let result = tokio::time::timeout(TIMEOUT, running.task).await;
        result.expect("the member should stop").unwrap().unwrap_err()
    }

    /// Adds a member, and waits until the change is complete.
    pub async fn add_member(&self, client: &ControlClient, member: u64) -> Result<(), ControlError> {
        let address = self.address(member).to_string();
        complete_change(async || client.add_member(member, &address).await).await
    }

    /// Removes a member, and waits until the change is complete.
    pub async fn remove_member(&self, client: &ControlClient, member: u64) -> Result<(), ControlError> {
        complete_change(async || client.remove_member(member).await).await
    }

    async fn run_member(&mut self, member: u64, listener: TcpListener) {
        let (stop, registry) = (CancellationToken::new(), MetricsRegistry::default());
        let node = ControlPlane::build_on(listener, self.configs[&member].clone(), &registry)
            .await
            .unwrap();
        let health = Box::new(node.health());
        let task = tokio::spawn(node.run(stop.clone()));
        let running = Member {
            stop,
            registry,
            health,
            task,
        };
        self.running.insert(member, running);
    }

    pub async fn stop(&mut self, member: u64) {
        let running = self.running.remove(&member).unwrap();
        running.stop.cancel();
        running.task.await.unwrap().unwrap();
    }

    pub async fn restart(&mut self, member: u64) {
        let listener = TcpListener::bind(self.configs[&member].listen).await.unwrap();
        self.run_member(member, listener).await;
    }

    pub async fn restart_without_data(&mut self, member: u64) {
        self.stop(member).await;
        self.delete_data(member);
        self.restart(member).await;
    }

    /// Changes the configuration of a stopped member.
    pub fn configure(&mut self, member: u64, edit: impl FnOnce(&mut Config)) {
        edit(self.configs.get_mut(&member).unwrap());
    }

    /// Starts a stopped member that is expected to fail. Returns the error with its causes.
    pub async fn startup_error(&self, member: u64) -> String {
        let config = self.configs[&member].clone();
        let error = ControlPlane::build(config, &MetricsRegistry::default())
            .await
            .err()
            .unwrap();
        format!("{:#}", anyhow::Error::from(error))
    }

    /// Deletes the data directory of a stopped member.
    pub fn delete_data(&self, member: u64) {
        std::fs::remove_dir_all(self.configs[&member].data_dir.as_ref().unwrap()).unwrap();
    }

    /// Returns the directory with a member's code bundles.
    pub fn bundle_dir(&self, member: u64) -> PathBuf {
        self.configs[&member].data_dir.as_ref().unwrap().join("bundles")
    }

    /// Issues a certificate of a secure cluster.
    pub fn issue(&self, role: Role, name: &str) -> Identity {
        self.ca.as_ref().unwrap().issue(role, name).unwrap()
    }

    pub fn members(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    pub fn address(&self, member: u64) -> SocketAddr {
        self.configs[&member].listen
    }

    /// Returns the reason if a member is unhealthy.
    pub fn health_problem(&self, member: u64) -> Option<String> {
        (self.running[&member].health)().err()
    }

    /// Returns a member's metrics in the format of its admin endpoint, without the prefix of their names.
    pub fn metrics(&self, member: u64) -> Vec<String> {
        let text = render(&[&self.running[&member].registry]);
        let lines = text
            .lines()
            .filter_map(|line| line.strip_prefix("mosec_control_plane_"));
        lines.map(str::to_owned).collect()
    }

    /// Returns the value of a member's gauge.
    pub fn gauge(&self, member: u64, name: &str) -> f64 {
        let families = self.running[&member].registry.registry().gather();
        let family = families
            .iter()
            .find(|family| family.name() == format!("mosec_control_plane_{name}"))
            .unwrap();
        family.get_metric()[0].get_gauge().get_value()
    }

    /// Waits for a leader and returns its number.
    pub async fn leader(&self) -> u64 {
        let leading = || {
            self.members()
                .into_iter()
                .find(|&member| self.gauge(member, "leader") > 0.0)
        };
        wait_for("a leader", || std::future::ready(leading())).await
    }

    pub async fn followers(&self) -> Vec<u64> {
        let leader = self.leader().await;
        self.members()
            .into_iter()
            .filter(|&member| member != leader)
            .collect()
    }

    /// Returns a client that knows the addresses of these members.
    pub fn client(&self, members: &[u64]) -> ControlClient {
        self.client_as(
            members,
            self.ca.as_ref().map(|ca| ca.issue(Role::Admin, "test").unwrap()),
        )
    }

    /// Like [`Cluster::client`], but with another identity.
    pub fn client_as(&self, members: &[u64], identity: Option<Identity>) -> ControlClient {
        let endpoints = members
            .iter()
            .map(|&member| self.address(member).to_string())
            .collect();
        connect(endpoints, identity, TIMEOUT)
    }

    /// Sends one request to deploy `spec` to a member, without retries. See [`deploy_request`] for `seq`.
    pub async fn deploy_once(&self, member: u64, spec: &PipelineSpec, seq: u64) -> tonic::Result<u64> {
        let reply = self
            .service(member, None)
            .deploy(deploy_request(spec, seq))
            .await?;
        Ok(reply.into_inner().revision)
    }

    /// Returns a plain gRPC client of one member.
    pub fn service(&self, member: u64, identity: Option<&Identity>) -> ControlPlaneClient<Channel> {
        ControlPlaneClient::new(endpoint::channel(&self.address(member).to_string(), identity).unwrap())
    }
}

/// Watches the topology until it is dropped.
pub struct Watch {
    pub topology: watch::Receiver<Arc<Topology>>,
    _cancel: tokio_util::sync::DropGuard,
}

impl Watch {
    pub fn new(client: &ControlClient) -> Self {
        Self::start(client, Topology::default())
    }

    pub fn start(client: &ControlClient, initial: Topology) -> Self {
        let cancel = CancellationToken::new();
        let topology = client.watch_topology(initial, &TaskTracker::new(), cancel.clone());
        Self {
            topology,
            _cancel: cancel.drop_guard(),
        }
    }

    /// Waits for a topology that matches `condition`.
    pub async fn wait_for_topology(
        &mut self,
        description: &str,
        condition: impl Fn(&Topology) -> bool,
    ) -> Arc<Topology> {
        let waited =
            tokio::time::timeout(TIMEOUT, self.topology.wait_for(|topology| condition(topology))).await;
        let found = waited.ok().map(|topology| topology.unwrap().clone());
        found.unwrap_or_else(|| {
            panic!(
                "timed out waiting for {description}: {:#?}",
                self.topology.borrow()
            )
        })
    }

    /// Waits until a revision matches `condition`.
    pub async fn wait_for_revision(
        &mut self,
        revision: Revision,
        condition: impl Fn(&Deployment) -> bool,
    ) -> Deployment {
        let description = format!("revision {revision} in the expected state");
        let topology = self
            .wait_for_topology(&description, |topology| {
                topology.deployment(revision).is_some_and(&condition)
            })
            .await;
        topology.deployment(revision).unwrap().clone()
    }

    pub async fn wait_until_serving(&mut self, revision: Revision) {
        let is_serving = |deployment: &Deployment| deployment.phase == Phase::Serving;
        self.wait_for_revision(revision, is_serving).await;
    }

    pub async fn wait_for_deployments(&mut self, count: usize) {
        let matches = |topology: &Topology| topology.deployments.len() == count;
        self.wait_for_topology("the number of deployments", matches).await;
    }

    /// Waits until a node matches `condition`.
    pub async fn wait_for_node(&mut self, id: &str, condition: impl Fn(&Node) -> bool) -> Arc<Topology> {
        let id = NodeId::new(id).unwrap();
        self.wait_for_topology(&format!("node {id} in the expected state"), |topology| {
            topology.node(&id).is_some_and(&condition)
        })
        .await
    }
}

/// Like [`wait_for`], for a condition without a value.
pub async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    wait_for(description, || async { condition().then_some(()) }).await;
}

/// Returns a client of the members at these addresses.
pub fn connect(addresses: Vec<String>, identity: Option<Identity>, call_timeout: Duration) -> ControlClient {
    let mut config = ClientConfig::new(addresses, identity);
    config.call_timeout = call_timeout;
    ControlClient::new(config).unwrap()
}

/// Returns a pipeline with one stage and the route `/NAME`.
pub fn pipeline(name: &str, replicas: u32) -> PipelineSpec {
    let source = PythonSource {
        dir: "/srv".into(),
        main: Some("server.py".into()),
        ..Default::default()
    };
    let stage = StageSpec {
        replicas,
        ..StageSpec::new("Echo_1", "__main__", "Echo")
    };
    let mut spec = PipelineSpec::new(PipelineName::new(name).unwrap(), source, vec![stage]);
    spec.routes[0].path = format!("/{name}");
    spec
}

/// Repeats a membership change until it is complete.
pub async fn complete_change(
    take_step: impl AsyncFn() -> Result<proto::MemberChange, ControlError>,
) -> Result<(), ControlError> {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let change = take_step().await?;
        if change.done {
            return Ok(());
        }
        assert!(tokio::time::Instant::now() < deadline, "{}", change.waits_for);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns a request to deploy `spec`. Requests with the same `seq` count as repetitions of one request.
pub fn deploy_request(spec: &PipelineSpec, seq: u64) -> proto::DeployRequest {
    let dedup = proto::Dedup {
        client: "a-client".into(),
        seq,
    };
    proto::DeployRequest {
        spec: Some(spec.into()),
        dedup: Some(dedup),
        ..Default::default()
    }
}

pub fn register_request(node: &str) -> proto::RegisterNodeRequest {
    proto::RegisterNodeRequest {
        id: node.into(),
        incarnation: 1,
        address: "a:1".into(),
        ..Default::default()
    }
}
