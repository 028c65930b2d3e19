//! Runs a service without a port for `--dry-run`, which sends its own requests to real workers.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use mosec_dispatch::{Outcome, Payload, Request, Responder, ResponseSink, StageConfig, StreamState, Tunnel};
use mosec_telemetry::ServiceMetricsConfig;
use mosec_types::{ErrorCode, PipelineSpec, RequestId, RouteIndex, StageIndex, StageKey};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::node::{LocalNode, REVISION, ShutdownMode};
use super::{build_runtime, read_config};

/// Interval for running Python's signal handlers, such as the one for Ctrl-C.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which a stage can be without a ready worker before its requests fail. Rarely matters, because
/// requests are sent only after every stage is ready.
const REPLICA_GRACE: Duration = Duration::from_secs(5);

/// A service without a port, for dry runs.
#[pyclass(module = "mosec._native")]
pub(crate) struct DryRun(Option<Running>);

struct Running {
    runtime: Runtime,
    service: Service,
}

struct Service {
    node: LocalNode,
    spec: PipelineSpec,
}

/// An `ErrorCode` number, and the result or the error's text. The result of a stage with connections is an HTTP response.
type PyResponse<'py> = (u16, Bound<'py, PyBytes>);

#[pymethods]
impl DryRun {
    /// Starts the service that `config` describes and waits until every stage is ready.
    #[new]
    fn new(py: Python<'_>, config: &str) -> PyResult<Self> {
        let mut running = py.detach(|| Running::start(config)).map_err(runtime_error)?;
        let ready = block_on(py, &running.runtime, running.service.node.wait_until_ready(1));
        let mut this = Self(Some(running));
        if ready.is_err() {
            this.stop(py)?;
        }
        ready.map(|()| this)
    }

    /// Sends requests to a route at the same time and returns their responses in order.
    fn send<'py>(
        &self,
        py: Python<'py>,
        route: u16,
        payloads: Vec<Vec<u8>>,
    ) -> PyResult<Vec<PyResponse<'py>>> {
        let Some(Running { runtime, service }) = &self.0 else {
            return Err(PyRuntimeError::new_err("the dry run was stopped"));
        };
        let responses = block_on(py, runtime, service.send(RouteIndex(route), payloads))?;
        let to_python = |(code, payload): (u16, Bytes)| (code, PyBytes::new(py, &payload));
        Ok(responses.into_iter().map(to_python).collect())
    }

    /// Returns the process id of each stage's first worker, or `None` if it is not running.
    fn pids(&self) -> Vec<Option<u32>> {
        self.0
            .as_ref()
            .map_or_else(Vec::new, |running| running.service.pids())
    }

    /// Stops the workers. Does nothing if they are already stopped.
    fn stop(&mut self, py: Python<'_>) -> PyResult<()> {
        let Some(Running { runtime, service }) = self.0.take() else {
            return Ok(());
        };
        py.detach(|| {
            let result = runtime.block_on(service.node.shut_down(ShutdownMode::Drain));
            runtime.shutdown_timeout(Duration::from_secs(1));
            result
        })
        .map_err(runtime_error)
    }
}

/// Runs a future without the interpreter lock, and runs Python's signal handlers in the meantime.
fn block_on<T: Send>(
    py: Python<'_>,
    runtime: &Runtime,
    future: impl Future<Output = anyhow::Result<T>> + Send,
) -> PyResult<T> {
    let mut future = std::pin::pin!(future);
    loop {
        let until_next_check = async { tokio::time::timeout(SIGNAL_CHECK_INTERVAL, future.as_mut()).await };
        if let Ok(result) = py.detach(|| runtime.block_on(until_next_check)) {
            return result.map_err(runtime_error);
        }
        py.check_signals()?;
    }
}

impl Running {
    fn start(config: &str) -> anyhow::Result<Self> {
        let config = read_config(config)?;
        let (forward_grace, spec) = (config.forward_grace(), config.spec);
        let runtime = build_runtime()?;
        let node = runtime.block_on(async {
            LocalNode::start(spec.clone(), ServiceMetricsConfig::default(), forward_grace, None)
        })?;
        Ok(Self {
            runtime,
            service: Service { node, spec },
        })
    }
}

impl Service {
    async fn send(&self, route: RouteIndex, payloads: Vec<Vec<u8>>) -> anyhow::Result<Vec<(u16, Bytes)>> {
        let first = self.spec.route(route).and_then(|route| route.first());
        let key = stage_key(first.with_context(|| format!("there is no route {}", route.0))?);
        let config =
            StageConfig::of(&self.spec, key, REPLICA_GRACE).context("the route has no such stage")?;
        let dispatcher = self.node.registry.ensure(config);
        let deadline = Instant::now() + self.spec.declared_timeout(route);
        let mut receivers = Vec::new();
        for (id, payload) in (1u64..).zip(payloads) {
            // A dry run has no retries, so a request has at most one tunnel and one outcome.
            let (sender, receiver) = mpsc::channel(2);
            receivers.push(mosec_tasks::spawn(receive(RequestId(id), receiver)));
            dispatcher.submit(Request {
                id: RequestId(id),
                route,
                deadline,
                arrived: Instant::now(),
                headers: Bytes::new(),
                payload: Payload::Bytes(payload.into()),
                losses: 0,
                class: Default::default(),
                traced: false,
                affinity: None,
                spans: Vec::new(),
                stream: StreamState::new(self.spec.declared_timeout(route)),
                responder: Responder::new(Sink(sender)),
            });
        }
        let mut responses = Vec::new();
        for receiver in receivers {
            let (code, payload) = receiver.await?.context("a request was dropped")?;
            responses.push((code as u16, payload));
        }
        Ok(responses)
    }

    fn pids(&self) -> Vec<Option<u32>> {
        let workers = self.node.workers.borrow();
        let pid_of = |stage| {
            let key = stage_key(stage);
            workers.iter().find(|worker| worker.stage == key)?.pid
        };
        let stages = 0..u16::try_from(self.spec.stages.len()).unwrap_or(u16::MAX);
        stages.map(|stage| pid_of(StageIndex(stage))).collect()
    }
}

enum Event {
    Connected(Tunnel),
    Ended(Outcome),
}

struct Sink(mpsc::Sender<Event>);

impl ResponseSink for Sink {
    fn respond(self: Box<Self>, outcome: Outcome) {
        let _ = self.0.try_send(Event::Ended(outcome));
    }

    fn connect(&self, tunnel: Tunnel) {
        let _ = self.0.try_send(Event::Connected(tunnel));
    }

    fn is_wanted(&self) -> bool {
        !self.0.is_closed()
    }
}

/// Returns the response to a request. For a stage with connections, takes the place of the gateway.
async fn receive(id: RequestId, mut events: mpsc::Receiver<Event>) -> Option<(ErrorCode, Bytes)> {
    loop {
        let mut tunnel = match events.recv().await? {
            Event::Connected(tunnel) => tunnel,
            Event::Ended(outcome) => return Some((outcome.code, outcome.payload.to_bytes())),
        };
        let head = format!("POST / HTTP/1.1\r\nx-request-id: {:016x}\r\n\r\n", id.0);
        let mut response = Vec::new();
        // After an error, the response is incomplete, or the outcome has the reason.
        let _ = tunnel.write_all(head.as_bytes()).await;
        let _ = tunnel.read_to_end(&mut response).await;
        if !response.is_empty() {
            return Some((ErrorCode::Ok, response.into()));
        }
    }
}

fn stage_key(stage: StageIndex) -> StageKey {
    StageKey {
        revision: REVISION,
        stage,
    }
}

fn runtime_error(error: anyhow::Error) -> PyErr {
    PyRuntimeError::new_err(format!("{error:#}"))
}
