//! Sends a stored request through the steps of any other request, and collects its response.

use std::sync::Arc;

use bytes::Bytes;
use hyper::Request as HttpRequest;
use hyper::header::{CONTENT_LENGTH, HeaderValue};
use mosec_jobs::{Claim, Message, Store};
use mosec_types::{ErrorCode, Revision};

use super::collect::{collect, interrupted};
use crate::http::errors::ErrorFormat;
use crate::http::reply::Reply;
use crate::http::request_body::RequestBody;
use crate::jobs::{bulk, failure, message, payload};
use crate::request::inbound::{Inbound, RequestSender};
use crate::request::job::JobContext;
use crate::request::{self};
use crate::routing::route::Route;
use crate::routing::table::hosts::RouteHost;
use crate::shared::Shared;

/// The facts by which a job that has failed selects its next revision and replica.
#[derive(Clone, Copy)]
pub(super) struct RepeatRouting {
    pub(super) failed: Revision,
    pub(super) working: Option<Revision>,
    pub(super) is_likely_bad: bool,
}

/// Returns the complete response, and its route unless the gateway has refused the job or its result.
/// Dropping the future cancels the request.
pub(super) async fn send(
    shared: &Arc<Shared>,
    store: &Store,
    claim: &Claim,
    context: Arc<JobContext>,
    repeat: Option<RepeatRouting>,
) -> (Reply, Option<Arc<Route>>) {
    let Some(mut request) = restore(store, &claim.request, context) else {
        return (
            failure::of_code(ErrorCode::Internal, ErrorFormat::Text).into(),
            None,
        );
    };
    if let Some(refusal) = bulk::refuse_large_line(shared, claim, &request.head) {
        return (refusal.into(), None);
    }
    if let Err(code) = shared.admission.reserve(&mut request.permits) {
        return (interrupted(code, ErrorFormat::Text), None);
    }
    let entry = shared.begin_entry(request.sender.peer, &mut request.head, &request.body);
    let reply = Box::pin(run(shared, store, claim, request, repeat));
    let Some(entry) = entry else { return reply.await };
    entry.update(|line| (line.job_id, line.attempt) = (Some(claim.id.clone()), Some(claim.attempt)));
    let (reply, route) = entry.scope(reply).await;
    entry.update(|line| {
        line.sent_status = Some(reply.response.status().as_u16());
        line.response_bytes = match reply.response.extensions().get() {
            Some(saved) => payload::open(store, saved).1.len(),
            None => reply.response.body().full_bytes().map_or(0, Bytes::len),
        } as u64;
    });
    (reply, route)
}

async fn run(
    shared: &Arc<Shared>,
    store: &Store,
    claim: &Claim,
    mut request: Inbound,
    repeat: Option<RepeatRouting>,
) -> (Reply, Option<Arc<Route>>) {
    let format = ErrorFormat::of_client(&request.head.headers);
    let mut admitted = match request::admit(shared, &mut request).await {
        Ok(admitted) => admitted,
        Err(reply) => return (reply, None),
    };
    // The route has been removed since the claim, and one without a host has taken its place.
    if admitted.route.host() != RouteHost::of(&request.head) {
        return (interrupted(ErrorCode::Draining, format), None);
    }
    if let Some(RepeatRouting { failed, working, .. }) = repeat {
        let selected =
            shared
                .router
                .select_for_repeat(&admitted.route, &request.head.headers, failed, working);
        admitted.route = selected.unwrap_or(admitted.route);
    }
    let route = admitted.route.clone();
    let reply = request::run(shared, admitted, &mut request).await;
    drop(std::mem::take(&mut request.body));
    match collect(shared, store, claim, &route, reply, format).await {
        Ok(reply) => (reply, Some(route)),
        Err(refusal) => (refusal.into(), None),
    }
}

fn restore(store: &Store, stored: &Message, context: Arc<JobContext>) -> Option<Inbound> {
    let (lines, body) = payload::open(store, stored);
    let (peer, target) = message::decode_target(lines)?;
    let body = RequestBody::from(body);
    let (mut head, body) = HttpRequest::post(target).body(body).ok()?.into_parts();
    if let Some(host) = head.uri.host() {
        head.extensions.insert(RouteHost(host.into()));
        head.uri = head.uri.path_and_query()?.clone().into();
    }
    head.headers = message::decode_headers(lines);
    head.headers.insert(CONTENT_LENGTH, body.length()?.into());
    head.headers
        .insert("mosec-stream", HeaderValue::from_static("false"));
    Some(Inbound::new(head, body, RequestSender::job(peer, context)))
}
