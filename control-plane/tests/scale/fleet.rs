//! Simulated agents and a simulated gateway, connected to a real leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mosec_api::proto::control_plane_client::ControlPlaneClient;
use mosec_api::proto::topology_update::Change as TopologyChange;
use mosec_api::{ClientConfig, ControlClient, Heartbeats, MAX_MESSAGE_BYTES, Registration, endpoint, proto};
use mosec_tests::{Cluster, Options, cpu_time, resident_memory};
use mosec_types::topology::Phase;
use mosec_types::{Incarnation, NodeId, PipelineSpec, Topology, WorkerStatus};
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::load;
use crate::ready::ready_workers;

const TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct Fleet {
    pub(crate) cluster: Cluster,
    pub(crate) agents: Arc<Vec<Agent>>,
    pub(crate) counts: Arc<UpdateCounts>,
    pub(crate) topology: watch::Receiver<Arc<Topology>>,
    /// Number of pipelines with a high load.
    pub(crate) busy_pipelines: watch::Sender<usize>,
    pub(crate) client: ControlClient,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Fleet {
    /// Returns when all agents have registered.
    pub(crate) async fn start(agent_count: usize) -> Self {
        Self::start_with(Options::only_members(1), agent_count).await
    }

    /// Like [`Fleet::start`]. The agents connect to the first member.
    pub(crate) async fn start_with(mut options: Options, agent_count: usize) -> Self {
        options
            .member_env
            .extend([("MOSEC_LOG_LEVEL", "warning"), ("MOSEC_NODE_GRACE", "1")]);
        // A busy machine must not cause an election.
        options.member_env.push(("MOSEC_RAFT_HEARTBEAT_MS", "1000"));
        let cluster = Cluster::start(options).await.unwrap();
        let address = cluster.member_address(1);
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let counts = Arc::new(UpdateCounts::default());
        let start = |number| start_agent(number, &address, counts.clone(), &tasks, stop.child_token());
        let agents: Arc<Vec<_>> = Arc::new((0..agent_count).map(start).collect());
        let client = cluster.control_client().unwrap();
        let topology = client.watch_topology(Topology::default(), &tasks, stop.clone());
        let mut this = Self {
            cluster,
            agents,
            counts,
            topology,
            busy_pipelines: watch::Sender::new(0),
            client,
            stop,
            tasks,
        };
        this.wait_for("all agents are registered", |it| it.nodes.len() == agent_count)
            .await;
        let (mut changes, agents) = (this.topology.clone(), this.agents.clone());
        this.tasks.spawn(async move {
            while changes.changed().await.is_ok() {
                let current = changes.borrow_and_update().clone();
                report_replicas_as_ready(&current, &agents);
            }
        });
        let (client, busy) = (this.client.clone(), this.busy_pipelines.subscribe());
        this.tasks
            .spawn(load::report_as_gateway(client, this.topology.clone(), busy));
        this
    }

    /// Deploys a new pipeline, and waits until it serves.
    pub(crate) async fn deploy(&mut self, spec: &PipelineSpec) {
        self.client.deploy(spec, Some(TIMEOUT)).await.unwrap();
        self.wait_for("the pipeline serves", |topology| {
            let newest = topology.deployments.last();
            newest.is_some_and(|it| it.spec.name == spec.name && it.phase == Phase::Serving)
        })
        .await;
    }

    /// Waits until the topology matches `condition`. Panics with `description` after a timeout.
    pub(crate) async fn wait_for(&mut self, description: &str, condition: impl Fn(&Topology) -> bool) {
        let matching = self.topology.wait_for(|topology| condition(topology));
        tokio::time::timeout(TIMEOUT, matching)
            .await
            .expect(description)
            .unwrap();
    }

    pub(crate) async fn stop(self) {
        self.stop.cancel();
        drop(self.busy_pipelines);
        self.tasks.close();
        self.tasks.wait().await;
        self.cluster.clean_up();
    }

    /// Returns the CPU time that the leader has used so far.
    pub(crate) fn cpu_time(&self) -> Duration {
        cpu_time(self.cluster.members[&1].pid()).unwrap()
    }

    pub(crate) fn resident_mib(&self) -> u64 {
        resident_memory(self.cluster.members[&1].pid()).unwrap() >> 20
    }
}

pub(crate) fn node_id(number: usize) -> NodeId {
    NodeId::new(format!("node-{number:04}")).unwrap()
}

/// A simulated agent.
pub(crate) struct Agent {
    /// Workers that its heartbeats report.
    workers: watch::Sender<Vec<WorkerStatus>>,
    pub(crate) stop: CancellationToken,
}

/// Updates that the watches of all agents have received.
#[derive(Default)]
pub(crate) struct UpdateCounts {
    pub(crate) bytes: AtomicU64,
    pub(crate) full_updates: AtomicU64,
    pub(crate) incremental_updates: AtomicU64,
}

fn start_agent(
    number: usize,
    address: &str,
    counts: Arc<UpdateCounts>,
    tasks: &TaskTracker,
    stop: CancellationToken,
) -> Agent {
    let client = ControlClient::new(ClientConfig::new(vec![address.to_owned()], None)).unwrap();
    let (workers, reported) = watch::channel(Vec::new());
    let registration = Registration {
        id: node_id(number),
        incarnation: Incarnation(1),
        ended: None,
        address: format!("10.0.0.1:{}", 1000 + number),
        labels: BTreeMap::new(),
        capacity: Default::default(),
    };
    let stopped = stop.clone();
    tasks.spawn(async move {
        let heartbeats = Heartbeats {
            metrics_address: None,
            preparations: Default::default(),
            finished_runs: Default::default(),
            stopping_gpus: Default::default(),
            templates: Default::default(),
            peers: None,
            leaves_on_stop: false,
            node: registration,
            load: {
                let workers = reported.clone();
                Arc::new(move || load::of_agent(&workers.borrow()))
            },
            workers: reported,
            interval: Duration::from_secs(1),
            linked: None,
            unreachable: Arc::new(Vec::new),
            log_requests: mpsc::channel(1).0,
            acknowledged: watch::Sender::new(None),
        };
        client.run_heartbeats(heartbeats, stopped).await.unwrap();
    });
    let (address, stopped) = (address.to_owned(), stop.clone());
    tasks.spawn(async move {
        tokio::select! {
            () = count_updates(&address, &counts) => {}
            () = stopped.cancelled() => {}
        }
    });
    Agent { workers, stop }
}

/// Watches the topology and counts the updates.
async fn count_updates(address: &str, counts: &UpdateCounts) {
    let mut client = ControlPlaneClient::new(endpoint::channel(address, None).unwrap())
        .max_decoding_message_size(MAX_MESSAGE_BYTES);
    let request = proto::WatchTopologyRequest::default();
    // Retries, because the member may not accept connections yet.
    let mut updates = loop {
        match client.watch_topology(request).await {
            Ok(updates) => break updates.into_inner(),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    };
    while let Ok(Some(update)) = updates.message().await {
        counts
            .bytes
            .fetch_add(update.encoded_len() as u64, Ordering::Relaxed);
        let count = match update.change {
            Some(TopologyChange::Full(_)) => &counts.full_updates,
            _ => &counts.incremental_updates,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }
}

/// Makes each agent report all its replicas as ready.
fn report_replicas_as_ready(topology: &Topology, agents: &[Agent]) {
    let mut workers_by_node = ready_workers(topology);
    for (number, agent) in agents.iter().enumerate() {
        let workers = workers_by_node.remove(&node_id(number)).unwrap_or_default();
        agent.workers.send_if_modified(|reported| {
            let differs = *reported != workers;
            *reported = workers;
            differs
        });
    }
}
