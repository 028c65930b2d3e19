//! Creates the response for an error in the format that its client reads: MOSEC's text or a vendor's JSON. Pure.

use std::num::NonZeroUsize;

use bytes::Bytes;
use hyper::header::{
    ACCEPT_ENCODING, ALLOW, CONTENT_LENGTH, HeaderName, HeaderValue, RETRY_AFTER, SERVER, USER_AGENT,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};
/// Also marks the response for this error, in its extensions.
pub(crate) use mosec_dispatch::large::OversizeResult;
use mosec_types::ErrorCode;
use mosec_types::error::ClientRetry;
use serde_json::json;

use super::reply::{Failure, Reply};
use super::response::{self, HttpResponse, IdHeader};
use super::{cors, hint};
use crate::config::Config;
use crate::routing::route::Route;

/// All current `openai` clients send this header. Their `user-agent` names the class of the client, which may be any
/// subclass, and browsers replace it.
const X_STAINLESS_LANG: HeaderName = HeaderName::from_static("x-stainless-lang");
/// Without this header, `openai` and `anthropic` clients repeat a request twice after status 408, 409, 429 and 5xx.
pub(crate) const X_SHOULD_RETRY: HeaderName = HeaderName::from_static("x-should-retry");
/// Names the place where a request has expired. The body cannot, because MOSEC's clients compare it.
pub(crate) const MOSEC_TIMEOUT: HeaderName = HeaderName::from_static("mosec-timeout");
/// A restarted worker is usually ready after a second.
const RETRY_AFTER_SECONDS: HeaderValue = HeaderValue::from_static("1");

/// The form in which a client gets errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorFormat {
    Text,
    /// `{"error": {"message", "type", "param", "code"}}`
    OpenAi,
    /// The same with `"type": "error"`, and with Anthropic's types of errors.
    Anthropic,
    /// The same as for OpenAI, with another `message` at the top level.
    Cohere,
    /// `{"error": "text"}`, as in the Open Inference Protocol.
    Tensors,
}

impl ErrorFormat {
    /// Returns the format for a request to a route.
    pub(crate) fn of(route: &Route, headers: &HeaderMap) -> Self {
        if route.has_tensors {
            Self::Tensors
        } else if route.is_engine() || route.model.is_some() {
            Self::json_for(headers)
        } else {
            Self::of_client(headers)
        }
    }

    /// Same as [`Self::of_client`], but never returns [`Self::Text`].
    pub(crate) fn json_for(headers: &HeaderMap) -> Self {
        let sdk = headers.get("x-fern-sdk-name");
        if headers.contains_key("anthropic-version") {
            Self::Anthropic
        } else if sdk.is_some_and(|name| name.to_str().is_ok_and(|name| name.contains("cohere"))) {
            Self::Cohere
        } else {
            Self::OpenAi
        }
    }

    /// Returns the format for the client that has sent these headers.
    pub(crate) fn of_client(headers: &HeaderMap) -> Self {
        let agent = headers.get(USER_AGENT).map_or(&[][..], HeaderValue::as_bytes);
        // Later words are comments or other products, such as the address of a crawler.
        let product = agent.split(|&byte| byte == b' ').next().unwrap_or_default();
        let names_openai = product
            .windows(6)
            .any(|word| word.eq_ignore_ascii_case(b"openai"));
        match Self::json_for(headers) {
            Self::OpenAi if !names_openai && !headers.contains_key(X_STAINLESS_LANG) => Self::Text,
            format => format,
        }
    }

    /// Converts a response whose body is the text of an error. `code`: the name of the error.
    pub(crate) fn apply(self, mut response: HttpResponse, code: &str) -> HttpResponse {
        if self == Self::Text {
            return response;
        }
        let text = response.body().full_bytes().map_or(&[][..], |text| text);
        *response.body_mut() = Bytes::from(to_json(self, response.status().as_u16(), code, text)).into();
        response.headers_mut().remove(CONTENT_LENGTH);
        if self == Self::Anthropic {
            response.extensions_mut().insert(IdHeader("request-id"));
        }
        response::with_content_type(response, HeaderValue::from_static("application/json"))
    }

    /// Replaces a body that MOSEC leaves empty, unless the client is one of MOSEC.
    fn explain(self, mut response: HttpResponse, code: ErrorCode, text: String) -> HttpResponse {
        if self != Self::Text {
            *response.body_mut() = Bytes::from(text).into();
        }
        self.apply(response, code.name())
    }
}

/// Returns an error as JSON, on one line.
pub(crate) fn to_json(format: ErrorFormat, status: u16, code: &str, text: &[u8]) -> String {
    let kind = match (format, status) {
        (_, 429) => "rate_limit_error",
        (ErrorFormat::Anthropic, 401) => "authentication_error",
        (ErrorFormat::Anthropic, 403) => "permission_error",
        (ErrorFormat::Anthropic, 404) => "not_found_error",
        (ErrorFormat::Anthropic, 408) => "timeout_error",
        (ErrorFormat::Anthropic, 413) => "request_too_large",
        (ErrorFormat::Anthropic, 500..) => "api_error",
        (_, 408 | 500..) => "server_error",
        _ => "invalid_request_error",
    };
    let message = match text {
        [] => format!("the request failed with status {status}").into(),
        _ => explain_text(text).map_or_else(|| String::from_utf8_lossy(text), Into::into),
    };
    let mut body = json!({"error": {"message": message, "type": kind, "param": null, "code": code}});
    match format {
        ErrorFormat::Anthropic => body["type"] = "error".into(),
        ErrorFormat::Cohere => body["message"] = message.into(),
        ErrorFormat::Tensors => body["error"] = message.into(),
        ErrorFormat::Text | ErrorFormat::OpenAi => {}
    }
    body.to_string()
}

/// Returns the text of an error that may have the format [`ErrorFormat::Tensors`].
pub(crate) fn tensor_error_text(body: &[u8]) -> String {
    let object: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    object["error"]
        .as_str()
        .map_or_else(|| String::from_utf8_lossy(body).into_owned(), str::to_owned)
}

/// The error of a request that has no response from a replica of its last stage.
pub(crate) struct RequestError {
    pub(crate) code: ErrorCode,
    /// Text from a stage. `None` if the gateway itself has ended the request.
    pub(crate) text: Option<Bytes>,
    /// Whether the deadline expired while the request waited for a replica of its first stage.
    pub(crate) expired_in_queue: bool,
}

impl From<ErrorCode> for RequestError {
    fn from(code: ErrorCode) -> Self {
        Self {
            code,
            text: None,
            expired_in_queue: false,
        }
    }
}

impl RequestError {
    pub(crate) fn with_text(code: ErrorCode, text: impl Into<Bytes>) -> Self {
        Self {
            text: Some(text.into()),
            ..code.into()
        }
    }

    #[cold]
    pub(crate) fn into_reply(self, format: ErrorFormat, route: &Route, config: &Config) -> Reply {
        let code = self.code;
        let was_queued = self.text.is_some();
        let text = self
            .text
            .or_else(|| name_limit(code, format, route, config).map(Bytes::from));
        let cause = text.as_deref().and_then(explain_text);
        let is_oversize = text
            .as_deref()
            .is_some_and(|text| OversizeResult::matches(code, text));
        let mut response = text_response(code, text);
        let may_have_run = was_queued && route.needed_stages.len() > 1;
        if is_oversize {
            response.extensions_mut().insert(OversizeResult);
            if format != ErrorFormat::Text {
                *response.body_mut() =
                    Bytes::from(format!("{}: {}", OversizeResult::TEXT, hint::RESULT_SIZE)).into();
            }
        }
        if is_oversize || (was_queued && code == ErrorCode::BodyTooLarge) {
            hint::add(&mut response, hint::RESULT_SIZE);
        } else if let Some(remedy) = hint::of_limit(code, route).or(cause.map(Into::into)) {
            hint::add(&mut response, &remedy);
        }
        add_retry_after(code, route, response.headers_mut());
        if self.expired_in_queue {
            response
                .headers_mut()
                .insert(MOSEC_TIMEOUT, HeaderValue::from_static("queue"));
        }
        let response = match format {
            ErrorFormat::Text if route.is_sse_worker() => for_streaming_route(response, code),
            ErrorFormat::Text => response,
            _ => {
                if is_oversize || !allows_retry(code, route, was_queued) {
                    let headers = response.headers_mut();
                    headers.insert(X_SHOULD_RETRY, HeaderValue::from_static("false"));
                }
                format.apply(response, code.name())
            }
        };
        Reply::failed(response, Failure::Error { code, may_have_run })
    }
}

/// Adds `retry-after` to a rejection by the queues of a route with `queue_timeout`. Other routes keep MOSEC's response.
pub(crate) fn add_retry_after(code: ErrorCode, route: &Route, headers: &mut HeaderMap) {
    if code == ErrorCode::QueueFull && route.queue_timeout().is_some() {
        headers.insert(RETRY_AFTER, RETRY_AFTER_SECONDS);
    }
}

/// Creates the response for an error in MOSEC's format. The body is `detail`, or the standard text of the error.
pub(crate) fn text_response(code: ErrorCode, detail: Option<Bytes>) -> HttpResponse {
    let status = StatusCode::from_u16(code.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let body = detail.unwrap_or_else(|| Bytes::from_static(code.text().as_bytes()));
    let mut response = response::text(status, body);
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
        response::as_plain_text(response)
    }
}

/// Explains the texts of MOSEC that only repeat the kind of the error.
fn explain_text(text: &[u8]) -> Option<&'static str> {
    match text {
        b"encoding error: encoding error" => Some(
            "`forward` has returned a value that cannot be encoded: the log of the worker names it under this x-request-id",
        ),
        b"decoding error: decoding error" => Some(
            "the data does not have the format that the worker reads: its log has the cause under this x-request-id",
        ),
        _ => None,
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
            | ErrorCode::DiskFull
    )
}

/// Adapts the response for an error to a streaming request that fails before its stream starts.
fn for_streaming_route(response: HttpResponse, code: ErrorCode) -> HttpResponse {
    match code {
        // MOSEC creates these responses in the same way for all routes.
        ErrorCode::BodyTooLarge
        | ErrorCode::BodyUnreadable
        | ErrorCode::UnknownRoute
        | ErrorCode::UnsupportedCoding => response,
        _ => response::with_streaming_route_headers(response),
    }
}

/// Returns the text of an error together with the limit that caused it. MOSEC's clients keep MOSEC's texts.
fn name_limit(code: ErrorCode, format: ErrorFormat, route: &Route, config: &Config) -> Option<String> {
    let text = code.text();
    let pipeline = &route.pipeline;
    Some(match code {
        ErrorCode::UploadLimit => with_client_limit(text, config.http.max_client_uploads),
        ErrorCode::UnknownRoute => format!(
            "pipeline {} or its route {} was deleted while the request waited",
            pipeline.name, route.path
        ),
        _ if format == ErrorFormat::Text => return None,
        ErrorCode::BodyTooLarge if route.has_tensors => {
            format!("{text}: {}", hint::of_size(pipeline.max_request_bytes))
        }
        ErrorCode::BodyTooLarge => format!("{text}: the limit is {} bytes", pipeline.max_request_bytes),
        ErrorCode::QueueFull => format!("{text}: {}", hint::queue_limits(route)),
        ErrorCode::UnsupportedCoding => "the content-encoding is not supported: use gzip or zstd".into(),
        _ => return None,
    })
}

/// Adds the limit for each client address to a text.
pub(crate) fn with_client_limit(text: &str, limit: Option<NonZeroUsize>) -> String {
    match limit {
        Some(limit) => format!("{text}: the limit is {limit}"),
        None => format!("{text}: the rest is reserved for other addresses"),
    }
}

/// Decides whether a client may repeat a request by itself. `was_queued`: whether stages may have had the request.
fn allows_retry(code: ErrorCode, route: &Route, was_queued: bool) -> bool {
    match code.properties().client_retry {
        ClientRetry::No => false,
        // No other request can have caused the exception, which may also have cost the worker its GPU.
        ClientRetry::Maybe if code == ErrorCode::Inference && route.runs_requests_alone() => false,
        ClientRetry::Maybe => !route.has_at_most_once_stage(),
        ClientRetry::Yes => !(was_queued && route.has_at_most_once_stage_before_last()),
    }
}

/// Creates the response for a path without a route.
pub(crate) fn unknown_route(head: &Parts, remedy: Option<&str>) -> HttpResponse {
    let code = ErrorCode::UnknownRoute;
    let path = head.uri.path();
    let remedy = remedy.unwrap_or("check the base URL");
    let text = format!("no route has the path {path}: {remedy}");
    ErrorFormat::of_client(&head.headers).explain(text_response(code, None), code, text)
}

/// Creates the response of a gateway without a topology. The path may have a route, and clients do not retry after 404.
#[cold]
pub(crate) fn no_routes_yet(head: &Parts) -> HttpResponse {
    let code = ErrorCode::NoReplica;
    let text = "the gateway has not received the pipelines from the control plane yet";
    ErrorFormat::of_client(&head.headers).apply(text_response(code, Some(text.into())), code.name())
}

/// Creates the response for a request with an unsupported method. `allowed` lists the supported methods.
#[cold]
pub(crate) fn method_not_allowed(head: &Parts, allowed: &[Method], format: ErrorFormat) -> HttpResponse {
    let names: Vec<_> = allowed.iter().map(Method::as_str).collect();
    let path = head.uri.path();
    let method = &head.method;
    let text = format!("{path} does not accept {method}: use {}", names.join(" or "));
    let mut response = text_response(ErrorCode::MethodNotAllowed, None);
    if cors::requested_method(head).is_some() {
        hint::add(&mut response, hint::OTHER_ORIGIN);
    }
    let headers = response.headers_mut();
    if let Ok(value) = HeaderValue::try_from(names.join(",")) {
        headers.insert(ALLOW, value);
    }
    // As in MOSEC, this header is always present, also over HTTP/2 and for HEAD.
    headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    format.explain(response, ErrorCode::MethodNotAllowed, text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn errors_have_their_status_and_retryable_ones_have_a_retry_time() {
        for code in ErrorCode::all() {
            let response = text_response(code, None);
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
            !text_response(ErrorCode::Validation, Some(Bytes::from_static(b"x")))
                .headers()
                .contains_key(hyper::header::CONTENT_TYPE)
        );
    }

    #[test]
    fn openai_clients_are_recognized_by_their_product_or_their_own_header() {
        for (name, value, is_openai) in [
            ("user-agent", "OpenAI/Python 1.109.1", true),
            ("user-agent", "AsyncAzureOpenAI/Python 2.0.0", true),
            ("user-agent", "OpenAI/JS 6.1.0", true),
            ("user-agent", "OpenAI/v1 PythonBindings/0.28.1", true),
            ("x-stainless-lang", "js", true),
            ("user-agent", "Mozilla/5.0 (+https://openai.com/bot)", false),
            ("user-agent", "python-httpx/0.28.1", false),
            ("user-agent", "", false),
            ("accept", "application/json", false),
        ] {
            let headers =
                HeaderMap::from_iter([(HeaderName::from_static(name), HeaderValue::from_static(value))]);
            let format = ErrorFormat::of_client(&headers);
            assert_eq!(format == ErrorFormat::OpenAi, is_openai, "{name}: {value}");
        }
    }

    #[test]
    fn a_message_is_never_empty() {
        let line = to_json(ErrorFormat::OpenAi, 403, "response", b"");
        assert!(line.contains("failed with status 403"), "{line}");
    }

    proptest! {
        #[test]
        fn any_text_becomes_one_line_of_json(text in prop::collection::vec(any::<u8>(), 1..40)) {
            let line = to_json(ErrorFormat::OpenAi, 422, "validation", &text);
            prop_assert!(!line.contains(['\n', '\r']));
            let parsed: serde_json::Value = serde_json::from_str(&line).unwrap();
            prop_assert_eq!(&parsed["error"]["message"], &*String::from_utf8_lossy(&text));
        }
    }
}
