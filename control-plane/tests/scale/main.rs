//! Measures one leader with 1000 agents and 1000 autoscaled pipelines: deployments, scaling and the loss of a node.
//!
//! The leader is a real process. The agents and the gateway are simulated: they have real connections and reports, but no
//! workers or clients. Run it with `make scale`. `tests/RESULTS.md` has the results.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::{self, Child};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mosec_control_plane::LeaseTiming;
use mosec_control_plane::reconcile::placement::PlacementTracker;
use mosec_control_plane::reports::lease::Leases;
use mosec_control_plane::state::{Command, Model, apply};
use mosec_types::spec::PythonSource;
use mosec_types::topology::{NodeHealth, Phase};
use mosec_types::{
    Incarnation, NodeId, PipelineName, PipelineSpec, RouteSpec, StageIndex, StageSpec, Topology, WorkerStatus,
};
use mosec_wire::control::proto::control_plane_client::ControlPlaneClient;
use mosec_wire::control::proto::topology_update::Change as TopologyChange;
use mosec_wire::control::{
    ClientConfig, ControlClient, Heartbeats, MAX_MESSAGE_BYTES, Registration, endpoint, proto,
};
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

mod load;
#[path = "../../../tests/harness/loopback.rs"]
mod loopback;
#[path = "../sim/ready.rs"]
mod ready;

use loopback::unused_address;
use ready::ready_workers;

const AGENTS: usize = 1000;
const PIPELINES: usize = 1000;
/// Number of pipelines in each measurement.
const SAMPLE: usize = 100;
/// Replicas of each pipeline, in two stages.
const REPLICAS_PER_PIPELINE: u32 = 10;
/// Duration of the measurement of the idle cluster.
const IDLE_DURATION: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(900);
/// Number of the agent that is stopped.
const LOST_AGENT: usize = 7;

fn stage(name: &str, replicas: u32) -> StageSpec {
    StageSpec {
        replicas,
        max_replicas: Some(2 * replicas),
        ..StageSpec::new(name, "m", "C")
    }
}

fn pipeline(number: usize) -> PipelineSpec {
    let source = PythonSource {
        dir: "/srv".into(),
        ..Default::default()
    };
    let name = PipelineName::new(format!("p{number}")).unwrap();
    let stages = vec![
        stage("first", REPLICAS_PER_PIPELINE / 2),
        stage("last", REPLICAS_PER_PIPELINE / 2),
    ];
    PipelineSpec {
        routes: vec![RouteSpec {
            path: format!("/p{number}"),
            stages: vec![StageIndex(0), StageIndex(1)],
            ..RouteSpec::default()
        }],
        ..PipelineSpec::new(name, source, stages)
    }
}

fn node_name(number: usize) -> String {
    format!("node-{number:04}")
}

/// A control-plane process. Dropping it kills the process.
struct Member {
    child: Child,
    address: String,
    _dir: tempfile::TempDir,
}

impl Member {
    fn start() -> Self {
        let address = unused_address();
        let dir = tempfile::tempdir().unwrap();
        let child = process::Command::new(env!("CARGO_BIN_EXE_mosec-control-plane"))
            .args(["--cluster-id", "scale", "--insecure", "--log-level", "warning"])
            .args(["--node-grace", "1", "--listen", &address])
            .arg("--data-dir")
            .arg(dir.path())
            .spawn()
            .unwrap();
        Self {
            child,
            address,
            _dir: dir,
        }
    }

    /// Returns the CPU time used so far.
    fn cpu_time(&self) -> Duration {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap();
        let fields: Vec<_> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
        let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
        // A tick is 10 ms.
        Duration::from_millis(ticks * 10)
    }

    fn resident_mib(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))
            .unwrap();
        line.trim().trim_end_matches(" kB").trim().parse::<u64>().unwrap() / 1024
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A simulated agent.
struct Agent {
    /// Workers that its heartbeats report.
    workers: watch::Sender<Vec<WorkerStatus>>,
    stop: CancellationToken,
}

/// Updates that the watches of all agents have received.
#[derive(Default)]
struct UpdateCounts {
    bytes: AtomicU64,
    full_updates: AtomicU64,
    incremental_updates: AtomicU64,
}

fn start_agent(number: usize, address: &str, counts: Arc<UpdateCounts>, tasks: &TaskTracker) -> Agent {
    let client = ControlClient::new(ClientConfig::new(vec![address.to_owned()], None)).unwrap();
    let (workers, reported) = watch::channel(Vec::new());
    let stop = CancellationToken::new();
    let registration = Registration {
        id: NodeId::new(node_name(number)).unwrap(),
        incarnation: Incarnation(1),
        address: format!("10.0.0.1:{}", 1000 + number),
        labels: BTreeMap::new(),
        capacity: Default::default(),
    };
    let stopped = stop.clone();
    tasks.spawn(async move {
        let heartbeats = Heartbeats {
            node: registration,
            load: {
                let workers = reported.clone();
                Arc::new(move || load::of_agent(&workers.borrow()))
            },
            workers: reported,
            interval: Duration::from_secs(1),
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
        let workers = workers_by_node
            .remove(&NodeId::new(node_name(number)).unwrap())
            .unwrap_or_default();
        agent.workers.send_if_modified(|reported| {
            let differs = *reported != workers;
            *reported = workers;
            differs
        });
    }
}

/// Waits until the topology matches `condition`. Panics with `description` after a timeout.
async fn wait_for_topology(
    topology: &mut watch::Receiver<Arc<Topology>>,
    description: &str,
    condition: impl Fn(&Topology) -> bool,
) {
    let matching = topology.wait_for(|topology| condition(topology));
    tokio::time::timeout(TIMEOUT, matching)
        .await
        .expect(description)
        .unwrap();
}

fn replicas_on(topology: &Topology, node: &str) -> usize {
    let placements = topology
        .deployments
        .iter()
        .flat_map(|deployment| &deployment.placements);
    placements
        .filter(|placement| placement.node.as_str() == node)
        .count()
}

/// Plans new placements for the replicas of a lost node, without real processes. Returns the duration and the number of
/// decisions.
fn measure_planning() -> (Duration, usize) {
    let mut model = Model::default();
    let mut index = 0;
    let mut apply_command = |model: &mut Model, command: Command| {
        index += 1;
        apply(model, index, command.into())
    };
    for number in 0..AGENTS {
        let node = Command::RegisterNode {
            id: NodeId::new(node_name(number)).unwrap(),
            incarnation: Incarnation(1),
            address: "10.0.0.1:1".into(),
            labels: BTreeMap::new(),
            capacity: Default::default(),
            build: None,
        };
        apply_command(&mut model, node);
    }
    let (mut tracker, now) = (PlacementTracker::default(), Instant::now());
    let leases = Leases::take_over(LeaseTiming::default(), &model.nodes, now);
    for number in 0..PIPELINES {
        let deploy = Command::Deploy {
            spec: Arc::new(pipeline(number)),
            healthy_deadline_ms: 1000,
            origin: Default::default(),
            is_limited: false,
        };
        apply_command(&mut model, deploy);
        while let Some(placement) = tracker.next_placement(&model, &leases, now) {
            apply_command(&mut model, placement);
        }
    }
    let lost = Command::MarkNode {
        node: NodeId::new(node_name(LOST_AGENT)).unwrap(),
        incarnation: Incarnation(1),
        health: NodeHealth::Down,
    };
    apply_command(&mut model, lost);
    let (started, mut decisions) = (Instant::now(), 0);
    while let Some(placement) = tracker.next_placement(&model, &leases, now) {
        decisions += 1;
        apply_command(&mut model, placement);
    }
    assert_eq!(replicas_on(&model.topology(), &node_name(LOST_AGENT)), 0);
    (started.elapsed(), decisions)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: see tests/RESULTS.md"]
async fn one_leader_manages_1000_agents_with_10_000_replicas() {
    let (planning_time, decisions) = measure_planning();
    let member = Member::start();
    let tasks = TaskTracker::new();
    let counts = Arc::new(UpdateCounts::default());
    let agents: Vec<_> = (0..AGENTS)
        .map(|number| start_agent(number, &member.address, counts.clone(), &tasks))
        .collect();
    let client = ControlClient::new(ClientConfig::new(vec![member.address.clone()], None)).unwrap();
    let stop = CancellationToken::new();
    let mut topology = client.watch_topology(Topology::default(), &tasks, stop.clone());
    wait_for_topology(&mut topology, "all agents are registered", |topology| {
        topology.nodes.len() == AGENTS
    })
    .await;
    eprintln!("{AGENTS} agents are registered");

    let agents = Arc::new(agents);
    let (mut changes, reporters) = (topology.clone(), agents.clone());
    tasks.spawn(async move {
        while changes.changed().await.is_ok() {
            let current = changes.borrow_and_update().clone();
            report_replicas_as_ready(&current, &reporters);
        }
    });
    let (busy_pipelines, busy) = watch::channel(0);
    tasks.spawn(load::report_as_gateway(client.clone(), topology.clone(), busy));

    let (started, mut costs) = (Instant::now(), Vec::new());
    for first in (0..PIPELINES).step_by(SAMPLE) {
        let cpu_time = member.cpu_time();
        for number in first..first + SAMPLE {
            client.deploy(&pipeline(number), Some(TIMEOUT)).await.unwrap();
            let serves = |topology: &Topology| {
                topology
                    .deployments
                    .get(number)
                    .is_some_and(|it| it.phase == Phase::Serving)
            };
            wait_for_topology(&mut topology, "the pipeline serves", serves).await;
        }
        costs.push(member.cpu_time() - cpu_time);
        eprintln!("CPU time for each {SAMPLE} deployments: {costs:.1?}");
    }
    let (first_cost, last_cost) = (costs[0], costs[costs.len() - 1]);
    let deploy_duration = started.elapsed();
    let replicas: usize = topology
        .borrow()
        .deployments
        .iter()
        .map(|deployment| deployment.placements.len())
        .sum();
    eprintln!("{replicas} replicas are ready");
    assert_eq!(replicas, PIPELINES * REPLICAS_PER_PIPELINE as usize);

    // Measure the cluster under a constant load, which causes only reports.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (cpu_time, started) = (member.cpu_time(), Instant::now());
    tokio::time::sleep(IDLE_DURATION).await;
    let cores = (member.cpu_time() - cpu_time).as_secs_f64() / started.elapsed().as_secs_f64();

    // Each second, the load of two more pipelines rises.
    let (cpu_time, started) = (member.cpu_time(), Instant::now());
    let mut interval = tokio::time::interval(Duration::from_millis(500));
    for count in 1..=SAMPLE {
        interval.tick().await;
        busy_pipelines.send_replace(count);
    }
    wait_for_topology(&mut topology, "the busy pipelines have grown", |topology| {
        let grown = topology
            .deployments
            .iter()
            .filter(|it| it.placements.len() > REPLICAS_PER_PIPELINE as usize);
        grown.count() == SAMPLE
    })
    .await;
    let scaling_cores = (member.cpu_time() - cpu_time).as_secs_f64() / started.elapsed().as_secs_f64();
    let memory_mib = member.resident_mib();
    let (bytes, full_updates, incremental_updates) =
        (&counts.bytes, &counts.full_updates, &counts.incremental_updates);
    let bytes_before_loss = bytes.load(Ordering::Relaxed);

    // Stop one node.
    let lost_replicas = replicas_on(&topology.borrow(), &node_name(LOST_AGENT));
    let (cpu_time, lost) = (member.cpu_time(), Instant::now());
    agents[LOST_AGENT].stop.cancel();
    wait_for_topology(&mut topology, "the node is down", |topology| {
        topology
            .node(&NodeId::new(node_name(LOST_AGENT)).unwrap())
            .is_some_and(|node| node.health == NodeHealth::Down)
    })
    .await;
    let detection_time = lost.elapsed();
    wait_for_topology(&mut topology, "its replicas are on other nodes", |topology| {
        replicas_on(topology, &node_name(LOST_AGENT)) == 0
    })
    .await;
    let replacement_time = lost.elapsed() - detection_time;
    let cpu_time_after_loss = member.cpu_time() - cpu_time;
    let bytes_after_loss = bytes.load(Ordering::Relaxed) - bytes_before_loss;

    let mut text = String::from("# Scale test: 1000 agents and 10 000 replicas\n\n");
    let mut row = |measurement: &str, result: String| writeln!(text, "| {measurement} | {result} |").unwrap();
    row("Measurement", "Result".into());
    row("---", "---".into());
    row("Agents, each with a lease and a watch", AGENTS.to_string());
    row(
        "Replicas, in two stages per pipeline",
        format!("{replicas} in {PIPELINES} pipelines"),
    );
    row(
        "Time until all pipelines serve, deployed one after another",
        format!("{deploy_duration:.1?}"),
    );
    row(
        "Leader: CPU cores under constant load (1000 heartbeats per second with 10 workers each)",
        format!("{cores:.3}"),
    );
    row(
        "Leader: CPU cores while two pipelines grow each second",
        format!("{scaling_cores:.3}"),
    );
    row(
        "Leader: CPU time for the first and the last 100 deployments",
        format!("{first_cost:.1?}, {last_cost:.1?}"),
    );
    row("Leader: memory", format!("{memory_mib} MiB"));
    row(
        "Data sent to watches before the loss of a node",
        format!("{} MiB", bytes_before_loss >> 20),
    );
    row(
        "Messages to watches: full topologies, incremental changes",
        format!("{full_updates:?}, {incremental_updates:?}"),
    );
    row("Replicas of the lost node", lost_replicas.to_string());
    row(
        "Time from the node's last heartbeat until it was marked as down (3 s and a grace period of 1 s)",
        format!("{detection_time:.1?}"),
    );
    row(
        "Time from marking the node as down until all its replicas were placed on other nodes",
        format!("{replacement_time:.2?}"),
    );
    row(
        "Leader: CPU time from the loss until all replicas were placed, including heartbeats and watches",
        format!("{cpu_time_after_loss:.2?}"),
    );
    row(
        "Time for planning the new placements, measured separately",
        format!("{planning_time:.3?} for {decisions} decisions"),
    );
    row(
        "Data sent to watches from the loss until all replicas were placed",
        format!("{} KiB", bytes_after_loss >> 10),
    );
    eprintln!("{text}");

    stop.cancel();
    drop(busy_pipelines);
    for agent in agents.iter() {
        agent.stop.cancel();
    }
    tasks.close();
    tasks.wait().await;
    assert!(last_cost <= 2 * first_cost, "{costs:?}");
    let cores = cores.max(scaling_cores);
    assert!(cores < 0.5, "the leader uses {cores} CPU cores");
    assert!(
        planning_time < Duration::from_secs(1),
        "planning takes {planning_time:?}"
    );
}
