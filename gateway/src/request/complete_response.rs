//! Hot path. Waits for the outcome of a request that is not a stream, and creates its response.

use hyper::HeaderMap;
use mosec_dispatch::{Outcome, Payload};
use mosec_types::{ErrorCode, RequestId};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::enqueue::ReceivedRequest;
use super::expiry;
use super::inbound::Inbound;
use crate::access_log;
use crate::http::errors::{ErrorFormat, RequestError};
use crate::http::reply::Reply;
use crate::http::{file_body, response, server_timing, worker_response};
use crate::routing::route::Route;
use crate::shared::Shared;

/// Waits for the outcome of a request until its deadline.
///
/// If the client disconnects, hyper drops this future and thus the receiver, which cancels the request.
pub(super) async fn wait_for_outcome(
    shared: &Shared,
    route: &Route,
    request: &ReceivedRequest,
    outcome: oneshot::Receiver<Outcome>,
) -> Result<Outcome, RequestError> {
    let expired = |is_unsent| expiry::to_error(&shared.router, route, request.id, is_unsent);
    match tokio::time::timeout_at(request.deadline(route), outcome).await {
        // A request gets its first span when it leaves the queue.
        Ok(Ok(outcome))
            if outcome.code == ErrorCode::DeadlineExceeded && request.deadline(route) <= Instant::now() =>
        {
            Err(expired(outcome.spans.is_empty()))
        }
        Ok(Ok(outcome)) => Ok(outcome),
        Ok(Err(_)) => Err(ErrorCode::Internal.into()),
        Err(_) => Err(expired(false)),
    }
}

/// Same as [`create_reply`], for a result in a file. The request counts as in flight until its client has the file.
pub(super) async fn create_file_reply(
    shared: &Shared,
    route: &Route,
    id: RequestId,
    request: &mut Inbound,
    mut outcome: Outcome,
    started: Instant,
) -> Result<Reply, RequestError> {
    let Payload::File(file) = outcome.payload else {
        return Err(ErrorCode::Internal.into());
    };
    // The first block has the head of a worker's `Response`.
    let first = file.clone().read(0).await.map_err(|_| ErrorCode::Internal)?;
    outcome.payload = Payload::Bytes(first.clone());
    let mut reply = create_reply(shared, route, id, &request.head.headers, outcome, started);
    // If the head is invalid, the body is the text of an error instead of the rest of this block.
    if let Some(body) = reply.response.body().full_bytes()
        && body.as_ptr_range().end == first.as_ptr_range().end
    {
        let body = file_body::skip(file, first.len() - body.len());
        file_body::set(&mut reply.response, body, std::mem::take(&mut request.permits));
    }
    Ok(reply)
}

/// Creates the reply to a request that is not a stream, and records its result and latency.
pub(super) fn create_reply(
    shared: &Shared,
    route: &Route,
    id: RequestId,
    http_headers: &HeaderMap,
    outcome: Outcome,
    started: Instant,
) -> Reply {
    let latency = started.elapsed();
    access_log::record(|line| line.set_spans(&outcome.spans));
    let payload = outcome.payload.to_bytes();
    let mut reply = match outcome.code {
        ErrorCode::Ok => {
            route.record_result(ErrorCode::Ok, latency);
            response::result(payload, route.mime.as_ref()).into()
        }
        ErrorCode::Response => {
            let format = || ErrorFormat::of(route, http_headers);
            worker_response::create(route, id, &payload, latency, format).into()
        }
        code => {
            route.record_result(code, latency);
            shared.failure_log.write(id, route, code);
            let format = ErrorFormat::of(route, http_headers);
            RequestError::with_text(code, payload).into_reply(format, route, &shared.config)
        }
    };
    if reply.response.status().as_u16() < 400 {
        shared.observe_latency(route, latency);
        route.metrics.observe_spans(latency, &outcome.spans);
    }
    if server_timing::add_server_timing(
        &mut reply.response,
        http_headers,
        &route.pipeline,
        &outcome.spans,
        latency,
    ) {
        super::route_settings::add(&mut reply.response, http_headers, route, &shared.config);
    }
    reply
}
