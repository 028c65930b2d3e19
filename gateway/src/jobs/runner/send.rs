//! Sends a stored request through the steps of any other request, and collects its response.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request as HttpRequest, StatusCode};
use hyper_util::rt::TokioIo;
use mosec_jobs::Claim;
use mosec_types::ErrorCode;

use crate::http::errors::{ErrorFormat, Failure};
use crate::http::request_body::ReadBody;
use crate::http::response::HttpResponse;
use crate::jobs::{bulk, failure, message};
use crate::keys::StoredKey;
use crate::request::{self, job::JobContext};
use crate::shared::Shared;

const MAX_RESULT_BYTES: usize = 64 << 20;

/// Returns the complete response. Dropping the future cancels the request.
pub(super) async fn send(shared: &Arc<Shared>, claim: &Claim, context: Arc<JobContext>) -> HttpResponse {
    let Some((peer, mut http)) = restore(claim) else {
        return failure::of_code(ErrorCode::Internal, ErrorFormat::Text);
    };
    if let Some(refusal) = bulk::refuse_large_line(shared, claim, http.uri().path()) {
        return refusal;
    }
    http.extensions_mut().insert(context);
    let Some(reservation) = shared.admission.reserve() else {
        return interrupted(ErrorCode::Draining, ErrorFormat::Text);
    };
    http.extensions_mut().insert(reservation);
    let (format, entry) = (
        ErrorFormat::of_client(http.headers()),
        shared.begin_entry(peer, &mut http),
    );
    let response =
        Box::pin(async { collect(request::handle(shared.clone(), peer, http).await, format).await });
    let Some(entry) = entry else { return response.await };
    entry.update(|line| {
        (line.job_id, line.attempt) = (Some(claim.id.clone()), Some(claim.attempt));
        line.request_bytes = Some(claim.request.body.len() as u64);
    });
    let response = entry.scope(response).await;
    entry.update(|line| {
        line.sent_status = Some(response.status().as_u16());
        line.response_bytes = response.body().full_bytes().map_or(0, Bytes::len) as u64;
    });
    response
}

fn restore(claim: &Claim) -> Option<(IpAddr, HttpRequest<Incoming>)> {
    let (stored, mut http) = (&claim.request, empty_post()?);
    let (peer, target) = message::decode_target(&stored.head)?;
    *http.uri_mut() = target;
    let headers = http.headers_mut();
    *headers = message::decode_headers(&stored.head);
    headers.insert(CONTENT_LENGTH, stored.body.len().into());
    headers.insert("mosec-stream", HeaderValue::from_static("false"));
    http.extensions_mut().insert(ReadBody(stored.body.clone()));
    http.extensions_mut().insert(StoredKey::of(&claim.owner));
    Some((peer, http))
}

/// Lets hyper parse a constant request, because its type of body has no constructor.
fn empty_post() -> Option<HttpRequest<Incoming>> {
    let parsed = Cell::new(None);
    let service = service_fn(|http| {
        parsed.set(Some(http));
        pending::<Result<HttpResponse, Infallible>>()
    });
    let stream = tokio::io::join(&b"POST / HTTP/1.1\r\n\r\n"[..], Vec::new());
    // The data is already buffered, so the first poll calls the service.
    http1::Builder::new()
        .half_close(true)
        .serve_connection(TokioIo::new(stream), service)
        .now_or_never();
    parsed.take()
}

async fn collect(mut response: HttpResponse, format: ErrorFormat) -> HttpResponse {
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
        return failure::respond(
            StatusCode::INTERNAL_SERVER_ERROR,
            "result_too_large",
            text,
            format,
        );
    }
    response
}

fn interrupted(code: ErrorCode, format: ErrorFormat) -> HttpResponse {
    let mut response = failure::of_code(code, format);
    response.extensions_mut().insert(Failure {
        code,
        may_have_run: false,
    });
    response
}
