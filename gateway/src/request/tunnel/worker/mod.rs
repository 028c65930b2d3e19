//! The steps that only requests to a worker with connections take.
//!
//! A worker gets the body from its agent, like the result of an earlier stage. Only the head passes through the tunnel.

pub(super) mod error;
mod frames;
pub(super) mod websocket;

use hyper::HeaderMap;
use hyper::header::{CONTENT_LENGTH, HeaderName, HeaderValue};
use mosec_types::{ErrorCode, RequestId};
use tokio::time::Instant;

use super::head;
use super::prepare::{self, Prepared};
use crate::http::request_body::RequestBody;
use crate::http::response::X_REQUEST_ID;
use crate::request::enqueue::ReceivedRequest;
use crate::request::inbound::Inbound;
use crate::request::receive::receive_body;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Headers that have another meaning in a tunnel, and the names under which a worker gets the client's values.
/// `mosec/_facts.py` has the same list.
const MOVED_HEADERS: [(HeaderName, HeaderName); 2] = [
    // The worker takes the ID of the request from this header.
    (X_REQUEST_ID, HeaderName::from_static("mosec-client-x-request-id")),
    // No body follows the head.
    (
        CONTENT_LENGTH,
        HeaderName::from_static("mosec-client-content-length"),
    ),
];

/// Checks a request, receives its body and prepares it.
pub(super) async fn prepare(
    shared: &Shared,
    route: &Route,
    id: RequestId,
    started: Instant,
    request: &mut Inbound,
) -> Result<(Prepared, ReceivedRequest), ErrorCode> {
    head::check_path(&request.head.uri)?;
    let payload = receive_body(shared, route, request).await;
    let payload = payload.inspect_err(|&code| route.metrics.count_rejection(code))?;
    if route.last_stage != route.first_stage.stage
        && let Some(bytes) = payload.in_memory()
    {
        head::copy_stream_field(&bytes, &mut request.head.headers);
    }
    prepare::prepare(
        shared,
        route,
        id,
        started,
        request,
        RequestBody::default(),
        payload,
    )
    .await
}

/// Completes the result of [`head::for_replica`].
pub(super) fn complete_headers(headers: &mut HeaderMap, id: RequestId) {
    for (name, new_name) in MOVED_HEADERS {
        let values: Vec<_> = headers.get_all(&name).iter().cloned().collect();
        headers.remove(name);
        headers.remove(&new_name);
        for value in values {
            headers.append(&new_name, value);
        }
    }
    if let Ok(id) = HeaderValue::try_from(id.to_hex()) {
        headers.insert(X_REQUEST_ID, id);
    }
}
