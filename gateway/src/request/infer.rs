//! Hot path. Runs a request that becomes part of a batch: receives its body, queues it and creates its response.

use std::mem::take;
use std::sync::Arc;

use mosec_dispatch::Payload;
use mosec_types::{ErrorCode, RequestId};
use tokio::time::Instant;

use super::complete_response::{create_file_reply, create_reply, wait_for_outcome};
use super::count::CountGuard;
use super::enqueue::{PendingResponse, ReceivedRequest, enqueue};
use super::inbound::Inbound;
use super::receive::receive_body;
use super::session_id::affinity_key;
use super::stream;
use crate::http::errors::RequestError;
use crate::http::reply::Reply;
use crate::http::response;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Runs a request, and counts it by its result.
pub(super) async fn handle(
    shared: &Arc<Shared>,
    route: Arc<Route>,
    id: RequestId,
    request: &mut Inbound,
) -> Reply {
    let mut guard = CountGuard::new(route);
    let reply = match infer(shared, &mut guard.route, id, request).await {
        Ok(reply) => reply,
        Err(error) => return guard.fail(shared, id, &request.head.headers, error),
    };
    if reply.response.body().is_stream() {
        // The guard of the stream counts the request when the stream ends.
        guard.disarm();
    } else {
        let status = reply.response.status().as_u16();
        guard.count(status, status);
    }
    reply
}

/// Runs the steps of a request. If another revision replaces that of `route` meanwhile, updates `route`.
///
/// # Errors
///
/// Returns an error if the gateway itself ends the request, for example because the body is too large or the
/// deadline has expired.
async fn infer(
    shared: &Arc<Shared>,
    route: &mut Arc<Route>,
    id: RequestId,
    request: &mut Inbound,
) -> Result<Reply, RequestError> {
    let started = Instant::now();
    let body = receive_body(shared, route, request).await;
    let body = body.inspect_err(|&code| route.metrics.count_rejection(code))?;
    if body.is_empty() && route.skips_empty_posts {
        return Ok(response::no_data(route.is_sse_worker()).into());
    }
    let mut received = ReceivedRequest::new(id, request, body);
    let headers = &mut request.head.headers;
    loop {
        received.replica = affinity_key(route, headers).into();
        let pending = match enqueue(&shared.router, route, headers, &received)? {
            PendingResponse::Outcome(pending) => pending,
            PendingResponse::Events(events) => {
                let route = route.clone();
                let headers = take(headers);
                let permits = take(&mut request.permits);
                return Ok(
                    stream::respond(shared, route, headers, received, permits, events, started).into(),
                );
            }
            // The successor of the route gets connections instead of batches. The client has to send the request again.
            PendingResponse::Tunnels(_) => return Err(ErrorCode::Draining.into()),
        };
        let outcome = wait_for_outcome(shared, route, &received, pending).await;
        let outcome = outcome.inspect_err(|error| route.record_result(error.code, started.elapsed()))?;
        let Some(returned) = outcome.returned else {
            if matches!(outcome.payload, Payload::File(_)) {
                return Box::pin(create_file_reply(shared, route, id, request, outcome, started)).await;
            }
            return Ok(create_reply(shared, route, id, headers, outcome, started));
        };
        received.migrate(&shared.router, route, headers, returned)?;
    }
}
