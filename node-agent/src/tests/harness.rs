//! A node for tests. The tests take the roles of worker processes and upstreams.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mosec_dispatch::retry::{FailureCause, WorkerEnd};
use mosec_dispatch::{
    BatchOwner, DispatchMetrics, DispatchedBatch, Outcome, Payload, Registry, Request, Responder,
    ResponseSink, StreamState, Target as _,
};
use mosec_shm_ring::{
    AgentChannel, ArenaConfig, Batch, ChannelConfig, OnAgentExit, Payload as RingPayload, Response,
    ShmBackend, ShmConfig, TurnReport, WorkerChannel,
};
use mosec_types::spec::PythonSource;
use mosec_types::topology::{Deployment, Node, NodeHealth, Phase};
use mosec_types::{
    ErrorCode, Generation, Incarnation, NodeId, PipelineName, PipelineSpec, ReplicaId, RequestId, Revision,
    RouteIndex, RouteSpec, StageIndex, StageKey, StageSpec, Topology,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::agent::Agent;
use crate::config::Config;
use crate::pool::Pool;
use crate::pool::queue::PoolTarget;
use crate::pool::retries::WorkerGuard;
use crate::pool::worker::Worker;
use crate::pool::worker::ring_reader::handle_responses;

/// Time limit for each step of a test. It is enough for a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// Awaits `future` for at most [`TIMEOUT`]. `what` names its result for the panic message.
pub(crate) async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TIMEOUT, future).await {
        Ok(value) => value,
        Err(_) => panic!("no {what} within {TIMEOUT:?}"),
    }
}

pub(crate) fn key(revision: u64, stage: u16) -> StageKey {
    StageKey {
        revision: Revision(revision),
        stage: StageIndex(stage),
    }
}

/// Returns a pipeline with the stages `A` and `B`. Route 0 is `A`, route 1 is `A` and `B`, and route 2 is `B`.
pub(crate) fn topology(revision: u64, capacity: u32) -> Topology {
    let stage = |name: &str| StageSpec {
        max_batch_size: 8,
        max_wait: Duration::ZERO,
        timeout: TIMEOUT,
        attempts: 2,
        mime: "x".into(),
        ..StageSpec::new(name, "workers", name)
    };
    let source = PythonSource {
        dir: "/srv".into(),
        ..Default::default()
    };
    let spec = PipelineSpec {
        routes: vec![route("/a", &[0]), route("/ab", &[0, 1]), route("/b", &[1])],
        timeout: TIMEOUT,
        capacity,
        max_request_bytes: 1024,
        ..PipelineSpec::new(
            PipelineName::new("p").unwrap(),
            source,
            vec![stage("A"), stage("B")],
        )
    };
    let deployment = Deployment::new(Revision(revision), Arc::new(spec), Phase::Serving, Vec::new());
    Topology {
        version: 1,
        deployments: vec![deployment],
        ..Topology::default()
    }
}

/// Returns the pipeline of [`topology`] with other routes. Each of them is a list of stages.
pub(crate) fn spec_with_routes(routes: &[impl AsRef<[u16]>]) -> PipelineSpec {
    let mut spec = Arc::unwrap_or_clone(topology(1, 1).deployments.remove(0).spec);
    spec.routes = routes.iter().map(|stages| route("/x", stages.as_ref())).collect();
    spec
}

fn route(path: &str, stages: &[u16]) -> RouteSpec {
    RouteSpec {
        path: path.into(),
        stages: stages.iter().copied().map(StageIndex).collect(),
        ..RouteSpec::default()
    }
}

/// Returns the entry of a healthy node in a topology.
pub(crate) fn node_entry(name: &str) -> Node {
    Node {
        id: NodeId::new(name).unwrap(),
        incarnation: Incarnation(1),
        address: format!("{name}:1"),
        health: NodeHealth::Up,
        labels: Default::default(),
        draining: false,
        capacity: Default::default(),
        build: None,
    }
}

/// A node agent that starts no worker processes.
pub(crate) struct TestNode {
    pub(super) agent: Agent,
    pub(super) registry: Registry,
    pub(super) metrics: mosec_telemetry::MetricsRegistry,
}

impl TestNode {
    pub(super) fn arena(&self) -> &mosec_shm_ring::Arena {
        self.agent.arena.as_ref().unwrap()
    }

    pub(crate) fn new() -> Self {
        Self::with_config(|_| {})
    }

    /// Creates a node whose settings `change` has changed.
    pub(super) fn with_config(change: impl FnOnce(&mut Config)) -> Self {
        let shm = ShmConfig {
            backend: ShmBackend::Memfd,
            prefix: "mosec-agent-test".into(),
        };
        let arena = ArenaConfig {
            initial_bytes: 1 << 18,
            max_bytes: 1 << 18,
            shm,
        };
        let metrics = mosec_telemetry::MetricsRegistry::default();
        let registry = Registry::new(DispatchMetrics::new(&metrics).unwrap());
        let mut config = Config {
            arena,
            ..Config::new(NodeId::new("here").unwrap())
        };
        change(&mut config);
        let agent = Agent::build(config, registry.clone(), &metrics).unwrap();
        Self {
            agent,
            registry,
            metrics,
        }
    }

    /// Returns the pool of a stage. Creates it if there is none.
    pub(crate) fn pool(&self, revision: u64, stage: u16) -> Arc<Pool> {
        self.pool_of(&topology(revision, 16), key(revision, stage))
    }

    pub(super) fn pool_of(&self, topology: &Topology, key: StageKey) -> Arc<Pool> {
        self.agent
            .ensure_pool(&topology.deployments[0].spec, key)
            .unwrap()
    }

    /// Adds a ready worker to `pool`. It prefetches one batch, as if it had run quick ones.
    pub(crate) fn add_worker(&self, pool: &Arc<Pool>) -> TestWorker {
        self.add_worker_with_socket(pool, |socket| socket)
    }

    /// Like [`TestNode::add_worker`], but `replace_socket` can replace the worker's end of the control socket.
    pub(super) fn add_worker_with_socket(
        &self,
        pool: &Arc<Pool>,
        replace_socket: impl FnOnce(OwnedFd) -> OwnedFd,
    ) -> TestWorker {
        let worker = self.create_worker(pool, replace_socket);
        worker.worker.set_depth(2);
        pool.add_worker(worker.worker.clone());
        worker
    }

    /// Creates a worker that is not ready yet.
    pub(super) fn create_worker(
        &self,
        pool: &Arc<Pool>,
        replace_socket: impl FnOnce(OwnedFd) -> OwnedFd,
    ) -> TestWorker {
        let (agent_channel, socket) =
            AgentChannel::create(self.arena(), Generation(1), &ChannelConfig::default()).unwrap();
        agent_channel.send_hello("{}").unwrap();
        let (channel, _) = WorkerChannel::attach(replace_socket(socket), OnAgentExit::Report).unwrap();
        let worker = Arc::new(Worker::new(
            ReplicaId(1),
            agent_channel,
            pool.metrics.worker(ReplicaId(1)),
        ));
        TestWorker {
            pool: pool.clone(),
            worker,
            channel,
        }
    }

    /// Returns the value of a gauge, or zero if it does not exist.
    pub(super) fn gauge(&self, name: &str, stage: &str) -> f64 {
        let families = self.metrics.registry().gather();
        let family = families.iter().find(|family| family.name() == name);
        let metrics = family.map(|family| family.get_metric()).unwrap_or_default();
        let metric = metrics
            .iter()
            .find(|metric| metric.get_label().iter().any(|label| label.value() == stage));
        metric.map_or(0.0, |metric| metric.get_gauge().get_value())
    }
}

/// A worker whose process is simulated by the test.
pub(crate) struct TestWorker {
    pool: Arc<Pool>,
    /// The worker from the agent's view.
    pub(super) worker: Arc<Worker>,
    /// The process's end of the rings.
    pub(super) channel: WorkerChannel,
}

impl TestWorker {
    /// Returns the next batch in the ring, if there is one.
    pub(super) fn next_batch(&self) -> Option<Batch> {
        self.channel.try_next().unwrap()
    }

    /// Returns the payloads of the next batch in the ring, if there is one.
    pub(super) fn next_texts(&self) -> Option<Vec<String>> {
        let batch = self.next_batch()?;
        let texts = batch.items.iter().map(|item| String::from_utf8(item.to_vec()));
        Some(texts.map(Result::unwrap).collect())
    }

    /// Responds to some requests of a batch, after a run of one millisecond. The agent has read the responses when this
    /// returns.
    pub(super) fn respond(&self, batch: &Batch, items: &[(u32, ErrorCode, &str)]) {
        self.respond_after(batch, items, 1_000_000);
    }

    /// Responds to each request of a batch with the result `text`.
    pub(super) fn respond_to_all(&self, batch: &Batch, text: &str) {
        let items = (0..batch.items.len() as u32).map(|item| (item, ErrorCode::Ok, text));
        self.respond(batch, &items.collect::<Vec<_>>());
    }

    /// Like [`TestWorker::respond`], for the next batch in the ring.
    pub(super) fn respond_to_next(&self, items: &[(u32, ErrorCode, &str)]) {
        self.respond(&self.next_batch().unwrap(), items);
    }

    /// Like [`TestWorker::respond`], but the run of the batch has taken `nanos`.
    pub(super) fn respond_after(&self, batch: &Batch, items: &[(u32, ErrorCode, &str)], nanos: u64) {
        self.write(batch, items, true, nanos);
        self.read_ring();
    }

    /// Sends a report about a batch. The agent has read it when this returns.
    pub(super) fn report_turn(&self, batch: &Batch, report: TurnReport) {
        self.channel.try_report_turn(batch.id, report).unwrap();
        self.read_ring();
    }

    /// Sends an event of one request.
    pub(super) fn send_event(&self, batch: &Batch, item: u32, text: &str) {
        self.send_events(batch, item, &[text]);
    }

    /// Sends events of one request before the agent reads any of them.
    pub(super) fn send_events(&self, batch: &Batch, item: u32, texts: &[&str]) {
        for text in texts {
            self.write(batch, &[(item, ErrorCode::Ok, text)], false, 1_000_000);
        }
        self.read_ring();
    }

    /// Writes responses into the ring. The agent does not read them yet.
    pub(super) fn write_responses(&self, batch: &Batch, items: &[(u32, ErrorCode, &str)]) {
        self.write(batch, items, true, 1_000_000);
    }

    fn write(&self, batch: &Batch, items: &[(u32, ErrorCode, &str)], last: bool, nanos: u64) {
        let responses: Vec<_> = items
            .iter()
            .map(|&(item, code, text)| Response {
                item,
                code: code.to_wire(),
                last,
                payload: RingPayload::Bytes(text.as_bytes()),
            })
            .collect();
        self.channel.respond(batch.id, &responses, nanos).unwrap();
    }

    /// Passes the responses in the ring to the agent.
    fn read_ring(&self) {
        handle_responses(&self.worker, &self.pool).unwrap();
    }

    /// Starts the task that checks the worker's batches.
    pub(super) fn spawn_watcher(&self) -> AbortHandle {
        let (worker, pool) = (self.worker.clone(), self.pool.clone());
        tokio::spawn(async move { worker.watch_batches(&pool).await }).abort_handle()
    }

    /// Returns the guard that the supervisor of a worker holds.
    pub(super) fn guard(&self) -> WorkerGuard {
        WorkerGuard::new(self.pool.clone(), self.worker.clone())
    }

    /// Ends the worker as if another process had killed it.
    pub(crate) fn kill(&self) {
        self.end(WorkerEnd::Killed);
    }

    /// Does what a supervisor does when the worker process has ended.
    pub(super) fn end(&self, end: WorkerEnd) {
        self.guard().finish(end);
        self.worker.channel.reclaim();
    }
}

/// Calls `poll` until it returns a value, for at most [`TIMEOUT`].
pub(super) async fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    within(what, async {
        loop {
            if let Some(value) = poll() {
                return value;
            }
            // With `yield_now` instead, a paused clock would not advance, and the timeout would never expire.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await
}

/// Waits until a task of the agent has added a batch to the worker's ring, and returns the batch.
pub(super) async fn wait_for_batch(worker: &TestWorker) -> Batch {
    wait_for("batch", || worker.next_batch()).await
}

/// An upstream in the same process. Stores the requests that return to it, and counts the credits in use.
#[derive(Default)]
pub(super) struct TestUpstream {
    returned: Mutex<Vec<(FailureCause, Vec<Request>)>>,
    credits: Mutex<u32>,
}

/// The owner of one batch of an [`TestUpstream`].
struct TestOwner {
    upstream: Arc<TestUpstream>,
    is_credit_returned: AtomicBool,
}

impl BatchOwner for TestOwner {
    fn return_requests(&self, requests: Vec<Request>, cause: FailureCause) {
        self.upstream.returned.lock().push((cause, requests));
    }

    fn report_idle(&self) {}

    fn return_credit(&self) {
        if !self.is_credit_returned.swap(true, Ordering::Relaxed) {
            *self.upstream.credits.lock() -= 1;
        }
    }
}

impl Drop for TestOwner {
    fn drop(&mut self) {
        self.return_credit();
    }
}

impl TestUpstream {
    /// Sends a batch with a request for each text. Returns the receivers of the responses.
    pub(super) fn send(
        self: &Arc<Self>,
        pool: &Arc<Pool>,
        route: u16,
        texts: &[&str],
    ) -> Vec<oneshot::Receiver<Outcome>> {
        let bodies = texts.iter().map(|text| Bytes::from(text.to_string()));
        self.send_bytes(pool, route, bodies.collect())
    }

    /// Like [`TestUpstream::send`], for payloads that are not text.
    pub(super) fn send_bytes(
        self: &Arc<Self>,
        pool: &Arc<Pool>,
        route: u16,
        bodies: Vec<Bytes>,
    ) -> Vec<oneshot::Receiver<Outcome>> {
        let (requests, outcomes) = bodies.into_iter().map(|body| request(route, body)).unzip();
        self.send_requests(pool, requests);
        outcomes
    }

    pub(super) fn send_requests(self: &Arc<Self>, pool: &Arc<Pool>, requests: Vec<Request>) {
        let batch = DispatchedBatch {
            stage: pool.stage,
            number: 0,
            requests,
            owner: self.new_owner(),
            collected: None,
            part: None,
        };
        PoolTarget(pool.clone()).send(batch);
    }

    /// Returns the owner of a new batch, which uses a credit.
    pub(super) fn new_owner(self: &Arc<Self>) -> Arc<dyn BatchOwner> {
        *self.credits.lock() += 1;
        Arc::new(TestOwner {
            upstream: self.clone(),
            is_credit_returned: AtomicBool::new(false),
        })
    }

    /// Returns the cause and the number of requests for each time that requests were returned.
    pub(super) fn returned(&self) -> Vec<(FailureCause, usize)> {
        let returned = self.returned.lock();
        returned
            .iter()
            .map(|(cause, requests)| (*cause, requests.len()))
            .collect()
    }

    /// Returns the number of credits in use.
    pub(super) fn used_credits(&self) -> u32 {
        *self.credits.lock()
    }
}

/// Creates a request, and a receiver for its response.
pub(super) fn request(route: u16, body: Bytes) -> (Request, oneshot::Receiver<Outcome>) {
    let (responder, outcome) = oneshot::channel();
    (request_with_sink(route, body, responder), outcome)
}

/// Creates a request whose response and events go to `sink`.
pub(super) fn request_with_sink(route: u16, body: Bytes, sink: impl ResponseSink + 'static) -> Request {
    Request {
        id: RequestId(1),
        route: RouteIndex(route),
        class: Default::default(),
        deadline: Instant::now() + TIMEOUT,
        arrived: Instant::now(),
        headers: Bytes::new(),
        payload: Payload::Bytes(body),
        losses: 0,
        traced: false,
        affinity: None,
        spans: Vec::new(),
        stream: StreamState::new(TIMEOUT),
        responder: Responder::new(sink),
    }
}

/// Returns the code and the text of the response, if there is one.
pub(super) fn try_response(outcome: &mut oneshot::Receiver<Outcome>) -> Option<(ErrorCode, String)> {
    let outcome = outcome.try_recv().ok()?;
    let text = String::from_utf8(outcome.payload.to_bytes().to_vec()).unwrap();
    Some((outcome.code, text))
}

#[track_caller]
pub(super) fn assert_response(outcome: &mut oneshot::Receiver<Outcome>, code: ErrorCode, text: &str) {
    assert_eq!(try_response(outcome), Some((code, text.to_owned())));
}

#[track_caller]
pub(super) fn response_code(outcome: &mut oneshot::Receiver<Outcome>) -> ErrorCode {
    try_response(outcome).expect("a response").0
}
