//! Hot path. Handles HTTP requests: reads the body, queues the request at its first stage, and creates the response.

pub(crate) mod engine;
mod headers;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::EXPECT;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request as HttpRequest, Version};
use mosec_dispatch::{
    AffinityKey, Outcome, Payload, Registry, Request, Responder, ResponseSink, Returned, Stream,
};
use mosec_telemetry::MetricsRegistry;
use mosec_types::{ErrorCode, RequestId};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::engine::TunnelReceiver;
use crate::config::Config;
use crate::failure_log::FailureLog;
use crate::http::compression::{Compressor, ContentCoding};
use crate::http::errors::{self, ErrorFormat, RequestError};
use crate::http::events::{self, EventStream, StreamEnd};
use crate::http::request_body::{BodyLimits, BodyMemory, BodyReader, MemoryPermit};
use crate::http::response::{self, HttpResponse, ResponseBody};
use crate::http::{cors, server_timing, worker_response};
use crate::keys::{self, Keys};
use crate::limits::admission::{Admission, RequestPermit};
use crate::limits::clients::Clients;
use crate::metrics::Metrics;
use crate::pages;
use crate::routing::readiness::UnreadyStages;
use crate::routing::table::{Route, RouteTable};

/// State that all requests share.
pub(crate) struct Shared {
    pub(crate) admission: Admission,
    pub(crate) clients: Clients,
    pub(crate) keys: Keys,
    pub(crate) routes: ArcSwap<RouteTable>,
    /// Whether the gateway has a topology, from the control plane or from an earlier run. The topology may
    /// have no pipelines.
    pub(crate) has_topology: AtomicBool,
    pub(crate) dispatchers: Registry,
    pub(crate) unready_stages: UnreadyStages,
    pub(crate) metrics: Metrics,
    /// Metrics of the other components in this process.
    pub(crate) process_metrics: MetricsRegistry,
    pub(crate) request_ids: RequestIds,
    /// Numbers the requests, so that each revision gets its share.
    pub(crate) request_counter: AtomicU64,
    pub(crate) failure_log: FailureLog,
    pub(crate) body_memory: BodyMemory,
    /// `None` if compression is disabled, and bodies are passed on unchanged.
    pub(crate) compressor: Option<Compressor>,
    pub(crate) config: Config,
}

impl Shared {
    /// Selects the route of a request. If several revisions serve the path, each call counts as one request when
    /// their shares are calculated.
    fn select_route(&self, path: &str, headers: &HeaderMap) -> Option<Arc<Route>> {
        let routes = self.routes.load();
        let path_routes = routes.find(path)?;
        let request_number = self.request_counter.fetch_add(1, Ordering::Relaxed);
        path_routes.select(headers, request_number).cloned()
    }

    /// Selects the new route of a request whose revision was replaced.
    fn select_successor(
        &self,
        replaced: &Route,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<Arc<Route>, ErrorCode> {
        let successor = self.select_route(&replaced.path, headers);
        let successor = successor.ok_or(ErrorCode::UnknownRoute)?;
        // The request has not passed the checks of the successor, so the client has to send it again.
        if (successor.requires_key && !replaced.requires_key) || !successor.accepts(method) {
            return Err(ErrorCode::Draining);
        }
        Ok(successor)
    }

    /// Returns an error if the request would be rejected after its body has arrived.
    fn check_admission(&self, route: &Route) -> Result<(), ErrorCode> {
        let dispatcher = self.dispatchers.dispatcher(route.first_stage);
        match dispatcher.and_then(|dispatcher| dispatcher.check_admission()) {
            // Without a dispatcher, or if it is draining, the revision may have a successor when the body has arrived.
            None | Some(ErrorCode::Draining) => Ok(()),
            Some(code) => Err(code),
        }
    }

    /// Records the latency of a request that has succeeded.
    pub(crate) fn observe_latency(&self, route: &Route, latency: Duration) {
        self.metrics.observe_duration(latency);
        route.metrics.observe_latency(latency);
    }

    fn body_limits(&self, route: &Route) -> BodyLimits {
        BodyLimits {
            max_bytes: usize::try_from(route.pipeline.max_request_bytes).unwrap_or(usize::MAX),
            idle_timeout: self.config.body_idle_timeout,
            total_timeout: self.config.body_timeout,
        }
    }
}

/// Creates request IDs. They are unique in this process and, because of a random start, almost certainly among gateways.
pub(crate) struct RequestIds(AtomicU64);

impl RequestIds {
    pub(crate) fn new() -> Self {
        Self(AtomicU64::new(rand::random::<u64>() << 32))
    }

    pub(crate) fn next(&self) -> RequestId {
        RequestId(self.0.fetch_add(1, Ordering::Relaxed))
    }
}

/// Handles an HTTP request. Compresses the response if compression is enabled and the client accepts it.
pub(crate) async fn handle(shared: Arc<Shared>, client: IpAddr, http: HttpRequest<Incoming>) -> HttpResponse {
    let Some(compressor) = &shared.compressor else {
        return route_request(&shared, client, http).await;
    };
    let accepted = ContentCoding::preferred(http.headers());
    let is_head = http.method() == Method::HEAD;
    let response = route_request(&shared, client, http).await;
    if is_head {
        response
    } else {
        compressor.compress_response(response, accepted).await
    }
}

/// Passes a request to its pipeline, or responds with one of the gateway's own pages.
///
/// This future is copied for each request. The boxes keep the state of the other cases out of it.
async fn route_request(
    shared: &Arc<Shared>,
    client: IpAddr,
    mut http: HttpRequest<Incoming>,
) -> HttpResponse {
    let select_route = || shared.select_route(http.uri().path(), http.headers());
    let Some(route) = (!pages::is_health_check(&http)).then(select_route).flatten() else {
        return Box::pin(pages::serve(shared, &http)).await;
    };
    let id = shared.request_ids.next();
    let (is_engine, is_head) = (route.is_engine, http.method() == Method::HEAD);
    // With `--cors-origins`, a preflight would not have come this far.
    if cors::requested_method(&http).is_some()
        && !route.accepts(http.method())
        && let Some(origin) = cors::other_origin(&http)
    {
        shared.failure_log.write_denied_origin(origin);
    }
    let mut response = if route.requires_key
        && let Err(rejection) = shared.keys.admit(&mut http)
    {
        Box::pin(keys::reject(shared, &route, id, rejection, http)).await
    } else if !route.accepts(http.method()) {
        errors::method_not_allowed(&http, &route.methods)
    } else if route.has_connections {
        Box::pin(engine::handle(shared, route, id, client, http)).await
    } else {
        handle_inference(shared, route, id, client, http).await
    };
    // An engine may use its own IDs in its logs.
    if !(is_engine && response.headers().contains_key(response::X_REQUEST_ID)) {
        response::add_request_id(&mut response, id);
    }
    // A replica with a connection has received the method, so its response has no body.
    if is_head && !matches!(response.body(), ResponseBody::Engine(_)) {
        return response::without_body(response);
    }
    response
}

/// Handles an inference request, and counts it by its result.
async fn handle_inference(
    shared: &Arc<Shared>,
    route: Arc<Route>,
    id: RequestId,
    client: IpAddr,
    http: HttpRequest<Incoming>,
) -> HttpResponse {
    let mut guard = CountGuard::new(route);
    let (mut parts, incoming) = http.into_parts();
    let result = infer(shared, &mut guard.route, id, client, &mut parts, incoming).await;
    let response = result.unwrap_or_else(|code| {
        guard.record_error(shared, id, code);
        let format = ErrorFormat::of(&guard.route, &parts.headers);
        RequestError::from(code).into_response(format, &guard.route, &shared.config)
    });
    if response.body().is_stream() {
        // The guard of the stream counts the request when the stream ends.
        guard.disarm();
    } else {
        let status = response.status().as_u16();
        guard.count(status, status);
    }
    response
}

/// Counts a request in the metrics exactly once. If the guard is dropped before that, it counts the request
/// as one whose client disconnected.
pub(crate) struct CountGuard {
    pub(crate) route: Arc<Route>,
    is_armed: bool,
}

impl CountGuard {
    pub(crate) fn new(route: Arc<Route>) -> Self {
        Self {
            route,
            is_armed: true,
        }
    }

    /// Counts the request by `head_status` in MOSEC's metric, and by `result_status` in that of the gateway.
    pub(crate) fn count(mut self, head_status: u16, result_status: u16) {
        if std::mem::take(&mut self.is_armed) {
            let metrics = &self.route.metrics;
            metrics.count_request(self.route.index, result_status);
            metrics.count_response(self.route.index, head_status);
        }
    }

    /// Logs an error of the gateway. If the client has exceeded its own limit, the request is not counted, because a
    /// single client could then cause alerts about the service.
    pub(crate) fn record_error(&mut self, shared: &Shared, id: RequestId, code: ErrorCode) {
        shared.failure_log.write(id, &self.route, code);
        self.is_armed &= code != ErrorCode::UploadLimit;
    }

    /// Drops the guard without counting the request.
    fn disarm(mut self) {
        self.is_armed = false;
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        if self.is_armed {
            // MOSEC's metric does not count cancelled requests.
            let status = ErrorCode::Cancelled.http_status();
            self.route.metrics.count_request(self.route.index, status);
        }
    }
}

/// Runs the steps of an inference request. If another revision replaces that of `route` meanwhile, updates `route`.
///
/// # Errors
///
/// Returns an error if the gateway itself ends the request, for example because the body is too large or the
/// deadline has expired.
async fn infer(
    shared: &Arc<Shared>,
    route: &mut Arc<Route>,
    id: RequestId,
    client: IpAddr,
    parts: &mut Parts,
    mut incoming: Incoming,
) -> Result<HttpResponse, ErrorCode> {
    let started = Instant::now();
    let mut memory_permit = MemoryPermit::default();
    let received = receive_body(shared, route, client, parts, &mut incoming, &mut memory_permit).await;
    let (request_permit, body) = received.inspect_err(|&code| route.metrics.count_rejection(code))?;
    if body.is_empty() && route.skips_empty_posts {
        return Ok(response::no_data(route.is_streaming));
    }
    let mut request = ReceivedRequest::new(id, parts, memory_permit.attach_to(body));
    loop {
        match enqueue(shared, route, &parts.headers, &request)? {
            PendingResponse::Outcome(outcome) => {
                let outcome = wait_for_outcome(request.deadline(route), outcome).await;
                if let Ok(Outcome {
                    returned: Some(returned),
                    ..
                }) = outcome
                {
                    request.migrate(shared, route, &parts.headers, returned)?;
                    continue;
                }
                let outcome = outcome.inspect_err(|&code| route.record_result(code, started.elapsed()))?;
                return Ok(create_response(
                    shared,
                    route,
                    id,
                    &parts.headers,
                    outcome,
                    started,
                ));
            }
            PendingResponse::Events(events) => {
                let guard = CountGuard::new(route.clone());
                let events = events.with_meter(route.measure_stream(started));
                let events = events.on_return(resend_stream(
                    shared.clone(),
                    route.clone(),
                    std::mem::take(&mut parts.headers),
                    request,
                ));
                let shared = shared.clone();
                let events = events.on_end(move |end| {
                    let StreamEnd {
                        code,
                        status,
                        first_event,
                    } = end;
                    // The closure owns the permit, so the request counts as in flight until its stream ends
                    // or is dropped.
                    drop(request_permit);
                    // How long a stream lasts depends on the request, so only the time to the first event is measured.
                    let latency = first_event.saturating_duration_since(started);
                    guard.route.record_result(code, latency);
                    if code.is_ok() {
                        guard.route.metrics.observe_latency(latency);
                    } else {
                        shared.failure_log.write(id, &guard.route, code);
                    }
                    // MOSEC counts streams by the status in the head of the response, which is always 200.
                    guard.count(ErrorCode::Ok.http_status(), status);
                    // MOSEC's metric includes the whole stream.
                    shared.metrics.observe_duration(started.elapsed());
                });
                return Ok(response::events(events));
            }
            // The successor of the route gets connections instead of batches. The client has to send the request again.
            PendingResponse::Tunnels(_) => return Err(ErrorCode::Draining),
        }
    }
}

/// Returns a function that moves a stream to the successor of its revision. The head of the response has already been
/// sent, so the request still counts for its first revision.
fn resend_stream(
    shared: Arc<Shared>,
    mut route: Arc<Route>,
    headers: HeaderMap,
    mut request: ReceivedRequest,
) -> impl FnMut(Returned) -> Result<EventStream, ErrorCode> + Send {
    move |returned| {
        request.migrate(&shared, &mut route, &headers, returned)?;
        let response = route
            .is_streaming
            .then(|| enqueue(&shared, &mut route, &headers, &request));
        match response.transpose()? {
            Some(PendingResponse::Events(events)) => Ok(events),
            _ => Err(ErrorCode::Draining),
        }
    }
}

/// Admits a request, reads its body and decompresses it. `memory_permit` then covers the memory of the body.
pub(crate) async fn receive_body(
    shared: &Shared,
    route: &Route,
    client: IpAddr,
    parts: &Parts,
    incoming: &mut Incoming,
    memory_permit: &mut MemoryPermit,
) -> Result<(RequestPermit, Bytes), ErrorCode> {
    let compression = match &shared.compressor {
        Some(compressor) => {
            ContentCoding::of_request(&parts.headers).map(|coding| Some((compressor, coding?)))
        }
        None => Ok(None),
    };
    let mut limits = shared.body_limits(route);
    let max_bytes = limits.max_bytes;
    if !matches!(compression, Ok(None)) {
        // The limit applies to the decompressed body. If a body cannot be compressed, its compressed form is
        // slightly larger.
        limits.max_bytes = max_bytes.saturating_add(max_bytes / 1024 + 1024);
    }
    let reader = BodyReader {
        body: incoming,
        memory: &shared.body_memory,
        permit: &mut *memory_permit,
        limits,
        expects_continue: parts.headers.contains_key(EXPECT),
        blocks_next_request: parts.version <= Version::HTTP_11,
    };
    let compression = match compression {
        Ok(compression) => compression,
        Err(code) => {
            reader.discard().await;
            return Err(code);
        }
    };
    // Admission comes first, so that a draining gateway does not store bodies.
    let Some(request_permit) = shared.admission.admit(&parts.extensions) else {
        reader.discard().await;
        return Err(ErrorCode::Draining);
    };
    let check_admission = || {
        shared.check_admission(route).inspect_err(|&code| {
            // The latency is zero, so that the time a slow client needs to send its body does not count.
            route.record_result(code, Duration::ZERO);
        })
    };
    let admit_upload = || shared.clients.admit_upload(client, &parts.headers);
    let mut body = reader.read(check_admission, admit_upload).await?;
    // An empty body is not compressed, whatever its header says.
    if let Some((compressor, coding)) = compression.filter(|_| !body.is_empty()) {
        let memory = &shared.body_memory;
        body = compressor
            .decompress_request(coding, body, max_bytes, memory, memory_permit)
            .await?;
    }
    Ok((request_permit, body))
}

/// Waits for the outcome of a request until its deadline.
///
/// If the client disconnects, hyper drops this future and thus the receiver, which cancels the request.
async fn wait_for_outcome(
    deadline: Instant,
    outcome: oneshot::Receiver<Outcome>,
) -> Result<Outcome, ErrorCode> {
    match tokio::time::timeout_at(deadline, outcome).await {
        Ok(Ok(outcome)) => Ok(outcome),
        Ok(Err(_)) => Err(ErrorCode::Internal),
        Err(_) => Err(ErrorCode::DeadlineExceeded),
    }
}

/// Creates the response to a request that is not a stream, and records its result and latency.
fn create_response(
    shared: &Shared,
    route: &Route,
    id: RequestId,
    http_headers: &HeaderMap,
    outcome: Outcome,
    started: Instant,
) -> HttpResponse {
    let latency = started.elapsed();
    let payload = outcome.payload.to_bytes();
    let mut response = match outcome.code {
        ErrorCode::Ok => {
            route.record_result(ErrorCode::Ok, latency);
            response::result(payload, route.mime.as_ref())
        }
        ErrorCode::Response => worker_response::create(route, id, &payload, latency, || {
            ErrorFormat::of(route, http_headers)
        }),
        code => {
            route.record_result(code, latency);
            shared.failure_log.write(id, route, code);
            let (text, format) = (Some(payload), ErrorFormat::of(route, http_headers));
            RequestError { code, text }.into_response(format, route, &shared.config)
        }
    };
    if response.status().as_u16() < 400 {
        shared.observe_latency(route, latency);
        route.metrics.observe_spans(latency, &outcome.spans);
    }
    server_timing::add_server_timing(
        &mut response,
        http_headers,
        &route.pipeline,
        &outcome.spans,
        latency,
    );
    response
}

/// A request with its complete body. If its revision is replaced, it is queued again at the successor.
pub(crate) struct ReceivedRequest {
    pub(crate) id: RequestId,
    /// Empty for an engine, which gets the body over a connection.
    body: Bytes,
    method: Method,
    /// See [`headers::method_and_query`].
    method_and_query: Bytes,
    /// When the complete body had arrived. The deadline counts from here, so that a slow upload does not shorten it.
    pub(crate) arrived: Instant,
    /// Whether a queue has accepted the request before. If so, other queues accept it even if they are full.
    was_queued: bool,
    /// Number of replicas that failed while they had the request.
    losses: u8,
    pub(crate) affinity: Option<AffinityKey>,
}

impl ReceivedRequest {
    pub(crate) fn new(id: RequestId, head: &Parts, body: Bytes) -> Self {
        Self {
            id,
            body,
            method: head.method.clone(),
            method_and_query: headers::method_and_query(head),
            arrived: Instant::now(),
            was_queued: false,
            losses: 0,
            affinity: None,
        }
    }

    pub(crate) fn deadline(&self, route: &Route) -> Instant {
        self.arrived + route.timeout
    }

    /// Changes `route` to its successor, because its revision was replaced and has returned the request.
    pub(crate) fn migrate(
        &mut self,
        shared: &Shared,
        route: &mut Arc<Route>,
        headers: &HeaderMap,
        returned: Returned,
    ) -> Result<(), ErrorCode> {
        self.was_queued = true;
        self.losses = returned.losses;
        let successor = shared.select_successor(route, &self.method, headers)?;
        let replaced = std::mem::replace(route, successor);
        if returned.losses > 0 && route.has_at_most_once_stage() {
            // The lost replica may have processed the request, and a stage must not do this twice.
            replaced.record_result(ErrorCode::ReplicaLost, self.arrived.elapsed());
            return Err(ErrorCode::ReplicaLost);
        }
        Ok(())
    }
}

/// Sends the outcome of a request to [`infer`], which queues the request again if it was returned.
struct OutcomeSender(oneshot::Sender<Outcome>);

impl ResponseSink for OutcomeSender {
    fn respond(self: Box<Self>, outcome: Outcome) {
        // This fails if the client has disconnected.
        let _ = self.0.send(outcome);
    }

    fn is_wanted(&self) -> bool {
        !self.0.is_closed()
    }

    fn can_resend(&self) -> bool {
        true
    }
}

/// Receives the response to a request.
pub(crate) enum PendingResponse {
    Outcome(oneshot::Receiver<Outcome>),
    Events(EventStream),
    Tunnels(TunnelReceiver),
}

impl PendingResponse {
    /// Returns the responder for the dispatcher, and the receiver of its response.
    fn new(route: &Route, headers: &HeaderMap) -> (Responder, Self) {
        if route.has_connections {
            let (sender, tunnels) = engine::tunnel_channel();
            (Responder::new(sender), Self::Tunnels(tunnels))
        } else if route.is_streaming {
            let (sink, events) = events::channel(route.pipeline.timeout, ErrorFormat::of(route, headers));
            (Responder::new(sink), Self::Events(events))
        } else {
            let (sender, outcome) = oneshot::channel();
            (Responder::new(OutcomeSender(sender)), Self::Outcome(outcome))
        }
    }
}

/// Queues a request at the first stage of its route. If the revision of the route was replaced, tries its
/// successor once, and updates `route`.
pub(crate) fn enqueue(
    shared: &Shared,
    route: &mut Arc<Route>,
    http_headers: &HeaderMap,
    received: &ReceivedRequest,
) -> Result<PendingResponse, ErrorCode> {
    // Only requests that never entered a queue count as rejected.
    let count_rejection = |route: &Route, code| {
        if !received.was_queued {
            route.metrics.count_rejection(code);
        }
    };
    let mut is_last_attempt = false;
    loop {
        let headers = headers::collect(&received.method_and_query, &route.headers, http_headers)?;
        let (responder, response) = PendingResponse::new(route, http_headers);
        let request = Request {
            id: received.id,
            route: route.index,
            deadline: received.deadline(route),
            arrived: received.arrived,
            headers,
            payload: Payload::Bytes(received.body.clone()),
            losses: received.losses,
            affinity: received.affinity,
            // The metrics contain the spans of all requests except streams and requests with a connection.
            traced: !(route.is_streaming || route.has_connections),
            spans: Vec::new(),
            stream: Stream::new(route.pipeline.timeout),
            responder,
        };
        let dispatcher = shared.dispatchers.dispatcher(route.first_stage);
        let rejected = match &dispatcher {
            None => Some((request, ErrorCode::NoReplica)),
            Some(dispatcher) if received.was_queued => dispatcher.resubmit(request),
            Some(dispatcher) => dispatcher.try_submit(request),
        };
        let Some((request, code)) = rejected else {
            return Ok(response);
        };
        // Every request needs a response, although nothing reads this one.
        request.fail(code);
        let is_replaced = dispatcher.is_none() || code == ErrorCode::Draining;
        if !is_replaced || is_last_attempt {
            route.record_result(code, received.arrived.elapsed());
            count_rejection(route, code);
            return Err(code);
        }
        let successor = shared.select_successor(route, &received.method, http_headers);
        *route = successor.inspect_err(|&code| count_rejection(route, code))?;
        is_last_attempt = true;
    }
}
