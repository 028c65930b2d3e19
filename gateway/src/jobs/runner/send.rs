//! Sends a stored request through the steps of any other request, and collects its response.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::header::{CONTENT_LENGTH, HeaderValue};
use hyper::{Request as HttpRequest, StatusCode};
use mosec_jobs::{Claim, Message};
use mosec_types::ErrorCode;

use crate::http::errors::ErrorFormat;
use crate::http::reply::{Failure, Reply};
use crate::http::request_body::RequestBody;
use crate::jobs::{bulk, failure, message};
use crate::request::inbound::{Inbound, Origin};
use crate::request::{self, job::JobContext};
use crate::shared::Shared;

const MAX_RESULT_BYTES: usize = 64 << 20;

/// Returns the complete response. Dropping the future cancels the request.
pub(super) async fn send(shared: &Arc<Shared>, claim: &Claim, context: Arc<JobContext>) -> Reply {
    let Some(mut request) = restore(&claim.request, context) else {
        return failure::of_code(ErrorCode::Internal, ErrorFormat::Text).into();
    };
    if let Some(refusal) = bulk::refuse_large_line(shared, claim, request.head.uri.path()) {
        return refusal.into();
    }
    if let Err(code) = shared.admission.reserve(&mut request.permits) {
        return interrupted(code, ErrorFormat::Text);
    }
    let format = ErrorFormat::of_client(&request.head.headers);
    let entry = shared.begin_entry(request.origin.peer, &mut request.head, &request.body);
    let reply = Box::pin(async move { collect(request::handle(shared, &mut request).await, format).await });
    let Some(entry) = entry else { return reply.await };
    entry.update(|line| (line.job_id, line.attempt) = (Some(claim.id.clone()), Some(claim.attempt)));
    let reply = entry.scope(reply).await;
    entry.update(|line| {
        line.sent_status = Some(reply.response.status().as_u16());
        line.response_bytes = reply.response.body().full_bytes().map_or(0, Bytes::len) as u64;
    });
    reply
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
    if response
        .body()
        .full_bytes()
        .is_some_and(|body| body.len() > MAX_RESULT_BYTES)
    {
        let limit = MAX_RESULT_BYTES >> 20;
        let text = format!(
            "the result exceeds the limit of {limit} MiB for jobs: store it elsewhere, and return its URL"
        );
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        return failure::respond(status, "result_too_large", text, format).into();
    }
    reply
}

fn interrupted(code: ErrorCode, format: ErrorFormat) -> Reply {
    let cause = Failure::Error {
        code,
        may_have_run: false,
    };
    Reply::failed(failure::of_code(code, format), cause)
}
