//! A gateway for tests. The tests take the role of the workers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mosec_dispatch::{
    BatchOwner, DispatchMetrics, DispatchedBatch, Payload, Registry, Request, Target, TargetId, Window,
};
use mosec_gateway::{Config, Gateway, HttpOptions, Ports};
use mosec_types::spec::PythonSource;
use mosec_types::topology::{Deployment, Phase};
use mosec_types::traffic::Counts;
use mosec_types::{
    ErrorCode, PipelineName, PipelineSpec, Revision, RouteSpec, StageIndex, StageKey, StageSpec, Topology,
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::client::{Client, Response, Version};

/// Time limit for each step of a test. It is enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);
const BODY_BYTES: &str = "mosec_gateway_body_bytes";
const IN_FLIGHT: &str = "mosec_service_remaining_task";

pub(crate) const ONE_REPLICA: Window = Window {
    replicas: 1,
    limit: 1,
    offer: None,
    is_shared: false,
};

/// Awaits `future` for at most [`TIMEOUT`]. `what` names its result for the panic message.
pub(crate) async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TIMEOUT, future).await {
        Ok(value) => value,
        Err(_) => panic!("no {what} within {TIMEOUT:?}"),
    }
}

/// Polls `condition` until it is true, because tests cannot wait for events inside the gateway. `what`
/// describes the condition for the panic message.
pub(crate) async fn eventually(what: &str, condition: impl AsyncFn() -> bool) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    if tokio::time::timeout(TIMEOUT, poll).await.is_err() {
        panic!("not true within {TIMEOUT:?}: {what}");
    }
}

/// Moves the clock instead of waiting, so that the speed of the machine does not matter.
pub(crate) async fn advance_clock(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

/// Returns a pipeline with two routes: `/inference` with the stage `Echo_1`, and `/text` with the stages
/// `Decode_2` and `Write_3`.
pub(crate) fn spec() -> PipelineSpec {
    let stage = |name: &str, mime: &str| StageSpec {
        max_wait: Duration::ZERO,
        timeout: TIMEOUT,
        mime: mime.into(),
        ..StageSpec::new(name, "workers", "Echo")
    };
    let route = |path: &str, stages: &[u16]| RouteSpec {
        path: path.into(),
        stages: stages.iter().copied().map(StageIndex).collect(),
        ..RouteSpec::default()
    };
    let source = PythonSource {
        dir: "/srv".into(),
        ..Default::default()
    };
    let stages = vec![
        stage("Echo_1", "application/json"),
        stage("Decode_2", "application/json"),
        stage("Write_3", "text/plain"),
    ];
    PipelineSpec {
        routes: vec![route("/inference", &[0]), route("/text", &[1, 2])],
        timeout: TIMEOUT,
        max_request_bytes: 1024,
        ..PipelineSpec::new(PipelineName::new("echo").unwrap(), source, stages)
    }
}

/// Returns [`spec`] with the changes of `change`.
pub(crate) fn spec_with(change: impl FnOnce(&mut PipelineSpec)) -> PipelineSpec {
    let mut spec = spec();
    change(&mut spec);
    spec
}

/// Returns the default configuration with the changes of `change`.
pub(crate) fn config_with(change: impl FnOnce(&mut Config)) -> Config {
    let mut config = Config::default();
    change(&mut config);
    config
}

pub(crate) fn key(revision: u64, stage: u16) -> StageKey {
    StageKey {
        revision: Revision(revision),
        stage: StageIndex(stage),
    }
}

pub(crate) fn deployment(revision: u64, spec: PipelineSpec, phase: Phase) -> Deployment {
    Deployment::new(Revision(revision), Arc::new(spec), phase, Vec::new())
}

pub(crate) fn topology(version: u64, deployments: Vec<Deployment>) -> Arc<Topology> {
    Arc::new(Topology {
        version,
        deployments,
        ..Topology::default()
    })
}

/// Returns a topology in which `spec` is deployed as revision 1 and accepts requests.
pub(crate) fn serving(spec: PipelineSpec) -> Arc<Topology> {
    topology(1, vec![deployment(1, spec, Phase::Serving)])
}

/// Passes the batches from the gateway to the test.
struct TestTarget(mpsc::UnboundedSender<DispatchedBatch>);

impl Target for TestTarget {
    fn send(&self, batch: DispatchedBatch) {
        // This fails at the end of a test. The batch is then dropped, which responds to its requests.
        let _ = self.0.send(batch);
    }
}

/// A running gateway. It stops when the runtime of the test ends.
pub(crate) struct TestGateway {
    pub(crate) address: SocketAddr,
    pub(crate) admin: Option<SocketAddr>,
    pub(crate) stop: CancellationToken,
    pub(crate) topology: watch::Sender<Arc<Topology>>,
    pub(crate) running: JoinHandle<anyhow::Result<()>>,
    pub(crate) registry: Registry,
    /// Returns the request counts that the gateway reports to the control plane.
    pub(crate) request_counts: Box<dyn Fn() -> Vec<(Revision, Counts)> + Send + Sync>,
    /// Replaces the control plane's reports about stages without a ready worker.
    pub(crate) set_unready_stages: Box<dyn Fn(Vec<StageKey>) + Send + Sync>,
    target: Arc<dyn Target>,
    batches: Mutex<mpsc::UnboundedReceiver<DispatchedBatch>>,
}

impl TestGateway {
    /// Starts a gateway for `spec` as revision 1, with one replica of each first stage.
    pub(crate) async fn start(spec: PipelineSpec) -> Self {
        Self::with_flags(&[], spec).await
    }

    /// Same as [`TestGateway::start`], with the flags of [`HttpOptions`].
    pub(crate) async fn with_flags(flags: &[&str], spec: PipelineSpec) -> Self {
        let config = Config {
            http: HttpOptions::from_flags(flags).unwrap(),
            replica_grace: Duration::from_millis(50),
            ..Default::default()
        };
        let gateway = Self::with_config(config, serving(spec)).await;
        gateway.set_window(key(1, 0), ONE_REPLICA);
        gateway.set_window(key(1, 1), ONE_REPLICA);
        gateway
    }

    /// Starts a gateway without replicas.
    pub(crate) async fn with_config(config: Config, topology: Arc<Topology>) -> Self {
        let config = Config {
            address: "127.0.0.1".into(),
            port: 0,
            ..config
        };
        let metrics = mosec_telemetry::MetricsRegistry::default();
        let registry = Registry::new(DispatchMetrics::new(&metrics).unwrap());
        let ports = Ports::bind(&config).await.unwrap();
        let gateway = Gateway::new(ports, config, registry.clone(), metrics).unwrap();
        let address = gateway.local_addr().unwrap();
        let admin = gateway.admin_addr().unwrap();
        let (topology, topology_receiver) = watch::channel(topology);
        let request_counts = Box::new(gateway.request_counts());
        let set_unready_stages = Box::new(gateway.unready_stages_setter());
        let stop = CancellationToken::new();
        let running = tokio::spawn(gateway.run(topology_receiver, None, stop.clone()));
        let (sender, batches) = mpsc::unbounded_channel();
        Self {
            address,
            admin,
            stop,
            topology,
            running,
            registry,
            request_counts,
            set_unready_stages,
            target: Arc::new(TestTarget(sender)),
            batches: Mutex::new(batches),
        }
    }

    pub(crate) fn set_topology(&self, topology: Arc<Topology>) {
        self.topology.send(topology).unwrap();
    }

    /// Reports the replicas and credits of the test target to a stage.
    pub(crate) fn set_window(&self, stage: StageKey, window: Window) {
        self.registry.set_window(stage, TargetId(0), &self.target, window);
    }

    /// Waits until the gateway has created the dispatcher of a stage.
    pub(crate) async fn wait_for_stage(&self, stage: StageKey) {
        let has_dispatcher = async || self.registry.dispatcher(stage).is_some();
        eventually("the stage has a dispatcher", has_dispatcher).await;
    }

    /// Gives a stage one replica as soon as it has a dispatcher.
    pub(crate) async fn add_replica(&self, stage: StageKey) {
        self.wait_for_stage(stage).await;
        self.set_window(stage, ONE_REPLICA);
    }

    /// Waits until the queue of the first stage of `/inference` has this number of requests.
    pub(crate) async fn wait_until_queued(&self, requests: usize) {
        let dispatcher = self.registry.dispatcher(key(1, 0)).unwrap();
        eventually("the queue has the expected length", async || {
            dispatcher.queued() == requests
        })
        .await;
    }

    /// Waits until the gateway rejects requests because it is stopping.
    pub(crate) async fn wait_until_draining(&self) {
        eventually("the gateway drains", async || {
            self.get(Version::Http1, "/").await.status == 503
        })
        .await;
    }

    pub(crate) async fn client(&self, version: Version) -> Client {
        Client::connect(self.address, version).await
    }

    /// Requests a page on a new connection.
    pub(crate) async fn get(&self, version: Version, path: &str) -> Response {
        self.client(version).await.get(path).await
    }

    /// Sends a request on a new connection. The returned task ends with the response.
    pub(crate) fn post(&self, version: Version, text: &'static str) -> JoinHandle<Response> {
        let address = self.address;
        tokio::spawn(async move {
            let mut client = Client::connect(address, version).await;
            client.post("/inference", text).await
        })
    }

    /// Returns the next batch that the gateway sends to the test target.
    pub(crate) async fn next_batch(&self) -> DispatchedBatch {
        let next = std::future::poll_fn(|context| self.batches.lock().poll_recv(context));
        within("batch", next).await.expect("the target owns the sender")
    }

    /// Returns the only request of the next batch, and the credit of the batch.
    pub(crate) async fn next_request(&self) -> (Request, Credit) {
        single_request(self.next_batch().await)
    }

    /// Responds to the only request of the next batch, and then returns its credit.
    pub(crate) async fn respond_to_next(&self, code: ErrorCode, text: &str) {
        let (request, _credit) = self.next_request().await;
        respond(request, code, text);
    }

    /// Returns whether the gateway has sent a batch that no test has received yet.
    pub(crate) fn has_batch(&self) -> bool {
        !self.batches.lock().is_empty()
    }

    /// Returns the text of the `/metrics` page.
    pub(crate) async fn metrics_page(&self) -> String {
        let mut client = Client::connect(self.admin.unwrap_or(self.address), Version::Http1).await;
        let response = client.get("/metrics").await;
        response.text().to_owned()
    }

    /// Returns the value of a metric with the given labels, or 0 if it does not exist.
    pub(crate) async fn metric(&self, name: &str) -> f64 {
        let page = self.metrics_page().await;
        let value = page
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.map_or(0.0, |value| value.parse().unwrap())
    }

    pub(crate) async fn wait_for_metric(&self, name: &str, value: f64) {
        eventually(&format!("{name} is {value}"), async || {
            self.metric(name).await == value
        })
        .await;
    }

    /// Describes the metrics of the streams of a route in revision 1.
    pub(crate) async fn stream_metrics(&self, route: &str) -> String {
        let labels = format!(r#"{{pipeline="echo",revision="1",route="{route}"}}"#);
        let value = async |name| self.metric(&format!("mosec_gateway_{name}{labels}")).await;
        format!(
            "{} open, {} first parts, {} parts, {} ended",
            value("streams").await,
            value("stream_first_part_seconds_count").await,
            value("stream_parts_total").await,
            value("stream_seconds_count").await
        )
    }

    pub(crate) async fn body_bytes(&self) -> f64 {
        self.metric(BODY_BYTES).await
    }

    pub(crate) async fn wait_for_body_bytes(&self, bytes: f64) {
        self.wait_for_metric(BODY_BYTES, bytes).await;
    }

    pub(crate) async fn requests_in_flight(&self) -> f64 {
        self.metric(IN_FLIGHT).await
    }

    pub(crate) async fn wait_until_in_flight(&self, requests: u8) {
        self.wait_for_metric(IN_FLIGHT, requests.into()).await;
    }
}

/// Waits until a gateway has stopped without an error.
pub(crate) async fn wait_until_stopped(running: JoinHandle<anyhow::Result<()>>) {
    within("end of the gateway", running).await.unwrap().unwrap();
}

pub(crate) async fn wait_until_cancelled(request: &Request) {
    let is_cancelled = async || !request.responder.is_wanted();
    eventually("the request is cancelled", is_cancelled).await;
}

pub(crate) fn payload_text(request: &Request) -> String {
    String::from_utf8(request.payload.to_bytes().to_vec()).unwrap()
}

/// The credit of a batch. Dropping it returns the credit.
pub(crate) type Credit = Arc<dyn BatchOwner>;

/// Returns the only request of a batch, and the credit of the batch.
pub(crate) fn single_request(mut batch: DispatchedBatch) -> (Request, Credit) {
    assert_eq!(batch.requests.len(), 1);
    (batch.requests.remove(0), batch.owner)
}

/// Responds to a request as a worker.
pub(crate) fn respond(request: Request, code: ErrorCode, text: &str) {
    request.respond(code, Payload::Bytes(Bytes::copy_from_slice(text.as_bytes())));
}
