//! Logs requests that failed, unless their worker has already logged the cause.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use hyper::header::HeaderValue;
use mosec_telemetry::Throttle;
use mosec_types::text::first_bytes;
use mosec_types::{ErrorCode, RequestId};
use tokio::time::Instant;

use crate::access_log;
use crate::http::hint;
use crate::metrics::traffic::is_service_failure;
use crate::routing::route::Route;

/// Minimum time between two warnings about timeouts, because thousands of requests per second may time out
/// during an overload.
const TIMEOUT_WARNING_INTERVAL: Duration = Duration::from_secs(1);
const ORIGIN_WARNING_INTERVAL: Duration = Duration::from_secs(10);
const HINT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of hints in an interval. The hash of a hint selects its slot, so a frequent one hides few others.
const HINT_SLOTS: usize = 64;
/// Enough for a scheme, the longest host name and a port.
const MAX_ORIGIN_BYTES: usize = 300;
const MAX_PATH_BYTES: usize = 256;

/// Logs failed requests with the ID that their clients received.
pub(crate) struct FailureLog {
    timeout_warnings: Throttle,
    origin_warnings: Throttle,
    hints: [Throttle; HINT_SLOTS],
}

impl FailureLog {
    pub(crate) fn new() -> Self {
        Self {
            timeout_warnings: Throttle::new(TIMEOUT_WARNING_INTERVAL),
            origin_warnings: Throttle::new(ORIGIN_WARNING_INTERVAL),
            hints: std::array::from_fn(|_| Throttle::new(HINT_INTERVAL)),
        }
    }

    pub(crate) fn write(&self, id: RequestId, route: &Route, code: ErrorCode) {
        access_log::record(|line| line.error = Some(code.name()));
        let request_id = id.to_hex();
        let path = &route.path;
        if code == ErrorCode::BodyTooLarge {
            self.write_hint(
                code.text(),
                path,
                &hint::of_size(route.pipeline.max_request_bytes),
            );
        }
        match code {
            // The worker has logged the cause.
            ErrorCode::BadRequest
            | ErrorCode::Validation
            | ErrorCode::Worker
            | ErrorCode::Inference
            | ErrorCode::ForwardTimeout => {}
            ErrorCode::DeadlineExceeded if self.timeout_warnings.is_due(Instant::now()) => {
                let timeout = route.timeout;
                match route.stage_with_unused_timeout() {
                    Some(stage) => tracing::warn!(
                        request_id, path, ?timeout, stage = stage.name, stage_timeout = ?stage.timeout,
                        "request timed out, because the timeout of its pipeline is shorter than that of the stage: raise the timeout of the pipeline, or --timeout of `python server.py`"
                    ),
                    None => tracing::warn!(
                        request_id,
                        path,
                        ?timeout,
                        hint = hint::of_limit(code, route),
                        "request timed out"
                    ),
                }
            }
            code if code.http_status() == 500 => {
                tracing::error!(request_id, path, %code, "request failed: {}", code.text());
            }
            code => tracing::debug!(request_id, path, %code, "request failed: {}", code.text()),
        }
    }

    /// Logs the remedy for a mistake of a client, unless it was logged recently.
    pub(crate) fn write_hint(&self, problem: &str, path: &str, hint: &str) {
        let slot = BuildHasherDefault::<DefaultHasher>::new().hash_one(hint) as usize % HINT_SLOTS;
        if self.hints[slot].is_due(Instant::now()) {
            tracing::info!(path = first_bytes(path, MAX_PATH_BYTES), hint, "{problem}");
        }
    }

    /// Logs that a page cannot read its response. Browsers do not tell the page why.
    pub(crate) fn write_denied_origin(&self, origin: &HeaderValue) {
        if self.origin_warnings.is_due(Instant::now()) {
            // The client chooses the value, so its length is limited.
            let origin = String::from_utf8_lossy(&origin.as_bytes()[..origin.len().min(MAX_ORIGIN_BYTES)]);
            tracing::warn!(
                ?origin,
                "the origin of a page is not allowed: add it to --cors-origins if you trust it"
            );
        }
    }
}

/// Logs a response that failed after its head was sent. Its status does not show the failure to proxies and their logs.
pub(crate) fn write_interrupted(id: RequestId, route: &Route, code: ErrorCode, reason: &str) {
    access_log::record(|line| line.error = Some(code.name()));
    if is_service_failure(code) {
        tracing::warn!(request_id = id.to_hex(), path = route.path, %code, reason, "response was interrupted");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_at_most_one_warning_about_timeouts_per_second() {
        let log = FailureLog::new();
        let start = Instant::now();
        let warnings = [0, 1, 999, 1000, 1500, 5000, 5001]
            .map(|millis| log.timeout_warnings.is_due(start + Duration::from_millis(millis)));
        assert_eq!(warnings, [true, false, false, true, false, true, false]);
    }
}
