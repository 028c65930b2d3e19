//! Selects the route of a request by its model (ADR 48). Requests to a route without `models` never get here.
//!
//! [`select`] reads the body and finds the [`name`] in it, or responds with the [`list`] of models or a [`refusal`]. The
//! request then takes the usual steps, and a [`meter`] counts the [`usage`] in its response. A key with a limit in
//! tokens gets a [`charge`] for them.

mod browser;
mod charge;
mod estimate;
pub(super) mod form;
mod include_usage;
mod list;
mod meter;
mod name;
mod outline;
mod refusal;
mod unnamed;
mod usage;

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use hyper::header::{ACCEPT_ENCODING, CONTENT_TYPE};
use hyper::http::request::Parts;
use mosec_types::ErrorCode;

pub(super) use self::charge::reserve_tokens;
pub(super) use self::meter::TokenMeter;
use self::refusal::ModelRefusal;
use super::inbound::Inbound;
use super::receive::read_early;
use super::{body_work, host};
use crate::http::errors::ErrorFormat;
use crate::http::reply::Reply;
use crate::http::response::{self, HttpResponse};
use crate::http::{cors, hint};
use crate::keys::{KnownKey, Rejection};
use crate::routing::models::Candidates;
use crate::routing::route::Route;
use crate::shared::Shared;
use crate::{access_log, pages};

/// Selects the route of a request for which the path is not enough.
///
/// # Errors
///
/// Returns the reply if the request is for no pipeline: an error, the list of models, a redirect, or another page.
#[expect(clippy::result_large_err, reason = "the caller returns the reply as it is")]
pub(super) async fn select(shared: &Shared, request: &mut Inbound) -> Result<Arc<Route>, Reply> {
    let (is_health_path, candidates) = {
        let table = shared.router.routes.load();
        if table.has_hosts() && !pages::is_health_check(&request.head) {
            host::mark(shared, &table, request);
            if let Some(route) = shared.router.select_with_host(&table, &request.head) {
                return Ok(route);
            }
        }
        let head = &request.head;
        let (table, path) = (table.for_request(head), head.uri.path());
        (
            table.health_paths.iter().any(|it| it == path),
            table.candidates(path),
        )
    };
    if is_health_path {
        request.discard_body().await;
        let page = pages::health::readiness_page(shared);
        return Err(response::complete(page, shared.new_request_id(), &request.head.method).into());
    }
    let head = &request.head;
    let candidates = candidates.filter(|_| !pages::is_health_check(head));
    let has_app = |key: Option<&KnownKey>| {
        candidates
            .as_ref()
            .is_some_and(|it| unnamed::may_pass_list(it, head, key))
    };
    let listed = list::respond(shared, head, has_app);
    let mut refusing_route: Option<(Arc<Route>, _)> = None;
    let result = match (listed, candidates) {
        (Some(result), _) => result,
        (None, Some(candidates)) => {
            match select_among(shared, candidates, request, &mut refusing_route).await {
                // The body or the query may have named another route than the one that let the request pass the list.
                Ok(ControlFlow::Continue(route)) => {
                    match list::respond(shared, &request.head, |_| unnamed::manages_models(&route)) {
                        Some(result) => result,
                        None => return Ok(route),
                    }
                }
                Ok(ControlFlow::Break(response)) => return Err(response.into()),
                Err(refusal) => Err(refusal),
            }
        }
        (None, None) => {
            // The last host may have been removed since the first lookup.
            let route = shared.router.select_route(head.uri.path(), &head.headers);
            if let Some(route) = route.filter(|_| !pages::is_health_check(head)) {
                return Ok(route);
            }
            let Some(response) = pages::tensors::respond(shared, head) else {
                return Err(pages::serve(shared, head).await.into());
            };
            request.discard_body().await;
            Ok(response)
        }
    };
    let head = &request.head;
    // With `--cors-origins`, a preflight would not have come this far.
    let remedy = if let Some(sender) = cors::requested_method(head).and(cors::other_origin(head)) {
        shared.failure_log.write_denied_origin(sender);
        Some(hint::OTHER_ORIGIN.into())
    } else if let Err(ModelRefusal::TooLarge(limit)) = result {
        let remedy = hint::of_size(limit);
        shared
            .failure_log
            .write_hint(ErrorCode::BodyTooLarge.text(), head.uri.path(), &remedy);
        Some(remedy)
    } else {
        hint::has_double_version(head.uri.path()).then(|| hint::DOUBLE_VERSION.into())
    };
    let id = shared.new_request_id();
    let failure = result.as_ref().err().and_then(ModelRefusal::failure);
    let mut response = result.unwrap_or_else(|refusal| {
        tracing::debug!(
            request_id = id.to_hex(),
            ?refusal,
            "request rejected before it had a model"
        );
        match refusing_route {
            Some((route, reason)) => route.metrics.count_rejection_named(reason),
            None => shared.metrics.count_unrouted(refusal.name()),
        }
        access_log::record(|line| line.error = Some(refusal.name()));
        refusal.into_response(ErrorFormat::json_for(&head.headers), &shared.config)
    });
    if let Some(remedy) = remedy {
        hint::add(&mut response, &remedy);
    }
    let response = response::complete(response, id, &head.method);
    Err(Reply { response, failure })
}

/// Sets `refusing_route` to the route that refuses the request, with the reason for its metrics.
async fn select_among(
    shared: &Shared,
    candidates: Candidates,
    request: &mut Inbound,
    refusing_route: &mut Option<(Arc<Route>, &'static str)>,
) -> Result<ControlFlow<HttpResponse, Arc<Route>>, ModelRefusal> {
    let key = match &request.sender.job {
        Some(job) => shared.keys.find_stored(&job.owner, None),
        None => shared.keys.identify(&request.head.headers),
    };
    if let Err(rejection) = key
        && candidates.all_require_a_key()
    {
        request.discard_body().await;
        return Err(ModelRefusal::Key(rejection));
    }
    let max_bytes = candidates.max_request_bytes();
    let body = read_early(shared, request, usize::try_from(max_bytes).unwrap_or(usize::MAX)).await;
    let body = body.map_err(|code| match code {
        ErrorCode::BodyTooLarge => ModelRefusal::TooLarge(max_bytes),
        code => ModelRefusal::Gateway(code),
    })?;
    let head = &mut request.head;
    let mut name = find_name(head, body.clone()).await;
    // A stage could find a name in a body that the gateway cannot read.
    let is_unnamed = matches!(name, Err(ModelRefusal::Name(name::NameError::Missing)));
    if is_unnamed {
        name = unnamed::find_model(&candidates, head, key.as_deref().ok());
    }
    // The topology may have changed during the upload, so the route is looked up again.
    let route = shared.router.select_model(head, name.as_deref().ok());
    let key = match (&request.sender.job, &route) {
        (Some(job), Some(route)) => shared.keys.find_stored(&job.owner, Some(&route.pipeline.name)),
        _ => key,
    };
    let known_key = key.as_deref().ok();
    *refusing_route = route
        .as_ref()
        .and_then(|route| Some((route.clone(), scope_rejection(route, known_key)?.name())));
    let Some(route) = route.filter(|_| refusing_route.is_none()) else {
        if is_unnamed
            && name.is_err()
            && let Some(response) = browser::accept_preflight(&candidates, head)
        {
            return Ok(ControlFlow::Break(response));
        }
        return Err(list::not_found(shared, name?, head, known_key));
    };
    access_log::record(|line| line.route = Some(route.names()));
    match key {
        Err(rejection) if route.requires_key => {
            *refusing_route = Some((route, rejection.name()));
            return Err(ModelRefusal::Key(rejection));
        }
        // A client sends its key to all models. The code of an open one could use it for the others.
        _ if !route.requires_key => shared.keys.remove_from(&mut head.headers),
        _ => {}
    }
    if body.len() as u64 > route.pipeline.max_request_bytes {
        *refusing_route = Some((route.clone(), ErrorCode::BodyTooLarge.name()));
        return Err(ModelRefusal::TooLarge(route.pipeline.max_request_bytes));
    }
    if !is_unnamed
        && shared.config.http.cors_origins.is_empty()
        && let Ok(name) = &name
        && let Some(response) = browser::redirect(&candidates, head, name)
    {
        return Ok(ControlFlow::Break(response));
    }
    // The meter cannot read a compressed response.
    head.headers.remove(ACCEPT_ENCODING);
    request.sender.key = key.ok();
    Ok(ControlFlow::Continue(route))
}

/// Returns a rejection if the route needs a key, and this one is limited to other pipelines.
fn scope_rejection(route: &Route, key: Option<&KnownKey>) -> Option<Rejection> {
    key.filter(|_| route.requires_key)?
        .check_scope(&route.pipeline.name)
        .err()
}

/// Returns the model of a request to `uri` whose body names none.
pub(crate) fn model_in_query(uri: &hyper::Uri) -> Option<String> {
    name::find("", &[], uri.query()?).ok()
}

async fn find_name(head: &Parts, body: Bytes) -> Result<String, ModelRefusal> {
    let uri = head.uri.clone();
    let mime = head.headers.get(CONTENT_TYPE).cloned();
    let find = move |body: &[u8]| {
        let mime = mime.as_ref().and_then(|value| value.to_str().ok());
        name::find(mime.unwrap_or_default(), body, uri.query().unwrap_or_default())
            .map_err(ModelRefusal::Name)
    };
    body_work::run(body, find).await.map_err(ModelRefusal::Gateway)?
}
