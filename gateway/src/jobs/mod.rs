//! Jobs: stored requests that a gateway runs later (ADR 74).
//!
//! [`submit`] stores a request, and [`api`] serves its status and result. [`bulk`] creates jobs from the lines of a file.
//! [`run`] owns the background work: the [`runner`], the [`webhooks`] and that of [`bulk`]. [`operator`] serves `mosectl jobs`.

mod api;
mod background;
mod bulk;
mod caller;
mod failure;
mod large;
mod message;
mod operator;
mod payload;
mod prefer;
mod queue;
mod runner;
mod submit;
mod template;
mod webhooks;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use hyper::Method;
use mosec_types::ErrorCode;

pub(crate) use self::background::run;
pub(crate) use self::operator::serve_operators;
use crate::http::compression::ContentCoding;
use crate::http::errors::{self, ErrorFormat};
use crate::http::response::{self, HttpResponse};
use crate::job_store::JobStore;
use crate::request::host;
use crate::request::inbound::Inbound;
use crate::shared::Shared;

/// Returns whether a request is for [`handle`]. Each request passes this check.
#[inline]
pub(crate) fn is_for_jobs(shared: &Shared, request: &Inbound) -> bool {
    let head = &request.head;
    owns_path(shared, request)
        || (shared.router.has_jobs.load(Ordering::Relaxed)
            && head.method == Method::POST
            && (prefer::is_async(&head.headers) || webhooks::named_in(&head.headers).is_some()))
}

#[inline]
fn owns_path(shared: &Shared, request: &Inbound) -> bool {
    let path = request.head.uri.path();
    (path.starts_with(api::PREFIX) || path == api::LIST || bulk::owns(path)) && is_unclaimed(shared, request)
}

/// Returns whether jobs may use one of their paths, because no route keeps it.
#[cold]
fn is_unclaimed(shared: &Shared, request: &Inbound) -> bool {
    let table = shared.router.routes.load();
    let (table, path) = (host::table_of(shared, &table, request), request.head.uri.path());
    let route = table.find(path).and_then(|routes| routes.main_route());
    if shared.router.has_jobs.load(Ordering::Relaxed) {
        // An engine without jobs may have files and batches of its own.
        return route.is_none_or(|route| {
            route.path != path && (route.jobs.is_some() || route.path == "/" || path.starts_with(api::PREFIX))
        });
    }
    // Results outlive their routes.
    route.is_none()
        && table.candidates(path).is_none()
        && shared.job_store.as_ref().is_some_and(JobStore::exists)
}

/// Handles a submission, or a request for a path of jobs. The box keeps its state out of the futures of other requests.
pub(crate) fn handle<'a>(shared: &'a Arc<Shared>, request: &'a mut Inbound) -> BoxFuture<'a, HttpResponse> {
    if !owns_path(shared, request) {
        return Box::pin(submit::handle(shared, request));
    }
    Box::pin(async move {
        let is_head = request.head.method == Method::HEAD;
        let accepted = ContentCoding::preferred(&request.head.headers);
        let id = shared.new_request_id();
        let mut response = serve_path(shared, request).await;
        // A result keeps the ID of its attempt, which the logs of workers have.
        if !response.headers().contains_key(response::X_REQUEST_ID) {
            response::add_request_id(&mut response, id);
        }
        match &shared.compressor {
            _ if is_head => response::without_body(response),
            Some(compressor) => compressor.compress_response(response, accepted).await,
            None => response,
        }
    })
}

async fn serve_path(shared: &Arc<Shared>, request: &mut Inbound) -> HttpResponse {
    let format = ErrorFormat::of_client(&request.head.headers);
    let place = shared.admission.reserve(&mut request.permits);
    let refusal = match &shared.job_store {
        None => failure::no_store(format),
        // Without the keys, the gateway would deny that a job exists.
        Some(_) if !shared.router.has_topology.load(Ordering::Relaxed) => {
            errors::no_routes_yet(&request.head)
        }
        // Clients can follow their jobs until the end of a drain.
        Some(_) if place.is_err() && request.head.method == Method::POST => {
            failure::of_code(ErrorCode::Draining, format)
        }
        Some(store) => match store.get().await {
            Ok(store) if bulk::owns(request.head.uri.path()) => {
                return bulk::handle(shared, store, request).await;
            }
            Ok(store) => return api::handle(shared, store, &request.head).await,
            Err(error) => failure::of_store(shared, &error, format),
        },
    };
    request.discard_body().await;
    refusal
}
