//! Recognizes the error texts of workers with connections, which arrive as HTTP responses.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::Response;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderName};
use mosec_types::ErrorCode;

use crate::http::reply::Failure;

/// Header with the number of the error. A `Response` or `HTTPError` does not have it. Clients do not get it.
const MOSEC_ERROR: HeaderName = HeaderName::from_static("mosec-error");
/// Header that a job gets if its error may be that of another request.
const SHARED: HeaderName = HeaderName::from_static("mosec-shared-error");
/// Header with the percent-encoded exception of a job.
pub(in crate::request::tunnel) const EXCEPTION: HeaderName = HeaderName::from_static("mosec-exception");
/// Maximum size of a text. It may quote the request.
const MAX_TEXT_BYTES: usize = 1 << 20;
pub(in crate::request::tunnel) const ENGINE_OVERLOAD: Failure = Failure::Error {
    code: ErrorCode::QueueFull,
    may_have_run: true,
};

/// Returns the error whose text is the body of a response, and removes its header.
pub(in crate::request::tunnel) fn take_code(response: &mut Response<Incoming>) -> Option<ErrorCode> {
    let status = response.status().as_u16();
    if status < 400 {
        return None;
    }
    let number = response.headers_mut().remove(MOSEC_ERROR)?;
    let code = ErrorCode::from_wire(number.to_str().ok()?.parse().ok()?)?;
    (code.http_status() == status).then_some(code)
}

/// Returns how a neighbor may have caused the error of a job, and removes the header for this.
pub(in crate::request::tunnel) fn take_shared(response: &mut Response<Incoming>) -> Option<Failure> {
    let mark = response.headers_mut().remove(SHARED)?;
    match response.status().as_u16() {
        // The code of such an error says more.
        429 | 502 | 503 if response.headers().contains_key(MOSEC_ERROR) => None,
        429 | 500.. if mark == "busy" => Some(ENGINE_OVERLOAD),
        _ if mark == "busy" => None,
        408 | 500.. if mark == "engine" => Some(Failure::DeadEngine),
        408 | 500.. => Some(Failure::SharedStep),
        // A step that rejects one input fails all of its requests.
        400.. if mark == "step" => Some(Failure::SharedStep),
        _ => None,
    }
}

/// Returns the body of a response, or the standard text of `code` if the body is too large, late or incomplete.
pub(in crate::request::tunnel) async fn read_text(
    response: Response<Incoming>,
    code: ErrorCode,
    timeout: Duration,
) -> Bytes {
    let is_json = response
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|mime| mime == "application/json");
    let body = Limited::new(response.into_body(), MAX_TEXT_BYTES).collect();
    match tokio::time::timeout(timeout, body).await {
        Ok(Ok(body)) if is_json => message_of(body.to_bytes()),
        Ok(Ok(body)) => body.to_bytes(),
        _ => Bytes::from_static(code.text().as_bytes()),
    }
}

/// A caller with a mixin for OpenAI's API has already put the text of its callee into the JSON of an error.
fn message_of(body: Bytes) -> Bytes {
    let json: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    json["error"]["message"]
        .as_str()
        .map_or(body, |text| text.to_owned().into())
}
