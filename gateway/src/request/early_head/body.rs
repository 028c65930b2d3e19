//! The body of a stream whose head was sent early: comments, and then the actual response as events.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body, Frame};
use hyper::header::CONTENT_TYPE;
use mosec_types::ErrorCode;
use serde_json::{Value, json};
use tokio::time::{Interval, interval};

use crate::http::errors::{ErrorFormat, MOSEC_TIMEOUT};
use crate::http::events::format::{write_error, write_event};
use crate::http::events::{KEEP_ALIVE_COMMENT, KEEP_ALIVE_INTERVAL, is_event_stream};
use crate::http::response::HttpResponse;
use crate::http::response_body::{BodyError, ResponseBody};
use crate::http::stall::ReadProgress;

/// Maximum size of a complete response that becomes an event. Workers have the same limit for single responses.
const MAX_EVENT_BYTES: usize = 64 << 20;

/// Dropping the body cancels its request.
pub(super) struct LateBody {
    /// `None` when `events` has arrived.
    pending: Option<BoxFuture<'static, Result<ResponseBody, BodyError>>>,
    events: ResponseBody,
    keep_alive: Interval,
    /// `None` if the kernel detects clients that do not read.
    progress: Option<Arc<ReadProgress>>,
}

impl LateBody {
    /// `is_sse_worker`: whether errors have the format of an `SSEWorker` instead of that of a generator.
    pub(super) fn new(
        response: BoxFuture<'static, HttpResponse>,
        format: ErrorFormat,
        is_sse_worker: bool,
    ) -> Self {
        Self {
            pending: Some(Box::pin(async move {
                to_events(response.await, format, is_sse_worker).await
            })),
            events: Bytes::new().into(),
            keep_alive: interval(KEEP_ALIVE_INTERVAL),
            progress: ReadProgress::watch(),
        }
    }
}

impl Body for LateBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        if let Some(progress) = &this.progress {
            progress.mark_read();
        }
        if let Some(pending) = &mut this.pending
            && let Poll::Ready(events) = pending.as_mut().poll(context)
        {
            this.pending = None;
            this.events = events?;
        }
        let frame = if this.pending.is_some() {
            ready!(this.keep_alive.poll_tick(context));
            this.keep_alive.reset();
            Some(Ok(Frame::data(Bytes::from_static(KEEP_ALIVE_COMMENT))))
        } else {
            ready!(Pin::new(&mut this.events).poll_frame(context))
        };
        if let Some(progress) = &this.progress {
            progress.mark_unread();
        }
        Poll::Ready(frame)
    }
}

/// Returns the events of a response. Any other body becomes one event.
async fn to_events(
    response: HttpResponse,
    format: ErrorFormat,
    is_sse_worker: bool,
) -> Result<ResponseBody, BodyError> {
    let (head, body) = response.into_parts();
    let status = head.status.as_u16();
    let mime = head.headers.get(CONTENT_TYPE);
    if head.status.is_success() && mime.is_some_and(|mime| is_event_stream(mime.as_bytes())) {
        return Ok(body);
    }
    let text = Limited::new(body, MAX_EVENT_BYTES).collect().await?.to_bytes();
    let mut event = BytesMut::new();
    if head.status.is_success() {
        write_event(&mut event, &text);
    } else if is_sse_worker && format == ErrorFormat::Text {
        write_error(&mut event, format, status, ErrorCode::Response, &text);
    } else {
        let own = serde_json::from_slice::<Value>(&text)
            .ok()
            .filter(|json| json["error"].is_object());
        let message = String::from_utf8_lossy(&text);
        let mut json = own.unwrap_or_else(|| json!({"error": {"message": message, "code": status}}));
        if head.headers.contains_key(MOSEC_TIMEOUT) {
            json["error"]["message"] = "inference timeout: the request was still queued".into();
        }
        event.extend_from_slice(b"event: error\n");
        write_event(&mut event, json.to_string().as_bytes());
    }
    Ok(event.freeze().into())
}
