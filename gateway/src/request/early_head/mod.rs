//! Sends the head and comments of an event stream that waits for a worker, because proxies close silent connections.
//!
//! A worker that gets the request soon does this itself. The steps in which a request waits therefore call [`WaitState::set`].

mod body;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::header::ACCEPT;
use hyper::http::request::Parts;
use mosec_dispatch::json::to_standard;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::body::LateBody;
use crate::http::errors::ErrorFormat;
use crate::http::events::{self, KEEP_ALIVE_INTERVAL};
use crate::http::reply::Reply;
use crate::routing::route::{Route, RouteKind};

/// Time after which the head is sent, as in workers. Until then, an error has its own status.
const HEAD_AFTER: Duration = Duration::from_secs(15);
/// After a longer wait, the gateway sends the head even if a worker has the request, because that counts from its own start.
const MAX_SHORT_WAIT: Duration = Duration::from_secs(3);

/// Returns whether a worker sends the route's responses as events, and a request may wait before its stream begins.
pub(super) fn is_needed(route: &Route) -> bool {
    let may_wait = match route.kind {
        RouteKind::Batches | RouteKind::Engine | RouteKind::WebSockets => false,
        RouteKind::SseBatches => route.pipeline.idle_timeout.is_some(),
        RouteKind::Connections { .. } => true,
    };
    let mime = route.mime.as_ref();
    may_wait && mime.is_some_and(|mime| mime.as_bytes().starts_with(b"text/event-stream"))
}

/// Has the start of a request's wait and its body while the gateway is responsible for the head.
#[derive(Default)]
pub(super) struct WaitState(Mutex<Option<(Instant, Bytes)>>);

impl WaitState {
    /// Records that a request with this body waits, or with `None` that it no longer does.
    pub(super) fn set(&self, body: Option<&Bytes>) {
        let mut slot = self.0.lock();
        if slot
            .as_ref()
            .is_none_or(|(since, _)| since.elapsed() <= MAX_SHORT_WAIT)
        {
            *slot = body.map(|body| (Instant::now(), body.clone()));
        }
    }
}

/// Watches one request until its response begins.
pub(super) struct EarlyHead {
    route: Arc<Route>,
    format: ErrorFormat,
    pub(super) waiting: Arc<WaitState>,
    hint: Hint,
}

impl EarlyHead {
    pub(super) fn new(route: Arc<Route>, head: &Parts) -> Self {
        Self {
            format: ErrorFormat::of(&route, &head.headers),
            hint: Hint::of(head),
            route,
            waiting: Arc::default(),
        }
    }

    /// Returns `reply`, or a stream that continues with it if the request waits for too long.
    pub(super) async fn respond(self, mut reply: BoxFuture<'static, Reply>) -> Reply {
        let mut pause = HEAD_AFTER;
        let is_stream = loop {
            if let Ok(reply) = tokio::time::timeout(pause, &mut reply).await {
                return reply;
            }
            if let Some((_, body)) = self.waiting.0.lock().take() {
                // Manifests without a script have not always had a document, and their clients keep getting real statuses.
                let spec = &self.route.pipeline;
                let openapi = spec.source.main.as_ref().and(spec.openapi.as_deref());
                break self.route.is_sse_worker() || expects_events(self.hint, &body, openapi);
            }
            pause = KEEP_ALIVE_INTERVAL;
        };
        if is_stream {
            let response = Box::pin(async { reply.await.response });
            events::to_response(LateBody::new(response, self.format, self.route.is_sse_worker())).into()
        } else {
            reply.await
        }
    }
}

/// The kind of response that the head of a request suggests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hint {
    Single,
    /// Such clients expect JSON unless their body has `"stream": true`.
    Json,
    Events,
    Unknown,
}

impl Hint {
    fn of(head: &Parts) -> Self {
        let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
        let accepted = header(ACCEPT.as_str()).unwrap_or_default();
        if header("mosec-stream") == Some("false") {
            Self::Single
        } else if accepted.contains("text/event-stream") {
            Self::Events
        } else if accepted.contains("json") || head.uri.query().is_some_and(|query| query.contains("stream="))
        {
            Self::Json
        } else {
            Self::Unknown
        }
    }
}

/// Predicts whether the worker responds with events. In doubt it returns false, because a head cannot be taken back.
fn expects_events(hint: Hint, body: &[u8], openapi: Option<&str>) -> bool {
    #[derive(serde::Deserialize)]
    struct Fields {
        stream: Option<bool>,
    }
    let is_object = body.trim_ascii_start().starts_with(b"{");
    let fields: Option<Fields> = is_object
        .then(|| serde_json::from_slice(&to_standard(body)).ok())
        .flatten();
    match (hint, fields) {
        (Hint::Single, _) => false,
        (_, Some(Fields { stream: Some(stream) })) => stream,
        (Hint::Events, _) => true,
        (Hint::Json, _) => false,
        // A form or MessagePack may have the field. Files in forms often have the type `application/octet-stream`.
        (_, None) if memchr::memmem::find_iter(body, b"stream").any(|at| !body[..at].ends_with(b"-")) => {
            false
        }
        // The type of the request may have the field, with false as its default.
        _ => openapi.is_some_and(|document| !document.contains("\"stream\"")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_may_get_a_single_response_get_no_early_head() {
        let (any, plain, typed) = (("accept", "*/*"), Some("{}"), Some(r#"{"stream": {}}"#));
        for ((name, value), body, openapi, expected) in [
            (any, "1", plain, true),
            (any, r#"{"text": "a stream"}"#, plain, true),
            (any, "content-type: application/octet-stream", plain, true),
            (any, "stream=false", plain, false),
            (any, r#"{"stream": false}"#, plain, false),
            (any, "{}", typed, false),
            (any, "{}", None, false),
            (("accept", "text/event-stream"), "{}", None, true),
            (("accept", "application/json"), "{}", plain, false),
            (("accept", "application/json"), r#"{"stream": true}"#, typed, true),
            (("mosec-stream", "false"), r#"{"stream": true}"#, plain, false),
        ] {
            let http = hyper::Request::builder().header(name, value).body(()).unwrap();
            let hint = Hint::of(&http.into_parts().0);
            assert_eq!(
                expects_events(hint, body.as_bytes(), openapi),
                expected,
                "{value} {body} {openapi:?}"
            );
        }
    }
}
