//! Several upstreams fill batches together: real dispatchers, links and pools in virtual time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mosec_dispatch::{Connect, DispatchMetrics, Dispatcher, Links, Outcome, Registry, StageConfig};
use mosec_link::LinkError;
use mosec_link::transport::{Connection, in_memory};
use mosec_types::ErrorCode;
use mosec_types::spec::Batching;
use mosec_types::topology::Node;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::harness::{TIMEOUT, TestNode, TestUpstream, TestWorker, key, node_entry, request, topology};
use crate::agent::Agent;
use crate::pool::credit_windows::Upstream;
use crate::upstream::server::serve_link;

/// In milliseconds.
const MAX_WAIT: usize = 20;
const BATCH_SIZE: usize = 8;

/// Agents, whose names are their positions.
struct Agents(Vec<Agent>, Upstream);

impl Connect for Agents {
    fn connect(&self, node: Node) -> BoxFuture<'_, Result<Connection, LinkError>> {
        let agent = self.0[node.id.as_str().parse::<usize>().unwrap()].clone();
        let (ours, theirs) = in_memory("gateway/a".parse().unwrap(), "agent/here".parse().unwrap());
        tokio::spawn(serve_link(agent, theirs, self.1, CancellationToken::new()));
        Box::pin(async { Ok(ours) })
    }
}

/// Nodes with one worker each, and their upstreams.
struct Cluster {
    nodes: Vec<TestNode>,
    workers: Vec<TestWorker>,
    upstreams: Vec<(Arc<Dispatcher>, Links)>,
    outcomes: Vec<oneshot::Receiver<Outcome>>,
}

impl Cluster {
    async fn new(kind: Upstream, upstreams: usize, nodes: usize, batching: Batching) -> Self {
        let key = key(1, (kind == Upstream::Agent).into());
        let mut topology = topology(1, 64);
        for stage in &mut Arc::make_mut(&mut topology.deployments[0].spec).stages {
            (stage.max_wait, stage.batching) = (Duration::from_millis(MAX_WAIT as u64), batching);
        }
        let nodes: Vec<_> = (0..nodes).map(|_| TestNode::new()).collect();
        let workers = nodes
            .iter()
            .map(|node| node.add_worker(&node.pool_of(&topology, key)))
            .collect();
        let agents = Arc::new(Agents(
            nodes.iter().map(|node| node.agent.clone()).collect(),
            kind,
        ));
        let upstreams = (0..upstreams).map(|_| {
            let registry = Registry::new(DispatchMetrics::new(&Default::default()).unwrap());
            let mut links = Links::new(agents.clone(), registry.clone());
            links.set_nodes((0..nodes.len()).map(|index| node_entry(&index.to_string())));
            let config = StageConfig::of(&topology.deployments[0].spec, key, TIMEOUT).unwrap();
            (registry.ensure(config), links)
        });
        let upstreams = upstreams.collect();
        pass(1).await;
        Self {
            nodes,
            workers,
            upstreams,
            outcomes: Vec::new(),
        }
    }

    fn submit(&mut self, client: usize) {
        let (request, outcome) = request(1, Bytes::new());
        self.upstreams[client % self.upstreams.len()].0.submit(request);
        self.outcomes.push(outcome);
    }

    /// Returns the sizes of the batches that workers start now. They stay busy with them.
    fn started(&self) -> Vec<usize> {
        self.workers
            .iter()
            .filter_map(|worker| Some(worker.next_batch()?.items.len()))
            .collect()
    }
}

async fn pass(millis: usize) {
    tokio::time::sleep(Duration::from_millis(millis as u64)).await;
}

#[tokio::test(start_paused = true)]
async fn requests_within_max_wait_share_a_batch_and_wait_no_longer() {
    for seed in 0..60 {
        let mut rng = StdRng::seed_from_u64(seed);
        let kind = [Upstream::Gateway, Upstream::Agent][rng.random_range(0..2)];
        let (upstreams, nodes) = ([1, 2, 3, 8][rng.random_range(0..4)], rng.random_range(1..=3));
        let mut cluster = Cluster::new(kind, upstreams, nodes, Batching::Window).await;
        // Each round has to find a node that is still idle.
        for _ in 0..nodes {
            let (size, pause) = (rng.random_range(1..=BATCH_SIZE), rng.random_range(0..=2));
            for _ in 0..size {
                cluster.submit(rng.random_range(0..upstreams));
                pass(pause).await;
            }
            if size < BATCH_SIZE {
                pass(MAX_WAIT - size * pause).await;
            }
            pass(1).await;
            assert_eq!(cluster.started(), [size], "seed {seed}");
            pass(MAX_WAIT).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_burst_spreads_over_the_nodes() {
    let mut cluster = Cluster::new(Upstream::Gateway, 8, 3, Batching::Window).await;
    (0..3 * BATCH_SIZE).for_each(|client| cluster.submit(client));
    pass(1).await;
    assert_eq!(cluster.started(), [BATCH_SIZE; 3]);
}

#[tokio::test(start_paused = true)]
async fn adaptive_batches_start_at_once_and_fill_while_the_worker_is_busy() {
    let mut cluster = Cluster::new(Upstream::Gateway, 3, 1, Batching::Adaptive).await;
    cluster.submit(0);
    pass(1).await;
    let first = cluster.workers[0].next_batch().unwrap();
    (0..BATCH_SIZE).for_each(|client| cluster.submit(client));
    pass(1).await;
    let long = 1_000_000_000;
    cluster.workers[0].respond_after(&first, &[(0, ErrorCode::Ok, "")], long);
    pass(1).await;
    assert_eq!(cluster.started(), [BATCH_SIZE]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_of_an_earlier_release_does_not_wait_again_and_takes_parts_along() {
    let mut cluster = Cluster::new(Upstream::Gateway, 2, 1, Batching::Window).await;
    cluster.submit(0);
    pass(1).await;
    let _outcomes = Arc::<TestUpstream>::default().send(&cluster.nodes[0].pool(1, 0), 0, &["a", "b"]);
    assert_eq!(cluster.started(), [3]);
}

#[tokio::test(start_paused = true)]
async fn parts_move_together_and_keep_their_time_if_the_worker_ends() {
    let mut cluster = Cluster::new(Upstream::Gateway, 2, 2, Batching::Window).await;
    (0..6).for_each(|client| cluster.submit(client));
    pass(MAX_WAIT / 2).await;
    let has_parts = |node: &TestNode| node.gauge("mosec_agent_queue_requests", "A") > 0.0;
    cluster
        .workers
        .remove(cluster.nodes.iter().position(has_parts).unwrap())
        .kill();
    pass(MAX_WAIT / 2 + 1).await;
    assert_eq!(cluster.started(), [6]);
}

#[tokio::test(start_paused = true)]
async fn enough_clients_never_wait_for_max_wait_however_they_are_distributed() {
    for clients in [[4, 4], [7, 1], [8, 3], [8, 8], [20, 5], [8, 0]] {
        let cluster = Cluster::new(Upstream::Gateway, 2, 1, Batching::Window).await;
        let mut outcomes = [Vec::<oneshot::Receiver<Outcome>>::new(), Vec::new()];
        for round in 0..2 * MAX_WAIT {
            for upstream in [round % 2, 1 - round % 2] {
                outcomes[upstream].retain_mut(|outcome| outcome.try_recv().is_err());
                while outcomes[upstream].len() < clients[upstream] {
                    let (request, outcome) = request(0, Bytes::new());
                    cluster.upstreams[upstream].0.submit(request);
                    outcomes[upstream].push(outcome);
                }
            }
            pass(1).await;
            let worker = &cluster.workers[0];
            let batch = worker
                .next_batch()
                .unwrap_or_else(|| panic!("{clients:?} in round {round}"));
            worker.respond_to_all(&batch, "");
            pass(1).await;
        }
    }
}

#[test]
fn requests_wait_at_their_upstream_if_the_failure_of_a_node_would_end_them() {
    use mosec_dispatch::parts::applies_to;
    use mosec_dispatch::retry::RetryPolicy;
    use mosec_types::spec::Delivery::{AtMostOnce, Retry};

    let mut spec = Arc::unwrap_or_clone(topology(1, 16).deployments.remove(0).spec);
    for (own, later, attempts, expected) in [
        (Retry, Retry, 2, true),
        (Retry, Retry, 1, false),
        (AtMostOnce, Retry, 2, false),
        (Retry, AtMostOnce, 2, false),
    ] {
        (
            spec.stages[0].delivery,
            spec.stages[1].delivery,
            spec.stages[0].attempts,
        ) = (own, later, attempts);
        let retries = RetryPolicy::of(&spec, key(1, 0).stage).unwrap();
        assert_eq!(applies_to(&spec.stages[0], &retries), expected);
    }
}
