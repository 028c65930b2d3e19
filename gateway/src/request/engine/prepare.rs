//! Checks a request that gets a connection, and prepares its body and its entry in the queue.

use std::sync::Arc;

use bytes::Bytes;
use hyper::Version;
use hyper::body::Body as _;
use hyper::header::EXPECT;
use mosec_dispatch::Payload;
use mosec_types::{ErrorCode, RequestId};
use tokio::time::Instant;

use super::activity::Activity;
use super::request_body::ClientBody;
use super::{affinity, head, repeat, sticky};
use crate::http::request_body::RequestBody;
use crate::request::enqueue::ReceivedRequest;
use crate::request::inbound::Inbound;
use crate::request::receive::{max_bytes, read_early, receive_body};
use crate::request::response_id;
use crate::routing::route::Route;
use crate::shared::Shared;

/// The state that the attempts of a request share with its response.
pub(super) struct Prepared {
    pub(super) id: RequestId,
    pub(super) started: Instant,
    /// The body that passes through the connection.
    pub(super) body: ClientBody,
    pub(super) has_body: bool,
    pub(super) activity: Arc<Activity>,
    /// Whether the request is for the Responses API, whose responses an engine may store.
    pub(super) is_stored: bool,
    /// Whether the agent names the replica in the response.
    pub(super) is_sticky: bool,
    /// Whether the agent checks the engine after a response with status 500.
    pub(super) checks_crash: bool,
}

/// If the request names a stored response or a session of another revision, updates `route`.
pub(super) async fn prepare(
    shared: &Shared,
    route: &mut Arc<Route>,
    id: RequestId,
    started: Instant,
    request: &mut Inbound,
) -> Result<(Prepared, ReceivedRequest), ErrorCode> {
    if matches!(request.body, RequestBody::File(_)) && route.is_engine() {
        Box::pin(read_early(shared, request, usize::MAX)).await?;
    }
    let is_stored = route.is_engine() && response_id::is_api_path(request.head.uri.path());
    let may_have_owner =
        is_stored || (route.is_engine() && (route.has_rollout || route.sessions().is_some()));
    let owner = match may_have_owner {
        true => Box::pin(sticky::restore_ids(shared, route, request, is_stored)).await?,
        false => None,
    };
    // The check comes second, because the path may have changed.
    head::check_path(&request.head.uri)?;
    // An engine gets the body through the tunnel. A worker gets it from its agent, like the result of an earlier stage.
    let (body, payload) = if route.is_engine() {
        head::check_headers(&request.head.headers)?;
        shared.admission.enter(&mut request.permits)?;
        (std::mem::take(&mut request.body), Payload::Bytes(Bytes::new()))
    } else {
        let payload = receive_body(shared, route, request).await;
        let payload = payload.inspect_err(|&code| route.metrics.count_rejection(code))?;
        (RequestBody::default(), payload)
    };
    if route.last_stage != route.first_stage.stage
        && let Some(bytes) = payload.in_memory()
    {
        head::copy_stream_field(&bytes, &mut request.head.headers);
    }
    let own_timeout = route.own_timeout().filter(|_| request.origin.job.is_none());
    let (headers, activity) = (
        &request.head.headers,
        Activity::new(route.max_silence, own_timeout),
    );
    let (memory, idle_timeout) = (shared.body_memory.clone(), shared.config.body_idle_timeout);
    let limit = max_bytes(route, false);
    let body = ClientBody::new(body, activity.clone(), memory, limit, idle_timeout);
    let has_body = !body.restart().is_end_stream();
    count_upload(shared, route, request, &body).await?;

    let mut received = ReceivedRequest::new(id, request, payload);
    if route.affinity().is_some() {
        received.affinity = affinity::find_key(route, headers, &body).await?;
    }
    let is_sticky =
        (is_stored && route.has_sticky_responses()) || (may_have_owner && route.sessions().is_some());
    if is_sticky {
        received.affinity = received
            .affinity
            .or_else(|| sticky::key_of_new_session(route, request, id));
        received.ask_for_replica(
            route,
            owner.filter(|it| it.process.is_none()).map(|it| it.replica),
        );
    }
    // If a request crashes the model of vLLM, its server responds with 500 before it exits.
    let stage = route.pipeline.stage(route.last_stage);
    let is_last_chance = |stage| repeat::may_reach_last_engine(headers, stage);
    let checks_crash =
        route.is_engine() && (request.origin.job.is_some() || stage.is_some_and(is_last_chance));
    if checks_crash {
        received.ask_for_crash_check();
    }
    if let Some(owner) = owner {
        let may_restart = sticky::is_page_load(route, request);
        received.bind_to_session(route, owner, may_restart);
    }
    let prepared = Prepared {
        id,
        started,
        body,
        has_body,
        activity,
        is_stored,
        is_sticky,
        checks_crash,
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
    let Inbound { head, origin, .. } = request;
    let expects_continue = head.headers.contains_key(EXPECT);
    let admit_upload = || shared.clients.admit_upload(origin.peer, &head.headers);
    let result = body.count_upload(expects_continue, admit_upload).await;
    if let Err(code) = result {
        route.metrics.count_rejection(code);
        if !expects_continue && head.version <= Version::HTTP_11 {
            body.discard().await;
        }
    }
    result
}
