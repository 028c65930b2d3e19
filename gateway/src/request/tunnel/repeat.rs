//! Decides which requests may reach an engine twice. Pure.

use std::time::Duration;

use hyper::header::HeaderValue;
use hyper::{HeaderMap, Method};
use mosec_dispatch::{crash_check, retry};
use mosec_types::StageSpec;

use crate::http::errors::X_SHOULD_RETRY;

/// Pause after the first `busy_status`. Cog needs about this long after a response to free its place.
const FIRST_BUSY_PAUSE: Duration = Duration::from_millis(10);
/// Longest time for which an engine is idle while a refused request pauses.
const MAX_BUSY_PAUSE: Duration = Duration::from_millis(500);

/// Returns the pause before a request that a busy engine has refused is queued again. `refusals`: its earlier ones.
pub(super) fn pause_when_busy(refusals: u32) -> Duration {
    let factor = 2_u32.saturating_pow(refusals);
    FIRST_BUSY_PAUSE.saturating_mul(factor).min(MAX_BUSY_PAUSE)
}

/// Returns whether a request has the same effect if it runs twice. A proxy must not repeat others (RFC 9110, section
/// 9.2.2).
pub(super) fn is_harmless(method: &Method, path: &str) -> bool {
    method.is_idempotent() || (method == Method::POST && retry::only_runs_model(path))
}

/// Returns whether the next retry of an `openai` client would reach the last of several engines, if each of its attempts
/// has ended one. `headers`: those of the request.
pub(super) fn may_reach_last_engine(headers: &HeaderMap, stage: &StageSpec) -> bool {
    let retries = headers.get("x-stainless-retry-count");
    let retries = retries.and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
    let has_several = stage.max_replicas.unwrap_or(stage.replicas) > 1;
    has_several && retries.is_some_and(|retries| retries.saturating_add(2) >= stage.replicas)
}

/// Prevents `openai` clients from repeating a request whose engine has crashed.
pub(super) fn forbid_retry_after_crash(headers: &mut HeaderMap) {
    if headers.remove(crash_check::RESPONSE_HEADER).is_some() {
        forbid_retry(headers);
    }
}

/// Prevents `openai` clients from repeating a request, unless the response already decides this.
pub(super) fn forbid_retry(headers: &mut HeaderMap) {
    headers
        .entry(X_SHOULD_RETRY)
        .or_insert(HeaderValue::from_static("false"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_of_a_client_spare_one_of_several_engines() {
        for (replicas, retries, expected) in [
            (1, 0, false),
            (2, 0, true),
            (3, 0, false),
            (3, 1, true),
            (4, 1, false),
        ] {
            let stage = StageSpec {
                replicas,
                ..StageSpec::new("s", "m", "C")
            };
            let mut headers = HeaderMap::new();
            assert!(!may_reach_last_engine(&headers, &stage));
            headers.insert("x-stainless-retry-count", HeaderValue::from(retries));
            assert_eq!(
                may_reach_last_engine(&headers, &stage),
                expected,
                "{replicas} {retries}"
            );
        }
    }

    #[test]
    fn only_idempotent_methods_and_inference_are_harmless() {
        for (method, path, expected) in [
            ("GET", "/orders", true),
            ("PUT", "/orders/1", true),
            ("DELETE", "/orders/1", true),
            ("POST", "/qwen/v1/chat/completions", true),
            ("POST", "/v1/embeddings", true),
            ("POST", "/v1/files", false),
            ("POST", "/v1/responses/1/cancel", false),
            ("POST", "/v1/surveys/1/responses", false),
            ("PATCH", "/v1/embeddings", false),
            ("LOCK", "/orders", false),
        ] {
            assert_eq!(
                is_harmless(&method.parse().unwrap(), path),
                expected,
                "{method} {path}"
            );
        }
    }
}
