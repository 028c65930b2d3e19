//! Hot path. Creates all HTTP responses, and converts errors to responses.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{
    ACCEPT_ENCODING, ALLOW, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue,
    RETRY_AFTER, SERVER,
};
use hyper::{Method, Response, StatusCode};
use mosec_types::{ErrorCode, RequestId};

use crate::http::events::EventStream;
use crate::http::stall::ReadProgress;
use crate::request::engine::{BodyError, EngineBody};

pub(crate) type HttpResponse = Response<ResponseBody>;

/// MOSEC's `server` header, with the version of this project.
const SERVER_VALUE: HeaderValue = HeaderValue::from_static(concat!("mosec/", env!("CARGO_PKG_VERSION")));
pub(crate) const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
pub(crate) const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");
/// A restarted worker is usually ready after a second.
const RETRY_AFTER_SECONDS: HeaderValue = HeaderValue::from_static("1");

/// Body of a response. The boxes keep it small, because each response is moved many times.
pub(crate) enum ResponseBody {
    Full(FullBody),
    Events(Box<EventStream>),
    Engine(Box<EngineBody>),
}

/// A body whose bytes are all available.
///
/// Over HTTP/1, hyper gets all bytes at once. Over HTTP/2, it gets large bodies in chunks. Otherwise, all
/// unread bytes would be in the buffers of the connection, and [`ReadProgress`] could not detect whether the
/// client reads them.
pub(crate) struct FullBody {
    remaining: Bytes,
    /// `None` for small bodies, and if the kernel detects clients that do not read.
    progress: Option<Arc<ReadProgress>>,
    has_started: bool,
}

/// Chunk size for large bodies over HTTP/2. Clients must read one chunk within the write timeout.
const CHUNK_BYTES: usize = 64 * 1024;
/// Maximum size of a body that is not watched. A connection has at most 200 streams, so such bodies need
/// little memory even if its client does not read them.
const MAX_UNWATCHED_BYTES: usize = 1024;

impl FullBody {
    fn next_chunk(&mut self) -> Option<Bytes> {
        let is_first = !std::mem::replace(&mut self.has_started, true);
        if is_first && self.remaining.len() > MAX_UNWATCHED_BYTES {
            self.progress = ReadProgress::watch();
        }
        let remaining = self.remaining.len();
        let chunk = match &self.progress {
            None => remaining,
            Some(progress) => {
                progress.mark_unread();
                // Hyper polls for a chunk when the client's window has space for all previous ones. The last
                // byte is a chunk of its own, so that the body exists, and is watched, until the client has
                // read the others.
                CHUNK_BYTES.min(remaining.saturating_sub(1)).max(1)
            }
        };
        (remaining > 0).then(|| self.remaining.split_to(chunk))
    }
}

impl ResponseBody {
    pub(crate) fn is_stream(&self) -> bool {
        matches!(self, Self::Events(_) | Self::Engine(_))
    }

    /// Returns the bytes, or `None` if the body is a stream or empty. Must be called before the body is sent.
    pub(crate) fn full_bytes(&self) -> Option<&Bytes> {
        match self {
            Self::Full(body) => Some(&body.remaining).filter(|bytes| !bytes.is_empty()),
            Self::Events(_) | Self::Engine(_) => None,
        }
    }
}

impl From<Bytes> for ResponseBody {
    fn from(bytes: Bytes) -> Self {
        Self::Full(FullBody {
            remaining: bytes,
            progress: None,
            has_started: false,
        })
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            Self::Full(body) => Poll::Ready(body.next_chunk().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Events(body) => Pin::new(body).poll_frame(context).map_err(|never| match never {}),
            Self::Engine(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Full(body) => body.remaining.is_empty(),
            Self::Events(body) => body.is_end_stream(),
            Self::Engine(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Full(body) => SizeHint::with_exact(body.remaining.len() as u64),
            Self::Events(body) => body.size_hint(),
            Self::Engine(body) => body.size_hint(),
        }
    }
}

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

/// Creates the response for an error. The body is `detail`, or the standard text of the error.
pub(crate) fn error(code: ErrorCode, detail: Option<Bytes>) -> HttpResponse {
    let status = StatusCode::from_u16(code.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let body = detail.unwrap_or_else(|| Bytes::from_static(code.text().as_bytes()));
    let mut response = text(status, body);
    match code {
        // As in MOSEC, these responses have no `server` header.
        ErrorCode::UnknownRoute | ErrorCode::MethodNotAllowed => {
            response.headers_mut().remove(SERVER);
        }
        ErrorCode::UnsupportedCoding => {
            response.headers_mut().remove(SERVER);
            let supported = HeaderValue::from_static("zstd,gzip");
            response.headers_mut().insert(ACCEPT_ENCODING, supported);
        }
        _ if code.is_retryable() => {
            response.headers_mut().insert(RETRY_AFTER, RETRY_AFTER_SECONDS);
        }
        _ => {}
    }
    if exists_in_mosec(code) {
        response
    } else {
        as_plain_text(response)
    }
}

/// Returns whether MOSEC has this error, whose response has no content type there.
fn exists_in_mosec(code: ErrorCode) -> bool {
    !matches!(
        code,
        ErrorCode::NoReplica
            | ErrorCode::ReplicaLost
            | ErrorCode::WorkerCrashed
            | ErrorCode::UnknownStage
            | ErrorCode::ArenaFull
            | ErrorCode::BodyMemory
            | ErrorCode::InvalidKey
            | ErrorCode::KeyRateLimit
            | ErrorCode::KeyParallelLimit
            | ErrorCode::UploadLimit
    )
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
        response.headers_mut().insert(X_REQUEST_ID, value);
    }
}

/// Creates the response for a stream of events.
pub(crate) fn events(events: EventStream) -> HttpResponse {
    let mut response = Response::new(ResponseBody::Events(Box::new(events)));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

/// Adapts the response for an error to a streaming request that fails before its stream starts.
pub(crate) fn for_streaming_route(response: HttpResponse, code: ErrorCode) -> HttpResponse {
    match code {
        // MOSEC creates these responses in the same way for all routes.
        ErrorCode::BodyTooLarge
        | ErrorCode::BodyUnreadable
        | ErrorCode::UnknownRoute
        | ErrorCode::UnsupportedCoding => response,
        _ => with_streaming_route_headers(response),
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
fn with_streaming_route_headers(mut response: HttpResponse) -> HttpResponse {
    response.headers_mut().remove(SERVER);
    with_content_type(response, HeaderValue::from_static("application/octet-stream"))
}

/// Creates the response for a request with an unsupported method. `allowed` lists the supported methods.
pub(crate) fn method_not_allowed(allowed: &[Method]) -> HttpResponse {
    let mut response = error(ErrorCode::MethodNotAllowed, None);
    let headers = response.headers_mut();
    let names: Vec<_> = allowed.iter().map(Method::as_str).collect();
    if let Ok(value) = HeaderValue::try_from(names.join(",")) {
        headers.insert(ALLOW, value);
    }
    // As in MOSEC, this header is always present, also over HTTP/2 and for HEAD.
    headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    response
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_have_their_status_and_retryable_ones_have_a_retry_time() {
        for code in ErrorCode::all() {
            let response = error(code, None);
            assert_eq!(response.status().as_u16(), code.http_status(), "{code}");
            assert_eq!(
                response.headers().contains_key(RETRY_AFTER),
                code.is_retryable(),
                "{code}"
            );
        }
    }

    #[test]
    fn errors_of_mosec_have_no_content_type() {
        assert!(
            !error(ErrorCode::Validation, Some(Bytes::from_static(b"x")))
                .headers()
                .contains_key(CONTENT_TYPE)
        );
    }
}
