//! Limits the heap allocations for a small request on its whole path, from the gateway to a worker and back.
//!
//! Unlike durations, they do not depend on the speed and the load of the machine.
#![allow(clippy::unwrap_used)] // Clippy does not recognize helper functions of tests.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::num::NonZeroUsize;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use allocation_counter::measure;
use mosec_dispatch::{DispatchMetrics, Links, Registry};
use mosec_gateway::Gateway;
use mosec_link::transport::{LinkSettings, ListenerConfig, QuicConnector, QuicListener};
use mosec_node_agent::{Agent, Upstream, serve_link};
use mosec_shm_ring::{Next, Payload, Response, WorkerChannel};
use mosec_telemetry::{MetricsRegistry, create_runtime};
use mosec_tls::{ClusterCa, Role};
use mosec_types::spec::PythonSource;
use mosec_types::topology::{Deployment, Node, NodeHealth, Phase, Placement};
use mosec_types::{
    Incarnation, NodeId, PipelineName, PipelineSpec, ReplicaId, Revision, StageIndex, StageSpec, Topology,
    WorkerState,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Heap allocations for a request, including that of the task in which the test waits.
const ALLOCATIONS: u64 = 53;
/// Bytes of these allocations. The test allows a difference of 1%, because small changes of types do not matter.
const BYTES: u64 = 15_715;
const REQUESTS: usize = 301;
/// QUIC paces its packets, so it would stop if the clock never advanced.
const CLOCK_STEP: Duration = Duration::from_millis(10);
/// Real time after which a request is assumed to wait for the paused clock.
const LATE_RESPONSE: Duration = Duration::from_millis(200);
const BODY: &str = r#"{"text": "a small request"}"#;
const TIMEOUT: Duration = Duration::from_secs(20);
/// Environment variable of the process that takes the role of a Python worker.
const IS_WORKER: &str = "MOSEC_TEST_IS_WORKER";

#[test]
fn a_request_needs_no_more_allocations_than_before() {
    if std::env::var_os(IS_WORKER).is_some() {
        return run_worker();
    }
    let dir = tempfile::tempdir().unwrap();
    // The gateway and the agent run on this thread. Allocations of other threads are not counted.
    let runtime = create_runtime(NonZeroUsize::MIN).unwrap();
    let address = runtime.block_on(start_cluster(dir.path()));
    let connection = Arc::new(TcpStream::connect(address).unwrap());
    connection.set_read_timeout(Some(LATE_RESPONSE)).unwrap();
    // A request that waits for a fraction of a millisecond gets another span, so no time may pass during a request.
    runtime.block_on(async { tokio::time::pause() });
    let length = BODY.len();
    let request =
        format!("POST /inference HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{BODY}");
    let send = || runtime.block_on(send_request(&connection, &request));
    // On a very slow machine, the first link times out, and requests fail until the next one is open.
    let _ = (0..REQUESTS).any(|_| send().is_ok());
    let requests = [(); REQUESTS].map(|()| measure(|| send().unwrap()));
    // Periodic tasks only add allocations.
    let cheapest = requests.iter().map(|it| (it.count_total, it.bytes_total)).min();
    let (allocations, bytes) = cheapest.unwrap();
    assert!(
        allocations == ALLOCATIONS && bytes.abs_diff(BYTES) <= BYTES / 100,
        "a request needs {allocations} allocations with {bytes} bytes instead of {ALLOCATIONS} with {BYTES}: avoid additional \
         ones, or set ALLOCATIONS and BYTES in {} to the new figures",
        file!()
    );
}

/// Sends a request, and waits for its response. Advances the clock first, and again only if the response is late.
async fn send_request(connection: &Arc<TcpStream>, request: &str) -> Result<(), String> {
    connection.as_ref().write_all(request.as_bytes()).unwrap();
    loop {
        tokio::time::advance(CLOCK_STEP).await;
        let connection = connection.clone();
        // Tokio does not advance a paused clock while a blocking task runs.
        let response = tokio::task::spawn_blocking(move || connection.peek(&mut [0]));
        if response.await.unwrap().is_ok() {
            break;
        }
    }
    let mut buffer = [0; 4096];
    let length = connection.as_ref().read(&mut buffer).unwrap();
    let response = std::str::from_utf8(&buffer[..length]).unwrap();
    match response.ends_with(BODY) {
        true => Ok(()),
        false => Err(response.into()),
    }
}

/// Returns the requests as responses.
fn run_worker() {
    let (channel, _) = WorkerChannel::attach_stdin().unwrap();
    channel.report_ready().unwrap();
    loop {
        match channel.next(None).unwrap() {
            Next::Batch(batch) => {
                let payloads: Vec<_> = batch.items.iter().map(|item| item.to_vec()).collect();
                let responses: Vec<_> = (0..)
                    .zip(&payloads)
                    .map(|(item, payload)| Response {
                        item,
                        code: 0,
                        last: true,
                        payload: Payload::Bytes(payload),
                    })
                    .collect();
                channel.respond(batch.id, &responses, 1000).unwrap();
            }
            Next::Stop => return,
            Next::Timeout | Next::Interrupted => {}
        }
    }
}

/// Starts a gateway, an agent and a worker. Returns the address of the gateway.
async fn start_cluster(dir: &Path) -> SocketAddr {
    let python = dir.join("python");
    let program = std::env::current_exe().unwrap();
    let script = format!(
        "#!/bin/sh\n{IS_WORKER}=1 exec '{}' > /dev/null\n",
        program.display()
    );
    std::fs::write(&python, script).unwrap();
    std::fs::set_permissions(&python, std::fs::Permissions::from_mode(0o700)).unwrap();

    let ca = ClusterCa::create().unwrap();
    let listener = ListenerConfig::new(ca.issue(Role::Agent, "node").unwrap(), Incarnation(1));
    let listener = QuicListener::bind("127.0.0.1:0".parse().unwrap(), listener).unwrap();
    let connector = QuicConnector::new(
        ca.issue(Role::Gateway, "gateway").unwrap(),
        LinkSettings::default(),
    )
    .unwrap();

    let node = NodeId::new("node").unwrap();
    let stage = StageSpec {
        max_wait: Duration::ZERO,
        timeout: TIMEOUT,
        ..StageSpec::new("Echo_1", "workers", "Echo")
    };
    let source = PythonSource {
        dir: dir.to_str().unwrap().into(),
        python: Some(python.to_str().unwrap().into()),
        ..Default::default()
    };
    let spec = PipelineSpec {
        timeout: TIMEOUT,
        ..PipelineSpec::new(PipelineName::new("echo").unwrap(), source, vec![stage])
    };
    let placement = Placement {
        stage: StageIndex(0),
        replica: ReplicaId(0),
        node: node.clone(),
        gpus: Vec::new(),
        rank: None,
    };
    let topology = watch::Sender::new(Arc::new(Topology {
        version: 1,
        history: None,
        keys: Default::default(),
        trust: Default::default(),
        nodes: vec![Node {
            id: node.clone(),
            incarnation: Incarnation(1),
            address: listener.local_addr().unwrap().to_string(),
            health: NodeHealth::Up,
            labels: Default::default(),
            draining: false,
            capacity: Default::default(),
            build: None,
        }],
        deployments: vec![Deployment::new(
            Revision(1),
            Arc::new(spec),
            Phase::Serving,
            vec![placement],
        )],
    }));

    let metrics = MetricsRegistry::default();
    let registry = Registry::new(DispatchMetrics::new(&metrics).unwrap());
    let agent = Agent::build(mosec_node_agent::Config::new(node), registry, &metrics).unwrap();
    let (stop, evict) = (CancellationToken::new(), CancellationToken::new());
    tokio::spawn(agent.clone().run(topology.subscribe(), None, stop.clone(), evict));
    let mut workers = agent.workers();
    workers
        .wait_for(|workers| workers.iter().any(|worker| worker.state == WorkerState::Ready))
        .await
        .unwrap();

    let metrics = MetricsRegistry::default();
    let registry = Registry::new(DispatchMetrics::new(&metrics).unwrap());
    let config = mosec_gateway::Config {
        address: "127.0.0.1".into(),
        port: 0,
        ..Default::default()
    };
    let links = Links::new(Arc::new(connector), registry.clone());
    let ports = mosec_gateway::Ports::bind(&config).await.unwrap();
    let gateway = Gateway::new(ports, config, registry, metrics).unwrap();
    let address = gateway.local_addr().unwrap();
    tokio::spawn(gateway.run(topology.subscribe(), Some(links), stop.clone()));
    let mut connection = listener.accept().await.unwrap();
    tokio::spawn(async move {
        // It has to exist as long as the links.
        let _open = topology;
        loop {
            tokio::spawn(serve_link(
                agent.clone(),
                connection,
                Upstream::Gateway,
                stop.clone(),
            ));
            connection = listener.accept().await.unwrap();
        }
    });
    address
}
