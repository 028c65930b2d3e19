//! Prepares the body of a request with a tunnel, and its entry in the queue.

use std::sync::Arc;

use hyper::Version;
use hyper::body::Body as _;
use hyper::header::EXPECT;
use mosec_dispatch::Payload;
use mosec_types::{ErrorCode, RequestId};
use tokio::time::Instant;

use super::activity::TunnelActivity;
use super::affinity;
use super::request_body::ClientBody;
use crate::http::request_body::RequestBody;
use crate::request::enqueue::ReceivedRequest;
use crate::request::inbound::Inbound;
use crate::request::receive::max_bytes;
use crate::routing::route::Route;
use crate::shared::Shared;

/// The state that the attempts of a request share with its response.
pub(super) struct Prepared {
    pub(super) id: RequestId,
    pub(super) started: Instant,
    /// The body that passes through the connection.
    pub(super) body: ClientBody,
    pub(super) has_body: bool,
    pub(super) activity: Arc<TunnelActivity>,
    /// Whether the request is for the Responses API, whose responses an engine may store.
    pub(super) is_stored: bool,
    /// Whether the agent names the replica in the response.
    pub(super) is_sticky: bool,
    /// Whether the agent checks the engine after a response with status 500.
    pub(super) checks_crash: bool,
}

/// `body`: the data that the replica gets through the tunnel. `payload`: the data that is queued with the request.
pub(super) async fn prepare(
    shared: &Shared,
    route: &Route,
    id: RequestId,
    started: Instant,
    request: &Inbound,
    body: RequestBody,
    payload: Payload,
) -> Result<(Prepared, ReceivedRequest), ErrorCode> {
    let is_job = request.sender.job.is_some();
    let own_timeout = if is_job { None } else { route.own_timeout() };
    let activity = TunnelActivity::new(route.max_silence, own_timeout);
    let body = ClientBody::new(
        body,
        activity.clone(),
        shared.body_memory.clone(),
        max_bytes(route, false),
        shared.config.body_idle_timeout,
    );
    let has_body = !body.restart().is_end_stream();
    count_upload(shared, route, request, &body).await?;

    let mut received = ReceivedRequest::new(id, request, payload);
    if route.affinity().is_some() {
        let key = affinity::find_key(&shared.router, route, &request.head.headers, &body).await?;
        received.replica = key.into();
    }
    let prepared = Prepared {
        id,
        started,
        body,
        has_body,
        activity,
        is_stored: false,
        is_sticky: false,
        checks_crash: false,
    };
    Ok((prepared, received))
}

/// Applies the client's limit for uploads to a body that is still arriving.
async fn count_upload(
    shared: &Shared,
    route: &Route,
    request: &Inbound,
    body: &ClientBody,
) -> Result<(), ErrorCode> {
    let Inbound { head, sender, .. } = request;
    let expects_continue = head.headers.contains_key(EXPECT);
    let admit_upload = || shared.clients.admit_upload(sender.peer, &head.headers);
    let result = body.count_upload(expects_continue, admit_upload).await;
    if let Err(code) = result {
        route.metrics.count_rejection(code);
        if !expects_continue && head.version <= Version::HTTP_11 {
            body.discard().await;
        }
    }
    result
}
