//! Measures the responses of engines, and counts them by their result.

use std::sync::Arc;

use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderName};
use hyper::{HeaderMap, Response, StatusCode};
use mosec_types::{ErrorCode, RequestId};
use tokio::time::Instant;

use crate::failure_log;
use crate::limits::admission::Permits;
use crate::metrics::stream::StreamMeter;
use crate::metrics::traffic::{code_of_status, is_service_failure};
use crate::request::count::CountGuard;
use crate::shared::Shared;

/// Trailer with the status of an error that a worker has reported inside its stream. Clients do not get it.
const STATUS_TRAILER: HeaderName = HeaderName::from_static("mosec-status");

/// A request whose response has begun. If it is dropped before it is finished, it counts as cancelled.
pub(super) struct Exchange {
    shared: Arc<Shared>,
    id: RequestId,
    guard: CountGuard,
    status: StatusCode,
    started: Instant,
    head_arrived: Instant,
    /// `None` if the response is not a stream.
    meter: Option<StreamMeter>,
    has_events: bool,
    /// Whether the rollout has counted a success before the end.
    pub(super) has_succeeded: bool,
    _permits: Permits,
}

impl Exchange {
    /// `started`: when the request arrived.
    pub(super) fn new(
        shared: Arc<Shared>,
        id: RequestId,
        started: Instant,
        guard: CountGuard,
        permits: Permits,
        response: &Response<Incoming>,
    ) -> Self {
        let status = response.status();
        let has_length = response.body().size_hint().exact().is_some();
        let is_stream = status == StatusCode::SWITCHING_PROTOCOLS || (status.is_success() && !has_length);
        let mime = response.headers().get(CONTENT_TYPE);
        Self {
            meter: is_stream.then(|| guard.route.measure_stream(started)).flatten(),
            has_events: mime.is_some_and(|mime| mime.as_bytes().starts_with(b"text/event-stream")),
            head_arrived: Instant::now(),
            has_succeeded: false,
            shared,
            id,
            guard,
            status,
            started,
            _permits: permits,
        }
    }

    /// Records a piece of the body.
    pub(super) fn record_data(&mut self, data: &[u8]) {
        if is_part(data, self.has_events) {
            self.record_part();
        }
    }

    pub(super) fn record_part(&mut self) {
        if let Some(meter) = &mut self.meter {
            meter.record_parts(1);
        }
    }

    /// Counts a request whose response is complete.
    pub(super) fn finish(self) {
        let status = self.status.as_u16();
        self.count(code_of_status(status), status);
    }

    /// Counts a request whose response has ended with trailers. Removes the trailer that is meant for the gateway.
    pub(super) fn finish_with_trailers(self, trailers: &mut HeaderMap) {
        let reported = trailers.remove(STATUS_TRAILER);
        match reported.and_then(|value| StatusCode::from_bytes(value.as_bytes()).ok()) {
            Some(status) => self.fail_with_status(status.as_u16()),
            None => self.finish(),
        }
    }

    /// Logs and counts an error that a worker has reported after the head.
    pub(super) fn fail_with_status(self, status: u16) {
        let code = code_of_status(status);
        failure_log::write_interrupted(self.id, &self.guard.route, code, "its worker reported an error");
        self.count(code, status);
    }

    /// Counts a request that is still open for its rollout. If it fails later, that counts too.
    pub(super) fn record_success(&mut self) {
        self.has_succeeded = true;
        let latency = self.head_arrived - self.started;
        self.guard.route.record_result(ErrorCode::Ok, latency);
    }

    /// Logs and counts a request whose response is incomplete.
    pub(super) fn fail(self, code: ErrorCode, reason: &str) {
        failure_log::write_interrupted(self.id, &self.guard.route, code, reason);
        self.count(code, code.http_status());
    }

    fn count(self, code: ErrorCode, result_status: u16) {
        let responded = self
            .meter
            .as_ref()
            .map_or(self.head_arrived, StreamMeter::first_part);
        let latency = responded - self.started;
        let route = &self.guard.route;
        if !self.has_succeeded || is_service_failure(code) {
            route.record_result(code, latency);
        }
        if code.is_ok() {
            route.metrics.observe_latency(latency);
        }
        if code.is_ok() || self.meter.is_some() {
            self.shared.metrics.observe_duration(self.started.elapsed());
        }
        self.guard.count(self.status.as_u16(), result_status);
    }
}

/// Returns whether a piece of a stream is a part. Errors and the comments of event streams are not.
fn is_part(data: &[u8], has_events: bool) -> bool {
    if !has_events {
        return !data.starts_with(br#"{"error":"#);
    }
    let is_field = |line: &[u8]| line.first().is_some_and(|first| !b":\r\n".contains(first));
    // The first byte usually decides, so large parts are not scanned.
    let has_field = is_field(data) || data.split(|&byte| byte == b'\n').any(is_field);
    has_field && !data.starts_with(b"event: error\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_errors_are_not_parts() {
        for (data, expected) in [
            ("data: a\n\n", true),
            ("event: errors\ndata: a\n\n", true),
            (":\n\ndata: a\n\n", true),
            (":\n\n", false),
            (": ping\r\n\r\n", false),
            ("\n", false),
            ("event: error\ndata: {}\n\n", false),
        ] {
            assert_eq!(is_part(data.as_bytes(), true), expected, "{data:?}");
        }
    }
}
