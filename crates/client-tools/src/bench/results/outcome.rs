//! The result of one request.

use std::time::Duration;

use hyper::{HeaderMap, StatusCode};
use mosec_cli::format::indent;
use mosec_types::text::{first_bytes, sanitize};
use serde::Serialize;

/// Enough for the errors of a validation, but not for a whole web page.
pub(crate) const MAX_DETAIL_BYTES: usize = 1000;

/// All times count from the start of the request.
#[derive(Debug, Default)]
pub(crate) struct Success {
    pub(crate) head: Duration,
    pub(crate) latency: Duration,
    pub(crate) stream: Option<Streamed>,
    pub(crate) headers: HeaderMap,
}

#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Streamed {
    pub(crate) first_token: Option<Duration>,
    /// Output tokens, if the stream has reported its usage.
    pub(crate) tokens: Option<u64>,
}

impl Streamed {
    pub(crate) fn add_content(&mut self, now: Duration) {
        self.first_token.get_or_insert(now);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "String")]
pub(crate) enum Cause {
    Status(StatusCode),
    Connect,
    Disconnect,
    Timeout,
    /// An error in a stream whose status was a success.
    Stream,
}

impl Cause {
    pub(crate) fn is_rejection(self) -> bool {
        self == Self::Status(StatusCode::TOO_MANY_REQUESTS)
    }

    pub(crate) fn needs_backoff(self) -> bool {
        match self {
            Self::Status(status) => matches!(status.as_u16(), 401..=404 | 429 | 502 | 503),
            Self::Connect | Self::Disconnect => true,
            Self::Timeout | Self::Stream => false,
        }
    }
}

impl From<Cause> for String {
    fn from(cause: Cause) -> Self {
        match &cause {
            Cause::Status(status) => status.as_str(),
            Cause::Connect => "connect",
            Cause::Disconnect => "disconnect",
            Cause::Timeout => "timeout",
            Cause::Stream => "stream",
        }
        .into()
    }
}

#[derive(Debug)]
pub(crate) struct Fault {
    pub(crate) cause: Cause,
    pub(crate) detail: String,
}

impl Fault {
    pub(crate) fn new(cause: Cause, detail: &str) -> Self {
        let rest = if detail.len() > MAX_DETAIL_BYTES {
            "..."
        } else {
            ""
        };
        let detail = first_bytes(detail, MAX_DETAIL_BYTES).trim().to_owned() + rest;
        Self { cause, detail }
    }

    pub(crate) fn add_header(&mut self, name: &str, value: &str) {
        self.detail += &format!("\n{name}: {}", first_bytes(value, MAX_DETAIL_BYTES));
    }

    pub(crate) fn describe(&self, sample: &str) -> String {
        let event = match self.cause {
            Cause::Status(status) => &format!("got {status}"),
            Cause::Connect => "got no connection",
            Cause::Disconnect => "lost its connection",
            Cause::Timeout => "timed out",
            Cause::Stream => "got an error in its stream",
        };
        sanitize(format!("{sample} {event}\n{}", indent(self.detail.trim())).trim_end())
    }
}

pub(crate) fn millis(time: Duration) -> f64 {
    time.as_micros() as f64 / 1000.0
}
