//! Passes HTTP requests to engines, and their responses to clients. Bodies are streamed in both directions.
//!
//! The stage of the route selects an engine, as it selects a worker for other requests. The gateway then gets a connection
//! to this engine, and uses it for one request. Workers that process several requests at the same time are engines, too.

mod activity;
mod affinity;
mod exchange;
mod forwarded;
mod head;
mod repeat;
mod request_body;
mod response_body;
mod sticky;
mod tunnels;
mod upgrade;
mod worker_error;

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1;
use hyper::header::{EXPECT, LOCATION};
use hyper::upgrade::OnUpgrade;
use hyper::{Request as HttpRequest, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use mosec_dispatch::Tunnel;
use mosec_types::{ErrorCode, RequestId, Span, SpanKind};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use self::activity::Activity;
use self::exchange::Exchange;
use self::forwarded::Source;
use self::request_body::{ClientBody, ClientBodyReader};
use self::response_body::EngineBody;
use self::tunnels::Tunnels;
use self::upgrade::connect_upgraded;
use super::count::CountGuard;
use super::early_head;
use super::enqueue::ReceivedRequest;
use super::receive::receive_body;
use super::response_id::{self, Owner};
use crate::access_log;
use crate::http::connection_headers::remove_connection_headers;
use crate::http::errors::{ErrorFormat, Failure, RequestError};
use crate::http::request_body::ReadBody;
use crate::http::response::{self, HttpResponse};
use crate::http::response_body::ResponseBody;
use crate::http::{edited_body, hint, server_timing, worker_response};
use crate::limits::admission::RequestPermit;
use crate::limits::body_memory::MemoryPermit;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Handles a request for an engine, and counts it by its result.
pub(super) async fn handle(
    shared: &Arc<Shared>,
    route: Arc<Route>,
    id: RequestId,
    client: IpAddr,
    http: HttpRequest<Incoming>,
) -> HttpResponse {
    if route.engine_rules().redirect_root
        && let Some(location) = head::root_redirect(&http, &route.strip)
    {
        // Browsers would remember a permanent redirect after the route has changed.
        let mut response = response::empty(StatusCode::TEMPORARY_REDIRECT);
        response.headers_mut().insert(LOCATION, location);
        return response;
    }
    let started = Instant::now();
    let mut guard = CountGuard::new(route);
    let format = ErrorFormat::of(&guard.route, http.headers());
    let result = forward(shared, &mut guard.route, id, client, format, http).await;
    match result {
        Ok(forwarded) => {
            let (owner, remedy) = (forwarded.owner, forwarded.hint);
            let mut response = forwarded.into_response(shared, id, started, guard);
            if let Some(remedy) = remedy {
                hint::add(&mut response, remedy);
            }
            match owner {
                Some(owner) => edited_body::edit(response, owner),
                None => response,
            }
        }
        Err(error) => {
            let (code, latency) = (error.code, started.elapsed());
            let response = if code == ErrorCode::Response {
                worker_response::create(&guard.route, id, &error.text.unwrap_or_default(), latency, || {
                    format
                })
            } else {
                guard.record_error(shared, id, code);
                error.into_response(format, &guard.route, &shared.config)
            };
            let status = response.status().as_u16();
            if status < 400 {
                shared.observe_latency(&guard.route, latency);
            }
            guard.count(status, status);
            response
        }
    }
}

/// The response of an engine, whose body may not have arrived yet.
struct Forwarded {
    response: Response<Incoming>,
    connection: AbortOnDropHandle<()>,
    activity: Arc<Activity>,
    permit: RequestPermit,
    /// Set if the client has asked to use another protocol on its connection.
    upgrade: Option<OnUpgrade>,
    /// Set if the IDs in the response must name their replica.
    owner: Option<Owner>,
    hint: Option<&'static str>,
}

impl Forwarded {
    fn into_response(
        mut self,
        shared: &Arc<Shared>,
        id: RequestId,
        started: Instant,
        guard: CountGuard,
    ) -> HttpResponse {
        let status = self.response.status();
        let is_upgraded = status == StatusCode::SWITCHING_PROTOCOLS;
        remove_connection_headers(self.response.headers_mut(), is_upgraded);
        // With the engine's HTTP/1.0, the response would have no chunks, and a broken stream would look complete.
        *self.response.version_mut() = Version::HTTP_11;
        let mut exchange = Exchange::new(shared.clone(), id, started, guard, self.permit, &self.response);
        if let Some(client) = self.upgrade.filter(|_| is_upgraded) {
            let engine = hyper::upgrade::on(&mut self.response);
            let activity = self.activity;
            // The handshake is the first part, because the engine may send nothing until the client does.
            exchange.record_part();
            tokio::spawn(access_log::continue_in(async move {
                let result = connect_upgraded(client, engine, &activity, &mut exchange).await;
                tracing::debug!(?result, "an upgraded connection has ended");
                exchange.finish();
            }));
            // The connection ends by itself when both upgrades are complete.
            self.connection.detach();
            return self.response.map(|_| Bytes::new().into());
        }
        let body = |incoming| EngineBody::new(incoming, self.connection, self.activity, exchange);
        self.response
            .map(|incoming| ResponseBody::Engine(Box::pin(body(incoming))))
    }
}

/// Sends a request to a replica, and waits for the head of the response. If the replica fails before that, uses the tunnel
/// of the next attempt.
async fn forward(
    shared: &Arc<Shared>,
    route: &mut Arc<Route>,
    id: RequestId,
    client: IpAddr,
    format: ErrorFormat,
    mut http: HttpRequest<Incoming>,
) -> Result<Forwarded, RequestError> {
    let started = Instant::now();
    let is_stored = route.is_engine && response_id::is_api_path(http.uri().path());
    let replica = match is_stored {
        true => Box::pin(sticky::prepare(shared, route, client, &mut http)).await?,
        false => None,
    };
    // The check comes second, because the path may have changed.
    head::check_path(http.uri())?;
    if route.is_engine {
        head::check_headers(http.headers())?;
    }
    let upgrade = head::is_upgrade(&http).then(|| hyper::upgrade::on(&mut http));
    let (mut parts, mut incoming) = http.into_parts();
    let read_body = route.is_engine.then(|| parts.extensions.remove()).flatten();
    let has_body = match &read_body {
        Some(ReadBody(body)) => !body.is_empty(),
        None => !incoming.is_end_stream(),
    };
    let source = Source {
        peer: client,
        earlier: shared.clients.behind_proxy(client, &parts.headers),
        scheme: shared.config.http.scheme(),
    };
    let activity = Activity::new(route.max_silence);
    // An engine gets the body through the tunnel. A worker gets it from its agent, like the result of an earlier stage.
    let (permit, incoming, payload) = if route.is_engine {
        let permit = shared
            .admission
            .admit(&parts.extensions)
            .ok_or(ErrorCode::Draining)?;
        (permit, read_body.is_none().then_some(incoming), Bytes::new())
    } else {
        let mut memory_permit = MemoryPermit::default();
        let received = receive_body(shared, route, client, &parts, &mut incoming, &mut memory_permit).await;
        let (permit, body) = received.inspect_err(|&code| route.metrics.count_rejection(code))?;
        (permit, None, memory_permit.attach_to(body))
    };
    if route.last_stage != route.first_stage.stage {
        head::copy_stream_field(&payload, &mut parts.headers);
    }
    let max_kept_bytes = usize::try_from(route.pipeline.max_request_bytes).unwrap_or(usize::MAX);
    let memory = shared.body_memory.clone();
    let body = ClientBody::new(
        incoming,
        read_body,
        activity.clone(),
        memory,
        max_kept_bytes,
        shared.config.body_idle_timeout,
    );
    let expects_continue = parts.headers.contains_key(EXPECT);
    let admit_upload = || shared.clients.admit_upload(client, &parts.headers);
    if let Err(code) = body.count_upload(expects_continue, admit_upload).await {
        route.metrics.count_rejection(code);
        if !expects_continue && parts.version <= Version::HTTP_11 {
            body.discard().await;
        }
        return Err(code.into());
    }
    let mut request = ReceivedRequest::new(id, &parts, payload.clone());
    if let Some(affinity) = route.affinity() {
        request.affinity = affinity::find_key(affinity, &parts.headers, &body).await?;
    }
    let is_sticky = is_stored && route.has_sticky_responses();
    if is_sticky {
        request.ask_for_replica(route, replica);
    }
    // If a request crashes the model of vLLM, its server responds with 500 before it exits.
    let stage = route.pipeline.stage(route.last_stage).filter(|_| route.is_engine);
    let checks_crash = stage.is_some_and(|stage| repeat::may_reach_last_engine(&parts.headers, stage));
    if checks_crash {
        request.ask_for_crash_check();
    }
    let queued = Instant::now();
    let mut tunnels = Tunnels::new(request);
    let (mut response, connection, connected) = loop {
        early_head::set_waiting(&parts.extensions, Some(&payload));
        let tunnel = tokio::select! {
            tunnel = tunnels.next(&shared.router, route, &parts.headers) => tunnel,
            // Hyper notices that the client has disconnected only while the body is read.
            Err(code) = body.read_ahead(usize::MAX), if !expects_continue => Err(code.into()),
        };
        early_head::set_waiting(&parts.extensions, None);
        if tunnel.is_err() && !expects_continue {
            body.discard().await;
        }
        let (tunnel, connected) = (tunnel?, Instant::now());
        activity.record();
        let head = head::for_engine(&parts, route, id, &source, has_body, upgrade.is_some())?;
        let code = match send(tunnel, HttpRequest::from_parts(head, body.restart()), &activity).await {
            Ok((response, connection)) => break (response, connection, connected),
            Err(SendError::Timeout) => ErrorCode::DeadlineExceeded,
            // The client has disconnected, or its body is invalid.
            Err(SendError::Connection(error)) if error.is_user() => {
                return Err(ErrorCode::BodyUnreadable.into());
            }
            Err(SendError::Connection(error)) => {
                tracing::debug!(%error, "a replica failed before it responded");
                let may_repeat = !route.engine_rules().safe_retries
                    || repeat::is_harmless(&parts.method, parts.uri.path());
                if may_repeat && body.can_restart() {
                    continue;
                }
                ErrorCode::ReplicaLost
            }
        };
        route.record_result(code, queued.elapsed());
        return Err(code.into());
    };
    body.stop_keeping();
    if route.is_engine && matches!(response.status().as_u16(), 429 | 503) {
        response.extensions_mut().insert(Failure {
            code: ErrorCode::QueueFull,
            may_have_run: true,
        });
    }
    if checks_crash {
        repeat::forbid_retry_after_crash(response.headers_mut());
    }
    // The error may be that of a call, and earlier calls of the request have had their effects.
    if response.status().as_u16() >= 400 && route.has_calls && route.has_at_most_once_stage() {
        repeat::forbid_retry(response.headers_mut());
    }
    if !route.is_engine
        && let Some(code) = worker_error::take_code(&mut response)
        && (format != ErrorFormat::Text || super::job::JobContext::of(&parts).is_some())
    {
        let text = worker_error::read_text(response, code, route.timeout).await;
        route.record_result(code, started.elapsed());
        return Err(RequestError::with_text(code, text));
    }
    let spans = [
        Span::new(SpanKind::Queue, route.last_stage, connected - queued),
        Span::new(SpanKind::Worker, route.last_stage, connected.elapsed()),
    ];
    access_log::record(|line| line.set_spans(&spans));
    let latency = started.elapsed();
    if response.status().is_success() {
        route.metrics.observe_spans(latency, &spans);
    }
    if server_timing::add_server_timing(&mut response, &parts.headers, &route.pipeline, &spans, latency) {
        super::route_settings::add(&mut response, &parts.headers, route, &shared.config);
    }
    if route.has_calls {
        server_timing::join_lines(response.headers_mut());
    }
    let hint = match response.status() {
        StatusCode::NOT_FOUND if hint::has_double_version(parts.uri.path()) => Some(hint::DOUBLE_VERSION),
        status if is_stored => sticky::hint(route, status),
        _ => None,
    };
    if let Some(hint) = hint {
        shared
            .failure_log
            .write_hint("an engine responded with 404", parts.uri.path(), hint);
    }
    Ok(Forwarded {
        owner: is_sticky
            .then(|| sticky::take_owner(route, response.headers_mut()))
            .flatten(),
        hint,
        response,
        connection,
        activity,
        permit,
        upgrade,
    })
}

enum SendError {
    /// Neither side has sent anything for too long.
    Timeout,
    Connection(hyper::Error),
}

/// Sends a request, and waits for the head of the response. Also returns the task that receives its body.
async fn send(
    tunnel: Tunnel,
    request: HttpRequest<ClientBodyReader>,
    activity: &Arc<Activity>,
) -> Result<(Response<Incoming>, AbortOnDropHandle<()>), SendError> {
    let handshake = http1::handshake(TokioIo::new(tunnel)).await;
    let (mut sender, connection) = handshake.map_err(SendError::Connection)?;
    let connection = AbortOnDropHandle::new(tokio::spawn(async move {
        // The request or its response reports errors.
        let _ = connection.with_upgrades().await;
    }));
    tokio::select! {
        response = sender.send_request(request) => {
            let response = response.map_err(SendError::Connection)?;
            activity.record();
            Ok((response, connection))
        }
        () = activity.clone().wait_until_silent() => Err(SendError::Timeout),
    }
}
