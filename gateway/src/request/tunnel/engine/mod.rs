//! The steps that only requests to an engine take. An engine gets the whole HTTP request through the tunnel.

pub(super) mod sticky;

use std::sync::Arc;

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::{CONTENT_LENGTH, HeaderValue, TRANSFER_ENCODING};
use mosec_dispatch::Payload;
use mosec_types::{ErrorCode, RequestId};
use tokio::time::Instant;

use super::prepare::{self, Prepared};
use super::{head, repeat};
use crate::http::request_body::RequestBody;
use crate::http::response::X_REQUEST_ID;
use crate::request::enqueue::ReceivedRequest;
use crate::request::inbound::Inbound;
use crate::request::receive::read_early;
use crate::request::replica_choice::ReplicaChoice;
use crate::request::response_id;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Checks and prepares a request. If it names a stored response or a session of another revision, updates `route`.
pub(super) async fn prepare(
    shared: &Shared,
    route: &mut Arc<Route>,
    id: RequestId,
    started: Instant,
    request: &mut Inbound,
) -> Result<(Prepared, ReceivedRequest), ErrorCode> {
    if matches!(request.body, RequestBody::File(_)) {
        Box::pin(read_early(shared, request, usize::MAX)).await?;
    }
    let is_stored = response_id::is_api_path(request.head.uri.path());
    let may_have_owner = is_stored || route.has_rollout || route.sessions().is_some();
    let owner = if may_have_owner {
        Box::pin(sticky::restore_ids(shared, route, request, is_stored)).await?
    } else {
        None
    };
    // The check comes second, because the path may have changed.
    head::check_path(&request.head.uri)?;
    head::check_headers(&request.head.headers)?;
    shared.admission.enter(&mut request.permits)?;
    let body = std::mem::take(&mut request.body);
    let no_payload = Payload::Bytes(Bytes::new());
    let (mut prepared, mut received) =
        prepare::prepare(shared, route, id, started, request, body, no_payload).await?;

    prepared.is_stored = is_stored;
    prepared.is_sticky = (is_stored && route.has_sticky_responses()) || route.sessions().is_some();
    if prepared.is_sticky {
        if matches!(received.replica, ReplicaChoice::Any) {
            received.replica = sticky::key_of_new_session(route, request, id).into();
        }
        let owner_of_response = owner.filter(|owner| owner.process.is_none());
        received.ask_for_replica(route, owner_of_response.map(|owner| owner.replica));
    }
    prepared.checks_crash = needs_crash_check(route, request);
    if prepared.checks_crash {
        received.ask_for_crash_check();
    }
    if let Some(owner) = owner {
        let may_restart = sticky::is_page_load(route, request);
        received.bind_to_session(route, owner, may_restart);
    }
    Ok((prepared, received))
}

/// If a request crashes the model of vLLM, its server responds with 500 before it exits.
fn needs_crash_check(route: &Route, request: &Inbound) -> bool {
    let stage = route.pipeline.stage(route.last_stage);
    request.sender.job.is_some()
        || stage.is_some_and(|stage| repeat::may_reach_last_engine(&request.head.headers, stage))
}

/// Completes the result of [`head::for_replica`]. `has_body`: whether a body follows the head.
pub(super) fn complete_headers(headers: &mut HeaderMap, id: RequestId, has_body: bool) {
    if has_body && !headers.contains_key(CONTENT_LENGTH) {
        // Without this header, hyper would drop the body of a GET.
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    if let Ok(id) = HeaderValue::try_from(id.to_hex()) {
        headers.entry(X_REQUEST_ID).or_insert(id);
    }
}
