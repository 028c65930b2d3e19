//! Responses of the API, and the HTTP status of each failure.

use std::convert::Infallible;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use mosec_cli::failure::{Exit, Failure};
use serde::Serialize;
use serde_json::json;
use tonic::Code;

type Body = UnsyncBoxBody<Bytes, Infallible>;
pub(crate) type Response = hyper::Response<Body>;
pub(crate) type Reply<T = Response> = Result<T, ApiError>;

const JSON: &str = "application/json";

/// An error with the text that `mosectl` would print.
#[derive(Debug)]
pub(crate) struct ApiError {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl ApiError {
    pub(crate) fn into_response(self) -> Response {
        let mut response = content(JSON, json!({"error": self.message}).to_string());
        *response.status_mut() = self.status;
        response
    }
}

impl<E: Into<Failure>> From<E> for ApiError {
    fn from(error: E) -> Self {
        let failure: Failure = error.into();
        let status = match (failure.exit, failure.rejection()) {
            (Exit::Unreachable, _) => StatusCode::SERVICE_UNAVAILABLE,
            (Exit::Usage, _) | (_, Some(Code::InvalidArgument)) => StatusCode::BAD_REQUEST,
            // 401 would make the page ask for another token.
            (_, Some(Code::Unauthenticated | Code::PermissionDenied)) => StatusCode::FORBIDDEN,
            (_, Some(Code::NotFound)) => StatusCode::NOT_FOUND,
            (_, Some(Code::FailedPrecondition | Code::Aborted | Code::AlreadyExists)) => StatusCode::CONFLICT,
            (_, Some(Code::ResourceExhausted)) => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self {
            status,
            message: failure.to_string(),
        }
    }
}

pub(crate) fn json(value: &impl Serialize) -> Reply {
    Ok(content(JSON, serde_json::to_vec(value)?))
}

pub(crate) fn content(content_type: &'static str, bytes: impl Into<Bytes>) -> Response {
    with_body(content_type, Full::new(bytes.into()).boxed_unsync())
}

pub(super) fn with_body(content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
