//! Creates the responses for errors of jobs and of their store.

use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use mosec_jobs::Error;
use mosec_types::ErrorCode;

use crate::access_log;
use crate::http::errors::{self, ErrorFormat};
use crate::http::response::{self, HttpResponse};
use crate::shared::Shared;

/// `code`: the name of the error in JSON and in the access log.
pub(super) fn respond(
    status: StatusCode,
    code: &'static str,
    text: impl Into<String>,
    format: ErrorFormat,
) -> HttpResponse {
    access_log::record(|line| line.error = Some(code));
    format.apply(response::as_plain_text(response::text(status, text.into())), code)
}

pub(super) fn of_code(code: ErrorCode, format: ErrorFormat) -> HttpResponse {
    access_log::record(|line| line.error = Some(code.name()));
    format.apply(errors::text_response(code, None), code.name())
}

pub(super) fn no_store(format: ErrorFormat) -> HttpResponse {
    let text = "this gateway has no job store: start it with --job-store, or set `jobs.storeSecret` of the Helm chart";
    respond(
        StatusCode::SERVICE_UNAVAILABLE,
        "job_store_unavailable",
        text,
        format,
    )
}

pub(super) fn status_and_code(error: &Error) -> (StatusCode, &'static str) {
    match error {
        Error::KeyReused => (StatusCode::UNPROCESSABLE_ENTITY, "idempotency_key_reused"),
        Error::Quota { .. } => (StatusCode::TOO_MANY_REQUESTS, "job_store_full"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "job_store_unavailable"),
    }
}

pub(super) fn of_store(shared: &Shared, error: &Error, format: ErrorFormat) -> HttpResponse {
    let (status, code) = status_and_code(error);
    let mut response = respond(status, code, error.to_string(), format);
    if status.is_server_error() {
        log(shared, error);
        response.headers_mut().insert(RETRY_AFTER, 1.into());
    }
    response
}

pub(super) fn log(shared: &Shared, error: &Error) {
    if let Some(store) = &shared.job_store {
        store.log(error);
    }
}
