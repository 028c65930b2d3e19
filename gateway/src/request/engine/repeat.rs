//! Decides which requests may reach an engine twice. Pure.

use hyper::Method;

/// Ends of the paths of OpenAI's API that only run a model. Those with common words include `/v1`, because the paths of
/// other apps may end in the same way.
const INFERENCE_PATHS: [&str; 11] = [
    "/chat/completions",
    "/v1/completions",
    "/v1/responses",
    "/v1/embeddings",
    "/v1/moderations",
    "/v1/audio/speech",
    "/v1/audio/transcriptions",
    "/v1/audio/translations",
    "/v1/images/generations",
    "/v1/images/edits",
    "/v1/images/variations",
];

/// Returns whether a request has the same effect if it runs twice. A proxy must not repeat others (RFC 9110, section
/// 9.2.2).
pub(super) fn is_harmless(method: &Method, path: &str) -> bool {
    method.is_idempotent()
        || (method == Method::POST && INFERENCE_PATHS.iter().any(|end| path.ends_with(end)))
}

#[cfg(test)]
mod tests {
    use super::*;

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
