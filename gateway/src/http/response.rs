//! Hot path. Creates responses, and changes their headers.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use hyper::body::Body as _;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue, SERVER};
use hyper::{Method, Response, StatusCode};
use mosec_types::RequestId;

use super::response_body::ResponseBody;

pub(crate) type HttpResponse = Response<ResponseBody>;

/// MOSEC's `server` header, with the version of this project.
const SERVER_VALUE: HeaderValue = HeaderValue::from_static(concat!("mosec/", env!("CARGO_PKG_VERSION")));
pub(crate) const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// In the extensions of an error: the client reads the ID of its request from this header.
#[derive(Clone)]
pub(super) struct IdHeader(pub(super) &'static str);

/// Creates a response with the `server` header. Like MOSEC's texts, it has no content type.
pub(crate) fn text(status: StatusCode, body: impl Into<Bytes>) -> HttpResponse {
    let mut response = Response::new(body.into().into());
    *response.status_mut() = status;
    response.headers_mut().insert(SERVER, SERVER_VALUE);
    response
}

/// Sets the content type to plain text.
pub(crate) fn as_plain_text(response: HttpResponse) -> HttpResponse {
    with_content_type(response, HeaderValue::from_static("text/plain; charset=utf-8"))
}

pub(crate) fn with_content_type(mut response: HttpResponse, value: HeaderValue) -> HttpResponse {
    response.headers_mut().insert(CONTENT_TYPE, value);
    response
}

/// Creates a response with a document, without a `server` header.
pub(crate) fn document(body: impl Into<Bytes>, mime: &'static str) -> HttpResponse {
    let response = Response::new(body.into().into());
    with_content_type(response, HeaderValue::from_static(mime))
}

/// Creates a response without a body, content type or `server` header.
pub(crate) fn empty(status: StatusCode) -> HttpResponse {
    let mut response = Response::new(Bytes::new().into());
    *response.status_mut() = status;
    response
}

/// Creates the response for a worker's result.
pub(crate) fn result(body: Bytes, mime: Option<&HeaderValue>) -> HttpResponse {
    let mut response = text(StatusCode::OK, body);
    if let Some(mime) = mime {
        response.headers_mut().insert(CONTENT_TYPE, mime.clone());
    }
    response
}

/// Adds the request ID, so that the request can be found in the logs.
pub(crate) fn add_request_id(response: &mut HttpResponse, id: RequestId) {
    thread_local! {
        /// The values of 64 responses share one allocation. It is used again if they have all been sent.
        static VALUES: RefCell<BytesMut> = RefCell::new(BytesMut::with_capacity(1024));
    }
    let digits = VALUES.with_borrow_mut(|values| {
        values.extend_from_slice(&id.hex_digits());
        values.split().freeze()
    });
    if let Ok(value) = HeaderValue::from_maybe_shared(digits) {
        if let Some(IdHeader(name)) = response.extensions_mut().remove() {
            response.headers_mut().insert(name, value.clone());
        }
        response.headers_mut().insert(X_REQUEST_ID, value);
    }
}

/// Completes a response that the gateway gives instead of running the request.
pub(crate) fn complete(mut response: HttpResponse, id: RequestId, method: &Method) -> HttpResponse {
    add_request_id(&mut response, id);
    match *method {
        Method::HEAD => without_body(response),
        _ => response,
    }
}

/// Creates the response for a request without a body.
pub(crate) fn no_data(is_streaming: bool) -> HttpResponse {
    let response = text(StatusCode::OK, "no data provided");
    if is_streaming {
        with_streaming_route_headers(response)
    } else {
        response
    }
}

/// Changes the headers to those that MOSEC's streaming routes have if they respond without events.
pub(super) fn with_streaming_route_headers(mut response: HttpResponse) -> HttpResponse {
    response.headers_mut().remove(SERVER);
    with_content_type(response, HeaderValue::from_static("application/octet-stream"))
}

pub(crate) fn has_events(response: &HttpResponse) -> bool {
    const MIME: &[u8] = b"text/event-stream";
    let start = response
        .headers()
        .get(CONTENT_TYPE)
        .and_then(|mime| mime.as_bytes().get(..MIME.len()));
    start.is_some_and(|start| start.eq_ignore_ascii_case(MIME))
}

/// Returns whether responses with this status never have a body.
pub(crate) fn has_no_body(status: StatusCode) -> bool {
    matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
}

/// Converts the response to GET into the response to HEAD: removes the body, but keeps its length in the headers.
///
/// Hyper only does this for HTTP/1. HTTP/2 clients would treat a body as a protocol error.
pub(crate) fn without_body(mut response: HttpResponse) -> HttpResponse {
    let body = std::mem::replace(response.body_mut(), Bytes::new().into());
    if let Some(length) = body
        .size_hint()
        .exact()
        .filter(|_| !has_no_body(response.status()))
    {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
    response
}
