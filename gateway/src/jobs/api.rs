//! Serves the status and the result of a job, and cancels or deletes it.

use hyper::header::{CACHE_CONTROL, HeaderValue, RETRY_AFTER};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use mosec_dispatch::Payload;
use mosec_jobs::{Error, Job, JobOutcome, Removed, Status, Store};
use serde::Serialize;

use super::caller::JobClient;
use super::{failure, message, payload};
use crate::http::errors::{self, ErrorFormat};
use crate::http::file_body;
use crate::http::response::{self, HttpResponse};
use crate::limits::body_memory::MemoryPermit;
use crate::shared::Shared;

pub(super) const PREFIX: &str = "/mosec/jobs/";
/// Users look for a list here. There is none, so the response names the other paths.
pub(super) const LIST: &str = "/mosec/jobs";
/// Distinguishes the stored error of a job from an error in reading it.
const STATUS_HEADER: &str = "mosec-job-status";
/// Memory for the download of a large result: the chunk that is sent, and the next one.
const DOWNLOAD_BYTES: usize = 2 << 20;

pub(super) async fn handle(shared: &Shared, store: &Store, head: &Parts) -> HttpResponse {
    let format = ErrorFormat::of_client(&head.headers);
    let owner = JobClient::of(shared, &head.headers).owner();
    let rest = head.uri.path().strip_prefix(PREFIX).unwrap_or_default();
    let (id, page) = rest.split_once('/').unwrap_or((rest, ""));
    let found = match (page, &head.method) {
        _ if id.is_empty() => return unknown_path(format),
        ("", &Method::GET | &Method::HEAD) => status(store, id, &owner).await,
        ("", &Method::DELETE) => remove(store, id, &owner).await,
        ("", _) => {
            return errors::method_not_allowed(head, &[Method::GET, Method::HEAD, Method::DELETE], format);
        }
        ("result", &Method::GET | &Method::HEAD) => result(shared, store, id, &owner, format).await,
        ("result", _) => return errors::method_not_allowed(head, &[Method::GET, Method::HEAD], format),
        _ => return unknown_path(format),
    };
    let mut response = match found {
        Ok(Some(response)) => response,
        Ok(None) => {
            let text = "no such job: check its ID, and send the API key that submitted it. Finished jobs are deleted after `keep`.";
            failure::respond(StatusCode::NOT_FOUND, "job_not_found", text, format)
        }
        Err(error) => failure::of_store(shared, &error, format),
    };
    response
        .headers_mut()
        .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn unknown_path(format: ErrorFormat) -> HttpResponse {
    let text = "jobs have no such path: use GET or DELETE /mosec/jobs/ID, or GET /mosec/jobs/ID/result. `mosectl jobs list` lists them.";
    failure::respond(StatusCode::NOT_FOUND, "unknown_route", text, format)
}

/// `None` if the caller has no such job.
type FoundJob = Result<Option<HttpResponse>, Error>;

async fn status(store: &Store, id: &str, owner: &str) -> FoundJob {
    Ok(store
        .job(id, owner)
        .await?
        .map(|job| describe(StatusCode::OK, &job)))
}

async fn remove(store: &Store, id: &str, owner: &str) -> FoundJob {
    match store.remove(id, owner).await? {
        Some(Removed::Cancelled) => status(store, id, owner).await,
        Some(Removed::Deleted) => Ok(Some(response::empty(StatusCode::NO_CONTENT))),
        None => Ok(None),
    }
}

async fn result(shared: &Shared, store: &Store, id: &str, owner: &str, format: ErrorFormat) -> FoundJob {
    let Some((mut status, bytes)) = store.status_and_size(id, owner).await? else {
        return Ok(None);
    };
    let mut outcome = None;
    if status.is_final() {
        // Many or slow readers could otherwise keep any number of copies in memory. One result always fits.
        let needed = usize::try_from(bytes.min(shared.config.max_body_bytes / 2)).unwrap_or(usize::MAX);
        let mut permit = MemoryPermit::default();
        if let Err(code) = shared.result_memory.grow(&mut permit, needed).await {
            return Ok(Some(failure::of_code(code, format)));
        }
        outcome = store.outcome(id, owner, bytes).await?;
        match &mut outcome {
            Some(JobOutcome::Response(stored)) => {
                stored.message.body = permit.attach_to(std::mem::take(&mut stored.message.body));
            }
            Some(_) => {}
            // An operator has retried it since its status was read.
            None if store.status_and_size(id, owner).await?.is_some() => status = Status::Queued,
            None => return Ok(None),
        }
    }
    let body = match &outcome {
        Some(JobOutcome::Response(stored)) => Some(payload::open(store, &stored.message).1),
        _ => None,
    };
    let mut response = replay(status, outcome, format);
    if let Some(file @ Payload::File(_)) = body {
        let mut permit = MemoryPermit::default();
        if let Err(code) = shared.result_memory.grow(&mut permit, DOWNLOAD_BYTES).await {
            return Ok(Some(failure::of_code(code, format)));
        }
        file_body::set(&mut response, file, permit);
    }
    response
        .headers_mut()
        .insert(STATUS_HEADER, HeaderValue::from_static(status.as_str()));
    Ok(Some(response))
}

fn replay(status: Status, outcome: Option<JobOutcome>, format: ErrorFormat) -> HttpResponse {
    let (status, code, text) = match outcome {
        Some(JobOutcome::Response(stored)) => return message::decode_response(stored),
        Some(JobOutcome::Cancelled) => (StatusCode::GONE, "job_cancelled", "the job was cancelled"),
        Some(JobOutcome::Expired) => (
            StatusCode::REQUEST_TIMEOUT,
            "job_expired",
            "the job expired before it was finished: add replicas, and submit it again",
        ),
        Some(JobOutcome::Interrupted) => (
            StatusCode::INTERNAL_SERVER_ERROR,
            "job_interrupted",
            "the job was interrupted, and has no attempt left: submit it again if it may run twice",
        ),
        None => {
            let text = format!("the job is still {}: ask again later", status.as_str());
            let mut response = failure::respond(StatusCode::CONFLICT, "job_not_finished", text, format);
            response.headers_mut().insert(RETRY_AFTER, 1.into());
            return response;
        }
    };
    failure::respond(status, code, text, format)
}

/// A job as clients see it. Times are Unix seconds.
#[derive(Serialize)]
struct Description<'a> {
    id: &'a str,
    status: &'a str,
    position: Option<u64>,
    progress: Option<f64>,
    attempt: u32,
    result_status: Option<u16>,
    created_at: f64,
    started_at: Option<f64>,
    finished_at: Option<f64>,
    expires_at: f64,
}

pub(super) fn describe(status: StatusCode, job: &Job) -> HttpResponse {
    let seconds = |millis: i64| millis as f64 / 1000.0;
    let description = Description {
        id: &job.id,
        status: job.status.as_str(),
        position: job.position,
        progress: (job.status == Status::Succeeded).then_some(1.0).or(job.progress),
        attempt: job.attempt,
        result_status: job.code,
        created_at: seconds(job.created),
        started_at: job.started.map(seconds),
        finished_at: job.finished.map(seconds),
        expires_at: seconds(job.expires),
    };
    // Strings and numbers can always be serialized.
    let response = response::text(status, serde_json::to_vec(&description).unwrap_or_default());
    response::with_content_type(response, HeaderValue::from_static("application/json"))
}
