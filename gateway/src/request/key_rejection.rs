//! Responds to requests that are rejected because of their API key.

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use mosec_types::RequestId;

use super::inbound::Inbound;
use crate::access_log;
use crate::http::errors::{self, ErrorFormat};
use crate::http::reply::{Failure, Reply};
use crate::http::response::{self, HttpResponse};
use crate::http::{cors, hint};
use crate::keys::Rejection;
use crate::routing::route::Route;

/// Responds to a rejected request without storing its body.
///
/// The request is not counted for its revision, because a single client could then cause alerts about the service.
pub(super) async fn respond(
    route: &Route,
    id: RequestId,
    rejection: Rejection,
    request: &mut Inbound,
) -> Reply {
    let code = rejection.name();
    tracing::debug!(
        request_id = id.to_hex(),
        path = route.path,
        code,
        "request rejected because of its API key"
    );
    route.metrics.count_rejection_named(code);
    route.metrics.recent.count_key_rejection(rejection.code());
    access_log::record(|line| line.error = Some(code));
    let format = ErrorFormat::of(route, &request.head.headers);
    request.discard_body().await;
    let mut response = to_response(rejection, format);
    if cors::requested_method(&request.head).is_some() {
        hint::add(&mut response, hint::OTHER_ORIGIN);
    }
    let response = response::complete(response, id, &request.head.method);
    Reply::failed(response, Failure::Key(rejection))
}

pub(crate) fn to_response(rejection: Rejection, format: ErrorFormat) -> HttpResponse {
    let code = rejection.code();
    let text = rejection.code().text();
    let detail = match rejection {
        Rejection::Missing => {
            Some("an API key is required: send the header `Authorization: Bearer KEY`".into())
        }
        Rejection::Expired => Some("the API key has expired".into()),
        Rejection::Unknown => None,
        // The response does not reveal the names of pipelines.
        Rejection::Scope => {
            Some("the API key is limited to other pipelines: use a key for this route".into())
        }
        Rejection::Rate { limit, .. } => limit.map(|limit| format!("{text}: the limit is {limit}")),
        Rejection::Parallel { limit } => limit.map(|limit| format!("{text}: the limit is {limit}")),
        Rejection::Tokens { limit, .. } => {
            Some(format!("the API key has used its tokens: the limit is {limit}"))
        }
    };
    let (name, value) = match rejection {
        Rejection::Missing => (WWW_AUTHENTICATE, HeaderValue::from_static("Bearer")),
        Rejection::Unknown | Rejection::Expired => (
            WWW_AUTHENTICATE,
            HeaderValue::from_static(r#"Bearer error="invalid_token""#),
        ),
        Rejection::Scope => (
            WWW_AUTHENTICATE,
            HeaderValue::from_static(r#"Bearer error="insufficient_scope""#),
        ),
        Rejection::Rate { retry_after, .. } | Rejection::Tokens { retry_after, .. } => {
            let seconds = retry_after.as_secs() + u64::from(retry_after.subsec_nanos() > 0);
            (RETRY_AFTER, seconds.into())
        }
        // The end of the other requests is unknown, so this is the shortest time that the header allows.
        Rejection::Parallel { .. } => (RETRY_AFTER, HeaderValue::from_static("1")),
    };
    let mut response = errors::text_response(code, detail.map(Bytes::from));
    response.headers_mut().insert(name, value);
    if rejection == Rejection::Scope {
        *response.status_mut() = StatusCode::FORBIDDEN;
    }
    match response.status() {
        // OpenAI's name for this error.
        StatusCode::UNAUTHORIZED => format.apply(response, "invalid_api_key"),
        _ => format.apply(response, rejection.name()),
    }
}
