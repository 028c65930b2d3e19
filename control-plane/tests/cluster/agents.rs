//! Tests of nodes and their workers: leases, rollouts and placement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mosec_api::{ControlClient, HeartbeatError, Heartbeats, LogRequest, Registration, proto};
use mosec_control_plane::Config;
use mosec_types::topology::NodeHealth::{Down, Suspect, Up};
use mosec_types::topology::Phase;
use mosec_types::{
    Incarnation, NodeId, ReplicaId, Revision, StageIndex, StageKey, WorkerState, WorkerStatus,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::harness::{Cluster, HEARTBEAT_INTERVAL, LEASES, TIMEOUT, Watch, pipeline, register_request};

/// A simulated agent without real workers.
pub(crate) struct Agent {
    workers: watch::Sender<Vec<WorkerStatus>>,
    /// Requests that members send to the agent.
    pub(crate) log_requests: mpsc::Receiver<LogRequest>,
    stop: CancellationToken,
    task: JoinHandle<Result<(), HeartbeatError>>,
}

impl Agent {
    pub(crate) fn start(client: &ControlClient, name: &str, incarnation: u64) -> Self {
        let (workers, reported) = watch::channel(Vec::new());
        let stop = CancellationToken::new();
        let node = Registration {
            id: NodeId::new(name).unwrap(),
            incarnation: Incarnation(incarnation),
            ended: None,
            address: format!("{name}:7443"),
            labels: BTreeMap::new(),
            capacity: Default::default(),
        };
        let (client, cancel) = (client.clone(), stop.clone());
        let (sender, log_requests) = mpsc::channel(4);
        let heartbeats = Heartbeats {
            metrics_address: None,
            preparations: Default::default(),
            finished_runs: Default::default(),
            stopping_gpus: Default::default(),
            templates: Default::default(),
            peers: None,
            leaves_on_stop: false,
            load: Arc::new(Default::default),
            node,
            workers: reported,
            interval: HEARTBEAT_INTERVAL,
            linked: None,
            unreachable: Arc::new(Vec::new),
            log_requests: sender,
            acknowledged: watch::Sender::new(None),
        };
        let task = tokio::spawn(async move { client.run_heartbeats(heartbeats, cancel).await });
        Self {
            workers,
            log_requests,
            stop,
            task,
        }
    }

    /// Reports the state of a replica. `failure` is the number of failed starts and the last error.
    pub(crate) fn report(
        &self,
        revision: Revision,
        replica: u32,
        state: WorkerState,
        failure: Option<(u32, &str)>,
    ) {
        let status = WorkerStatus {
            stage: StageKey {
                revision,
                stage: StageIndex(0),
            },
            replica: ReplicaId(replica),
            state,
            pid: Some(4242),
            restarts: 0,
            failed_starts: failure.map_or(0, |(count, _)| count),
            failing: None,
            flaky: false,
            warnings: Vec::new(),
            unused_gpus: Vec::new(),
            last_error: failure.map(|(_, error)| error.to_owned()),
            usage: None,
            start: None,
            rank: None,
        };
        self.workers.send_modify(|workers| workers.push(status));
    }

    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_move_to_another_node_if_their_node_fails() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client(&[1, 2, 3]);
    let mut watch = Watch::new(&client);
    let (a, b) = (Agent::start(&client, "a", 1), Agent::start(&client, "b", 1));
    watch.wait_for_node("a", |node| node.health == Up).await;
    watch
        .wait_for_node("b", |node| node.health == Up && node.address == "b:7443")
        .await;

    let revision = client.deploy(&pipeline("p", 2), None).await.unwrap();
    let placed = watch
        .wait_for_revision(revision, |deployment| deployment.placements.len() == 2)
        .await;
    assert_eq!(
        placed.nodes_of(StageIndex(0)).len(),
        2,
        "replicas are spread over both nodes"
    );
    let replica_on = |name: &str| {
        let placement = placed.placements.iter().find(|it| it.node.as_str() == name);
        placement.unwrap().replica.0
    };
    a.report(revision, replica_on("a"), WorkerState::Ready, None);
    b.report(revision, replica_on("b"), WorkerState::Starting, None);
    let status = client.status().await.unwrap();
    assert_eq!(
        status.deployments[0].deployment.as_ref().unwrap().phase,
        1,
        "the revision is still starting"
    );
    b.workers
        .send_modify(|workers| workers[0].state = WorkerState::Ready);
    watch.wait_until_serving(revision).await;
    let status = client.status().await.unwrap();
    assert!(
        status
            .nodes
            .iter()
            .all(|node| node.workers.len() == 1 && node.last_contact_ms.is_some()),
        "{status:?}"
    );

    b.stop().await;
    let topology = watch.wait_for_node("b", |node| node.health == Suspect).await;
    assert_eq!(
        topology.deployment(revision).unwrap().placements,
        placed.placements,
        "a suspect node keeps its replicas"
    );
    watch.wait_for_node("b", |node| node.health == Down).await;
    let is_only_on_a = |deployment: &mosec_types::topology::Deployment| {
        deployment.placements.len() == 2 && deployment.placements.iter().all(|p| p.node.as_str() == "a")
    };
    let moved = watch.wait_for_revision(revision, is_only_on_a).await;
    assert_eq!(moved.phase, Phase::Serving);

    let b = Agent::start(&client, "b", 2);
    watch
        .wait_for_node("b", |node| {
            node.health == Up && node.incarnation == Incarnation(2)
        })
        .await;
    b.stop().await;
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revision_that_cannot_start_fails_and_the_previous_one_keeps_serving() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client(&[1]);
    let mut watch = Watch::new(&client);
    let agent = Agent::start(&client, "a", 1);
    let good = client.deploy(&pipeline("p", 1), None).await.unwrap();
    agent.report(good, 1, WorkerState::Ready, None);
    watch.wait_until_serving(good).await;

    let bad = client.deploy(&pipeline("p", 1), None).await.unwrap();
    let traceback = "Traceback (most recent call last):\nModuleNotFoundError: No module named 'torch'";
    agent.report(bad, 1, WorkerState::BackOff, Some((3, traceback)));
    let failed = watch
        .wait_for_revision(bad, |deployment| !deployment.phase.needs_replicas())
        .await;
    let reason = format!("stage Echo_1 replica 1 on node a failed to start 3 times: {traceback}");
    assert_eq!(
        (failed.phase, failed.placements),
        (Phase::Failed { reason }, vec![])
    );
    assert_eq!(
        watch.topology.borrow().deployment(good).unwrap().phase,
        Phase::Serving
    );

    let slow = client
        .deploy(&pipeline("p", 1), Some(Duration::from_millis(300)))
        .await
        .unwrap();
    let late = watch
        .wait_for_revision(slow, |deployment| !deployment.phase.needs_replicas())
        .await;
    let Phase::Failed { reason } = late.phase else {
        panic!("not failed")
    };
    assert_eq!(
        reason,
        "not healthy within 300ms: stage Echo_1 replica 1 on node a has no worker"
    );

    let better = client.deploy(&pipeline("p", 1), None).await.unwrap();
    agent.report(better, 1, WorkerState::Ready, None);
    watch.wait_until_serving(better).await;
    agent.workers.send_replace(Vec::new());
    watch
        .wait_for_topology("the removal of the replaced revision", |topology| {
            topology.deployment(good).is_none()
        })
        .await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_keeps_its_lease_when_the_leader_changes() {
    // Gives the agent enough time to find the new leader, even on a busy machine.
    let mut cluster = Cluster::start_with(3, None, |config| config.leases.takeover_grace = TIMEOUT).await;
    let client = cluster.client(&[1, 2, 3]);
    let agent = Agent::start(&client, "a", 1);
    let mut watch = Watch::new(&client);
    watch.wait_for_node("a", |node| node.health == Up).await;
    // A new cluster logs its format and then its history, which would also change the version.
    let registered = watch
        .wait_for_topology("a history", |topology| topology.history.is_some())
        .await;
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    // The new leader has no `last_contact_ms` for the node until it receives a heartbeat.
    let last_contact = || async {
        let status = client.status().await.ok()?;
        status.nodes[0]
            .last_contact_ms
            .filter(|_| status.leader != leader)
    };
    crate::harness::wait_for("a heartbeat to the new leader", last_contact).await;
    assert_eq!(
        watch.topology.borrow().version,
        registered.version,
        "the node must not become suspect"
    );
    agent.stop().await;
}

/// Stopping and starting a simulated agent with the same incarnation only replaces its stream of heartbeats.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_cannot_take_a_node_between_two_streams_of_heartbeats() {
    for has_election in [false, true] {
        let slow_leases = |config: &mut Config| config.leases.suspect_after = TIMEOUT;
        let mut cluster = Cluster::start_with(1, None, slow_leases).await;
        let client = cluster.client(&[1]);
        let original = Agent::start(&client, "a", 1);
        let last_contact = async || client.status().await.ok()?.nodes.first()?.last_contact_ms;
        crate::harness::wait_for("a heartbeat", last_contact).await;
        original.stop().await;
        if has_election {
            cluster.stop(1).await;
            cluster.restart(1).await;
            client.status().await.unwrap();
        }
        let copy = Agent::start(&client, "a", 2);
        let mut watch = Watch::new(&client);
        let taken = watch.wait_for_node("a", |node| node.incarnation == Incarnation(2));
        assert!(tokio::time::timeout(LEASES.takeover_grace, taken).await.is_err());
        let original = Agent::start(&client, "a", 1);
        let result = tokio::time::timeout(TIMEOUT, copy.task).await.unwrap().unwrap();
        assert!(matches!(result, Err(HeartbeatError::Copy(_))), "{result:?}");

        // A restart that names the ended run does not wait for the lease.
        original.stop().await;
        let restart = proto::RegisterNodeRequest {
            incarnation: 3,
            ended_incarnation: Some(1),
            ..register_request("a")
        };
        let mut service = cluster.service(1, None);
        let registered = tokio::time::timeout(TIMEOUT / 2, service.register_node(restart)).await;
        registered.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_keeps_its_node_until_it_stops() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client(&[1]);
    let mut watch = Watch::new(&client);
    let older = Agent::start(&client, "a", 1);
    watch
        .wait_for_node("a", |node| node.incarnation == Incarnation(1))
        .await;
    let last_contact = async || client.status().await.ok()?.nodes[0].last_contact_ms;
    crate::harness::wait_for("a heartbeat", last_contact).await;
    let copy = Agent::start(&client, "a", 2);
    let result = tokio::time::timeout(TIMEOUT, copy.task).await.unwrap().unwrap();
    assert!(matches!(result, Err(HeartbeatError::Copy(_))), "{result:?}");
    older.stop().await;
    let newer = Agent::start(&client, "a", 2);
    watch
        .wait_for_node("a", |node| node.incarnation == Incarnation(2))
        .await;
    let late = Agent::start(&client, "a", 1);
    let result = tokio::time::timeout(TIMEOUT, late.task).await.unwrap().unwrap();
    assert!(matches!(result, Err(HeartbeatError::Replaced(_))), "{result:?}");
    newer.stop().await;
}
