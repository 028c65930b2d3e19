//! A cluster of real dispatchers, links and pools, whose workers only let time pass.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mosec_dispatch::{DispatchMetrics, Dispatcher, Links, Outcome, QueueClass, Registry, StageConfig};
use mosec_shm_ring::Batch;
use mosec_types::spec::{Batching, JobSpec};
use mosec_types::{ErrorCode, RequestId, StageIndex, Topology};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::network::{DELAY, Network, Traffic};
use super::workload::Workload;
use crate::pool::Pool;
use crate::pool::credit_windows::{Upstream, UpstreamWindows};
use crate::tests::harness::{
    TIMEOUT, TestNode, TestUpstream, TestWorker, key, node_entry, request, topology,
};

/// In milliseconds.
pub(super) const MAX_WAIT: u64 = 10;
/// The routes of [`topology`] that end with the model.
const CHAIN_ROUTE: u16 = 1;
const MODEL_ROUTE: u16 = 2;

/// The processes that use one model.
#[derive(Debug, Clone)]
pub(super) struct Shape {
    pub(super) senders: Vec<Sender>,
    /// The replicas of the model on each node.
    pub(super) nodes: Vec<usize>,
    pub(super) batch_size: usize,
    /// Whether an idle gateway of release 0.4.0 has links to the nodes.
    pub(super) has_older_gateway: bool,
    pub(super) has_fair_keys: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Sender {
    pub(super) kind: Kind,
    /// Its share of the requests. A sender of an idle pipeline has none.
    pub(super) weight: usize,
    /// For an agent, the position of its node if that also has the model.
    pub(super) node: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Clients,
    Jobs,
    /// An agent with an earlier stage.
    Chain,
    Calls,
}

impl Shape {
    pub(super) fn replicas(&self) -> usize {
        self.nodes.iter().sum()
    }
}

/// The measurements of a run. Times are in milliseconds.
#[derive(Default)]
pub(super) struct Report {
    pub(super) latencies: Vec<u64>,
    /// The time at which each request has started, in that order.
    pub(super) starts: Vec<u64>,
    /// The positions of these requests in the workload.
    pub(super) order: Vec<usize>,
    /// Times at which a replica was idle and a request waited, although no frame was on its way.
    pub(super) violations: Vec<u64>,
    /// Number of batches that the workers have run.
    pub(super) batches: usize,
    pub(super) frames: usize,
    pub(super) batch_frames: usize,
}

pub(super) struct Cluster {
    shape: Shape,
    all_nodes: Vec<TestNode>,
    older_gateway: Vec<UpstreamWindows>,
    senders: Vec<Process>,
    replicas: Vec<Replica>,
    traffic: Arc<Traffic>,
}

struct Process {
    dispatcher: Arc<Dispatcher>,
    /// Its worker takes no time.
    first_stage: Option<(Arc<Pool>, TestWorker)>,
    _links: Links,
}

struct Replica {
    worker: TestWorker,
    /// A batch, and the time of its end.
    running: Option<(Batch, u64)>,
    /// The duration of that batch.
    time: u64,
}

impl Cluster {
    pub(super) async fn start(shape: &Shape) -> Self {
        let mut topology = topology(1, 4096);
        let spec = Arc::make_mut(&mut topology.deployments[0].spec);
        let has_jobs = shape.senders.iter().any(|sender| sender.kind == Kind::Jobs);
        spec.routes[usize::from(MODEL_ROUTE)].jobs = has_jobs.then(JobSpec::default);
        let model = &mut spec.stages[1];
        (model.replicas, model.max_batch_size) = (shape.replicas() as u32, shape.batch_size as u32);
        (model.max_wait, model.batching) = (Duration::from_millis(MAX_WAIT), Batching::Window);
        model.fair_keys = shape.has_fair_keys;
        let mut cluster = Self {
            shape: shape.clone(),
            all_nodes: Vec::new(),
            older_gateway: Vec::new(),
            senders: Vec::new(),
            replicas: Vec::new(),
            traffic: Arc::default(),
        };
        let nodes = Vec::from_iter(
            shape
                .nodes
                .iter()
                .map(|&replicas| cluster.add_node(&topology, replicas)),
        );
        for &sender in &shape.senders {
            cluster.add_sender(&topology, sender, &nodes);
        }
        cluster.all_nodes.extend(nodes);
        sleep(10 * DELAY).await;
        cluster
    }

    fn add_node(&mut self, topology: &Topology, replicas: usize) -> TestNode {
        let node = new_node();
        let pool = node.pool_of(topology, key(1, 1));
        for _ in 0..replicas {
            let worker = node.create_worker(&pool, |socket| socket);
            pool.add_worker(worker.worker.clone());
            self.replicas.push(Replica {
                worker,
                running: None,
                time: 0,
            });
        }
        tokio::spawn(node.agent.clone().report_windows());
        if self.shape.has_older_gateway {
            self.older_gateway
                .push(node.agent.windows.subscribe(Upstream::Gateway, None, None));
        }
        node
    }

    fn add_sender(&mut self, topology: &Topology, sender: Sender, nodes: &[TestNode]) {
        let is_agent = matches!(sender.kind, Kind::Chain | Kind::Calls);
        let own = (is_agent && sender.node.is_none()).then(new_node);
        let node = own.as_ref().or(sender.node.map(|index| &nodes[index]));
        let registry = match node {
            Some(node) => node.registry.clone(),
            None => Registry::new(DispatchMetrics::new(&Default::default()).unwrap()),
        };
        let network = Network {
            agents: nodes.iter().map(|node| node.agent.clone()).collect(),
            upstream: if is_agent {
                Upstream::Agent
            } else {
                Upstream::Gateway
            },
            traffic: self.traffic.clone(),
        };
        let mut links = Links::new(Arc::new(network), registry.clone());
        let others = (0..nodes.len()).filter(|&index| Some(index) != sender.node);
        links.set_nodes(others.map(|index| node_entry(&index.to_string())));
        let first_stage = node.filter(|_| sender.kind == Kind::Chain).map(|node| {
            let pool = node.pool_of(topology, key(1, 0));
            (pool.clone(), node.add_worker(&pool))
        });
        let config = StageConfig::of(&topology.deployments[0].spec, key(1, 1), TIMEOUT).unwrap();
        self.senders.push(Process {
            dispatcher: registry.ensure(config),
            first_stage,
            _links: links,
        });
        self.all_nodes.extend(own);
    }

    /// Sends the requests, and waits for all responses.
    pub(super) async fn run(mut self, workload: &Workload) -> Report {
        let mut report = Report::default();
        let mut arrivals = workload.arrivals.iter().enumerate().peekable();
        let (mut waiting, mut started) = (BTreeSet::<usize>::new(), Vec::<usize>::new());
        let mut outcomes = Vec::<oneshot::Receiver<Outcome>>::new();
        let first_frames = self.traffic.sent.load(Ordering::Relaxed);
        let mut delivered = first_frames;
        for now in 0.. {
            for id in self.start_batches(workload, now, &mut report.batches) {
                assert!(waiting.remove(&id), "request {id} runs twice");
                started.push(id);
                report.starts.push(now);
                report.order.push(id);
            }
            // The runtime has run all tasks since the last step, so all frames that were delivered before it are handled.
            let frames = self.traffic.sent.load(Ordering::Relaxed);
            let is_quiet = frames == delivered;
            delivered = self.traffic.delivered.load(Ordering::Relaxed);
            // A part needs one more step to reach its node, and the worker is seen to start it in the step after that.
            let max_wait = if self.shape.batch_size > 1 {
                MAX_WAIT + 2
            } else {
                0
            };
            if let Some(&oldest) = waiting.first() {
                let waited = now - workload.arrivals[oldest].0;
                assert!(waited < TIMEOUT.as_millis() as u64, "request {oldest} is stuck");
                if is_quiet && waited > max_wait && self.replicas.iter().any(|it| it.running.is_none()) {
                    report.violations.push(now);
                }
            }
            self.finish_batches(now);
            while let Some((id, &(_, sender))) = arrivals.next_if(|(_, it)| it.0 <= now) {
                outcomes.push(self.submit(id, sender, workload.keys.get(id).copied()));
                waiting.insert(id);
            }
            started.retain(|&id| {
                let outcome = outcomes[id].try_recv().ok();
                assert!(
                    outcome.as_ref().is_none_or(|it| it.code.is_ok()),
                    "request {id} has failed"
                );
                report
                    .latencies
                    .extend(outcome.as_ref().map(|_| now - workload.arrivals[id].0));
                outcome.is_none()
            });
            if report.latencies.len() == workload.arrivals.len() {
                break;
            }
            sleep(Duration::from_millis(1)).await;
        }
        report.frames = self.traffic.sent.load(Ordering::Relaxed) - first_frames;
        report.batch_frames = self.traffic.batches.load(Ordering::Relaxed);
        self.stop().await;
        report
    }

    /// Removes the pools as an agent does, and checks that nothing keeps them and their shared memory.
    async fn stop(self) {
        let mut pools = Vec::new();
        for node in &self.all_nodes {
            for pool in node.agent.pools() {
                node.agent.remove_pool(pool.stage);
                pools.push(Arc::downgrade(&pool));
            }
        }
        drop(self);
        sleep(10 * DELAY).await;
        assert!(pools.iter().all(|pool| pool.strong_count() == 0));
    }

    fn submit(&self, id: usize, sender: usize, key: Option<&str>) -> oneshot::Receiver<Outcome> {
        let (kind, process) = (self.shape.senders[sender].kind, &self.senders[sender]);
        let is_first = matches!(kind, Kind::Clients | Kind::Jobs);
        let route = if is_first { MODEL_ROUTE } else { CHAIN_ROUTE };
        let (mut request, outcome) = request(route, id.to_string().into());
        (request.id, request.traced) = (RequestId(id as u64), true);
        request.class = match kind {
            Kind::Jobs => QueueClass::JOB,
            _ => QueueClass::client(key),
        };
        if let Some((pool, worker)) = &process.first_stage {
            Arc::<TestUpstream>::default().send_requests(pool, vec![request]);
            worker.respond_to_next(&[(0, ErrorCode::Ok, &id.to_string())]);
        } else if kind == Kind::Calls {
            request.class = request.class.of_call(StageIndex(0), Instant::now(), false);
            process.dispatcher.submit_processed(vec![request], None);
        } else {
            process.dispatcher.submit(request);
        }
        outcome
    }

    /// Lets idle workers take their next batch. Returns the requests in them.
    fn start_batches(&mut self, workload: &Workload, now: u64, batches: &mut usize) -> Vec<usize> {
        let mut started = Vec::new();
        for replica in &mut self.replicas {
            if replica.running.is_none()
                && replica.worker.worker.used_places() > 0
                && let Some(batch) = replica.worker.next_batch()
            {
                let texts = batch
                    .items
                    .iter()
                    .map(|item| String::from_utf8(item.to_vec()).unwrap());
                let ids = Vec::from_iter(texts.map(|text| text.parse::<usize>().unwrap()));
                let time = workload.times[if self.shape.batch_size == 1 {
                    ids[0]
                } else {
                    *batches
                }];
                replica.running = Some((batch, now + time));
                replica.time = time;
                *batches += 1;
                started.extend(ids);
            }
        }
        started
    }

    fn finish_batches(&mut self, now: u64) {
        for replica in &mut self.replicas {
            if let Some((batch, _)) = replica.running.take_if(|(_, end)| *end <= now) {
                let items =
                    Vec::from_iter((0..batch.items.len() as u32).map(|item| (item, ErrorCode::Ok, "")));
                replica
                    .worker
                    .respond_after(&batch, &items, replica.time * 1_000_000);
            }
        }
    }
}

/// The results of an earlier stage wait in its shared memory.
fn new_node() -> TestNode {
    TestNode::with_config(|config| {
        (config.arena.initial_bytes, config.arena.max_bytes) = (16 << 20, 16 << 20)
    })
}
