//! Jobs: stored requests that a gateway later sends to itself (ADR 74).
//!
//! [`submit`] stores a request, and [`api`] serves its status and result. [`bulk`] creates jobs from the lines of a file.
//! [`run`] owns the background work: the [`runner`], the [`webhooks`] and that of [`bulk`].

mod api;
mod background;
mod bulk;
mod caller;
mod failure;
mod message;
mod prefer;
mod queue;
mod runner;
mod submit;
mod template;
mod webhooks;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::{Method, Request as HttpRequest};
use mosec_types::ErrorCode;

pub(crate) use self::background::run;
use crate::http::compression::ContentCoding;
use crate::http::errors::{self, ErrorFormat};
use crate::http::request_body::discard_request;
use crate::http::response::{self, HttpResponse};
use crate::job_store::JobStore;
use crate::shared::Shared;

/// Returns whether a request is for [`handle`]. Each request passes this check.
#[inline]
pub(crate) fn is_for_jobs(shared: &Shared, http: &HttpRequest<Incoming>) -> bool {
    owns_path(shared, http.uri().path())
        || (shared.router.has_jobs.load(Ordering::Relaxed)
            && http.method() == Method::POST
            && (prefer::is_async(http.headers()) || submit::webhook(http.headers()).is_some()))
}

#[inline]
fn owns_path(shared: &Shared, path: &str) -> bool {
    (path.starts_with(api::PREFIX) || path == api::LIST || bulk::owns(path)) && is_unclaimed(shared, path)
}

/// Returns whether jobs may use one of their paths, because no route keeps it.
#[cold]
fn is_unclaimed(shared: &Shared, path: &str) -> bool {
    let table = shared.router.routes.load();
    let route = table.find(path).and_then(|routes| routes.main_route());
    if shared.router.has_jobs.load(Ordering::Relaxed) {
        // An engine without jobs may have files and batches of its own.
        return route.is_none_or(|route| {
            route.path != path && (route.jobs.is_some() || path.starts_with(api::PREFIX))
        });
    }
    // Results outlive their routes.
    route.is_none()
        && table.candidates(path).is_none()
        && shared.job_store.as_ref().is_some_and(JobStore::exists)
}

/// Handles a submission, or a request for a path of jobs. The box keeps its state out of the futures of other requests.
pub(crate) fn handle(
    shared: Arc<Shared>,
    client: IpAddr,
    http: HttpRequest<Incoming>,
) -> BoxFuture<'static, HttpResponse> {
    if !owns_path(&shared, http.uri().path()) {
        return Box::pin(submit::handle(shared, client, http));
    }
    Box::pin(async move {
        let (is_head, accepted) = (
            http.method() == Method::HEAD,
            ContentCoding::preferred(http.headers()),
        );
        let id = shared.new_request_id();
        let mut response = serve_path(&shared, client, http).await;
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

async fn serve_path(shared: &Arc<Shared>, client: IpAddr, mut http: HttpRequest<Incoming>) -> HttpResponse {
    let (format, reservation) = (ErrorFormat::of_client(http.headers()), shared.admission.reserve());
    let refusal = match &shared.job_store {
        None => failure::no_store(format),
        // Without the keys, the gateway would deny that a job exists.
        Some(_) if !shared.router.has_topology.load(Ordering::Relaxed) => errors::no_routes_yet(&http),
        // Clients can follow their jobs until the end of a drain.
        Some(_) if reservation.is_none() && http.method() == Method::POST => {
            failure::of_code(ErrorCode::Draining, format)
        }
        Some(store) => match store.get().await {
            Ok(store) if bulk::owns(http.uri().path()) => {
                return bulk::handle(shared, store, client, http).await;
            }
            Ok(store) => return api::handle(shared, store, &http).await,
            Err(error) => failure::of_store(shared, &error, format),
        },
    };
    discard_request(&mut http).await;
    refusal
}
