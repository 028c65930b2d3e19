//! Turns the response of a replica with a connection into the reply to its request.

use std::sync::Arc;

use bytes::Bytes;
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, StatusCode, Version};
use mosec_dispatch::crash_check;

use super::attempt::Responded;
use super::engine::sticky;
use super::exchange::Exchange;
use super::head::is_upgrade;
use super::prepare::Prepared;
use super::repeat;
use super::response_body::TunnelBody;
use super::upgrade::connect_upgraded;
use super::worker::{error as worker_error, websocket};
use crate::access_log;
use crate::http::connection_headers::remove_connection_headers;
use crate::http::errors::{ErrorFormat, RequestError, add_retry_after};
use crate::http::reply::{Failure, Reply};
use crate::http::response::HttpResponse;
use crate::http::response_body::ResponseBody;
use crate::http::{hint, server_timing};
use crate::request::count::CountGuard;
use crate::request::inbound::Inbound;
use crate::request::route_settings;
use crate::routing::route::{Route, RouteKind};
use crate::shared::Shared;

pub(super) async fn finish(
    shared: &Arc<Shared>,
    guard: CountGuard,
    request: &mut Inbound,
    prepared: &Prepared,
    mut responded: Responded,
) -> Reply {
    let route = &guard.route;
    let head = &request.head;
    let status = responded.response.status();
    let job = request.sender.job.as_ref();
    let shared_error = job.and_then(|_| worker_error::take_shared(&mut responded.response));
    let code = match route.is_engine() {
        true => None,
        false => worker_error::take_code(&mut responded.response),
    };
    // A worker sends MOSEC's text. Other clients need their own format, and a job needs the cause.
    if let Some(code) = code
        && (ErrorFormat::of(route, &head.headers) != ErrorFormat::Text || job.is_some())
    {
        if let Some(job) = &request.sender.job
            && let Some(text) = responded.response.headers().get(worker_error::EXCEPTION)
        {
            job.set_exception(&Vec::from_iter(percent_encoding::percent_decode(text.as_bytes())));
        }
        let text = worker_error::read_text(responded.response, code, route.timeout).await;
        route.record_result(code, prepared.started.elapsed());
        let error = RequestError::with_text(code, text);
        let mut reply = guard.fail(shared, prepared.id, &head.headers, error);
        reply.failure = shared_error.or(reply.failure);
        return reply;
    }
    let headers = responded.response.headers_mut();
    if let Some(code) = code {
        add_retry_after(code, route, headers);
    }
    let failure = match status.as_u16() {
        429 | 503 if route.is_engine() => Some(worker_error::ENGINE_OVERLOAD),
        500 if prepared.checks_crash && headers.contains_key(crash_check::RESPONSE_HEADER) => {
            Some(Failure::DeadEngine)
        }
        _ => shared_error,
    };
    limit_retries(route, prepared, status, headers);
    let owner = prepared
        .is_sticky
        .then(|| Some((sticky::take_owner(route, headers)?, route.clone())));
    report_times(shared, route, &head.headers, prepared, &mut responded);
    let remedy = find_remedy(route, head, prepared, status);

    let mut response = pass_on(shared, guard, request, prepared, responded);
    if let Some(remedy) = remedy {
        shared
            .failure_log
            .write_hint("an engine responded with 404", request.head.uri.path(), remedy);
        hint::add(&mut response, remedy);
    }
    if let Some((owner, route)) = owner.flatten() {
        response = sticky::add_owner(&route, request, prepared.is_stored, owner, response);
    }
    Reply { response, failure }
}

fn limit_retries(route: &Route, prepared: &Prepared, status: StatusCode, headers: &mut HeaderMap) {
    if prepared.checks_crash {
        repeat::forbid_retry_after_crash(headers);
    }
    // The error may be that of a call, and earlier calls of the request have had their effects.
    if status.as_u16() >= 400 && route.has_calls() && route.has_at_most_once_stage() {
        repeat::forbid_retry(headers);
    }
}

/// Adds the times to the access log and the metrics, and to the response if `headers` of the request ask for them.
fn report_times(
    shared: &Shared,
    route: &Route,
    headers: &HeaderMap,
    prepared: &Prepared,
    responded: &mut Responded,
) {
    let Responded { response, spans, .. } = responded;
    access_log::record(|line| line.set_spans(spans));
    let latency = prepared.started.elapsed();
    if response.status().is_success() {
        route.metrics.observe_spans(latency, spans);
    }
    if server_timing::add_server_timing(response, headers, &route.pipeline, spans, latency) {
        route_settings::add(response, headers, route, &shared.config);
    }
    if route.has_calls() {
        server_timing::join_lines(response.headers_mut());
    }
}

fn find_remedy(route: &Route, head: &Parts, prepared: &Prepared, status: StatusCode) -> Option<&'static str> {
    match status {
        StatusCode::NOT_FOUND if hint::has_double_version(head.uri.path()) => Some(hint::DOUBLE_VERSION),
        _ if prepared.is_stored => sticky::hint(route, status),
        _ => None,
    }
}

/// Connects the client with the body of the response, or with its WebSocket. The request counts until that ends.
fn pass_on(
    shared: &Arc<Shared>,
    guard: CountGuard,
    request: &mut Inbound,
    prepared: &Prepared,
    responded: Responded,
) -> HttpResponse {
    let mut response = responded.response;
    let connection = responded.connection;
    let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    remove_connection_headers(response.headers_mut(), is_upgraded);
    // With the engine's HTTP/1.0, the response would have no chunks, and a broken stream would look complete.
    *response.version_mut() = Version::HTTP_11;
    let &Prepared { id, started, .. } = prepared;
    let permits = std::mem::take(&mut request.permits);
    let activity = prepared.activity.clone();
    let is_worker = guard.route.kind == RouteKind::WebSockets;
    let mut exchange = Exchange::new(shared.clone(), id, started, guard, permits, &response);
    if is_upgraded
        && is_upgrade(&request.head)
        && let Some(client) = request.head.extensions.remove::<OnUpgrade>()
    {
        let engine = hyper::upgrade::on(&mut response);
        // The handshake is the first part, because the engine may send nothing until the client does.
        exchange.record_part();
        let shared = shared.clone();
        tokio::spawn(access_log::continue_in(async move {
            if is_worker {
                return websocket::connect(&shared, client, engine, exchange).await;
            }
            let result = connect_upgraded(client, engine, &activity, &mut exchange).await;
            tracing::debug!(?result, "an upgraded connection has ended");
            exchange.finish();
        }));
        // The connection ends by itself when both upgrades are complete.
        connection.detach();
        return response.map(|_| Bytes::new().into());
    }
    response.map(|body| ResponseBody::Tunnel(Box::pin(TunnelBody::new(body, connection, activity, exchange))))
}
