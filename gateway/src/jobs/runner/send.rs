//! Sends a stored request through the steps of any other request, and collects its response.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::header::{CONTENT_LENGTH, HeaderValue};
use hyper::{Request as HttpRequest, StatusCode};
use mosec_jobs::{Claim, Message};
use mosec_types::{ErrorCode, Revision};

use crate::http::errors::ErrorFormat;
use crate::http::reply::{Failure, Reply};
use crate::http::request_body::RequestBody;
use crate::jobs::{bulk, failure, message};
use crate::request::inbound::{Inbound, Origin};
use crate::request::{self, job::JobContext};
use crate::routing::route::Route;
use crate::shared::Shared;

const MAX_RESULT_BYTES: usize = 64 << 20;

/// The revisions by which a job that has failed selects its next one.
#[derive(Clone, Copy)]
pub(super) struct Repeat {
    pub(super) failed: Revision,
    pub(super) working: Option<Revision>,
}

/// Returns the complete response, and its route unless the gateway has refused the job or its result.
/// Dropping the future cancels the request.
pub(super) async fn send(
    shared: &Arc<Shared>,
    claim: &Claim,
    context: Arc<JobContext>,
    repeat: Option<Repeat>,
) -> (Reply, Option<Arc<Route>>) {
    let Some(mut request) = restore(&claim.request, context) else {
        return (
            failure::of_code(ErrorCode::Internal, ErrorFormat::Text).into(),
            None,
        );
    };
    if let Some(refusal) = bulk::refuse_large_line(shared, claim, request.head.uri.path()) {
        return (refusal.into(), None);
    }
    if let Err(code) = shared.admission.reserve(&mut request.permits) {
        return (interrupted(code, ErrorFormat::Text), None);
    }
    let entry = shared.begin_entry(request.origin.peer, &mut request.head, &request.body);
    let reply = Box::pin(run(shared, request, repeat));
    let Some(entry) = entry else { return reply.await };
    entry.update(|line| (line.job_id, line.attempt) = (Some(claim.id.clone()), Some(claim.attempt)));
    let (reply, route) = entry.scope(reply).await;
    entry.update(|line| {
        line.sent_status = Some(reply.response.status().as_u16());
        line.response_bytes = reply.response.body().full_bytes().map_or(0, Bytes::len) as u64;
    });
    (reply, route)
}

async fn run(
    shared: &Arc<Shared>,
    mut request: Inbound,
    repeat: Option<Repeat>,
) -> (Reply, Option<Arc<Route>>) {
    let format = ErrorFormat::of_client(&request.head.headers);
    let mut admitted = match request::admit(shared, &mut request).await {
        Ok(admitted) => admitted,
        Err(reply) => return (reply, None),
    };
    if let Some(Repeat { failed, working }) = repeat {
        let selected =
            shared
                .router
                .select_for_repeat(&admitted.route, &request.head.headers, failed, working);
        admitted.route = selected.unwrap_or(admitted.route);
    }
    let route = admitted.route.clone();
    let reply = collect(request::run(shared, admitted, &mut request).await, format).await;
    match reply.response.body().full_bytes() {
        Some(body) if body.len() > MAX_RESULT_BYTES => (too_large(format), None),
        _ => (reply, Some(route)),
    }
}

fn restore(stored: &Message, context: Arc<JobContext>) -> Option<Inbound> {
    let (peer, target) = message::decode_target(&stored.head)?;
    let body = RequestBody::Read(stored.body.clone());
    let (mut head, body) = HttpRequest::post(target).body(body).ok()?.into_parts();
    head.headers = message::decode_headers(&stored.head);
    head.headers.insert(CONTENT_LENGTH, stored.body.len().into());
    head.headers
        .insert("mosec-stream", HeaderValue::from_static("false"));
    Some(Inbound::new(head, body, Origin::job(peer, context)))
}

async fn collect(mut reply: Reply, format: ErrorFormat) -> Reply {
    let response = &mut reply.response;
    if response.body().is_stream() {
        // The pieces are copied, because a broken stream reports its error only after they were dropped.
        let mut body = Vec::new();
        while body.len() <= MAX_RESULT_BYTES
            && let Some(frame) = response.body_mut().frame().await
        {
            let Ok(frame) = frame else {
                return interrupted(ErrorCode::ReplicaLost, format);
            };
            body.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        *response.body_mut() = Bytes::from(body).into();
    }
    reply
}

fn too_large(format: ErrorFormat) -> Reply {
    let limit = MAX_RESULT_BYTES >> 20;
    let text = format!(
        "the result exceeds the limit of {limit} MiB for jobs: store it elsewhere, and return its URL"
    );
    let status = StatusCode::INTERNAL_SERVER_ERROR;
    failure::respond(status, "result_too_large", text, format).into()
}

fn interrupted(code: ErrorCode, format: ErrorFormat) -> Reply {
    let cause = Failure::Error {
        code,
        may_have_run: false,
    };
    Reply::failed(failure::of_code(code, format), cause)
}
