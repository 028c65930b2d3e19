//! Selects the route of a request by its model (ADR 48). Requests to a route without `models` never get here.
//!
//! [`select`] reads the body and finds the [`name`] in it, or responds with the [`list`] of models or a [`refusal`]. The
//! request then takes the usual steps, and a [`meter`] counts the [`usage`] in its response.

mod browser;
pub(super) mod form;
mod include_usage;
mod list;
mod meter;
mod name;
mod outline;
mod refusal;
mod unnamed;
mod usage;

use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{ACCEPT_ENCODING, CONTENT_TYPE};
use hyper::{Method, Request as HttpRequest};
use mosec_types::ErrorCode;

pub(super) use self::meter::TokenMeter;
use self::refusal::Refusal;
use super::receive::read_early;
use super::{body_work, submission};
use crate::http::errors::ErrorFormat;
use crate::http::request_body::{ReadBody, discard_request};
use crate::http::response::{self, HttpResponse};
use crate::http::{cors, hint};
use crate::keys::KnownKey;
use crate::routing::models::Candidates;
use crate::routing::route::Route;
use crate::shared::Shared;
use crate::{access_log, pages};

/// The route of a request, and the meter for its response.
type Selection = (Arc<Route>, Option<Box<TokenMeter>>);

/// Selects the route of a request whose path has no route of its own. Adds a [`ReadBody`] to its extensions.
///
/// # Errors
///
/// Returns the response if the request is for no pipeline: an error, the list of models, a redirect, or another page.
pub(super) async fn select(
    shared: &Shared,
    client: IpAddr,
    http: &mut HttpRequest<Incoming>,
) -> Result<Selection, HttpResponse> {
    let candidates = shared.router.routes.load().candidates(http.uri().path());
    let candidates = candidates.filter(|_| !pages::is_health_check(http));
    let result = match (list::respond(shared, http), candidates) {
        (Some(result), _) => result,
        (None, Some(candidates)) => match select_among(shared, candidates, client, http).await {
            Ok(ControlFlow::Continue(selection)) => return Ok(selection),
            Ok(ControlFlow::Break(response)) => return Err(response),
            Err(refusal) => Err(refusal),
        },
        (None, None) => return Err(pages::serve(shared, http).await),
    };
    // With `--cors-origins`, a preflight would not have come this far.
    let remedy = if let Some(origin) = cors::requested_method(http).and(cors::other_origin(http)) {
        shared.failure_log.write_denied_origin(origin);
        Some(hint::OTHER_ORIGIN.into())
    } else if let Err(Refusal::TooLarge(limit)) = result {
        let remedy = hint::of_size(limit);
        shared
            .failure_log
            .write_hint(ErrorCode::BodyTooLarge.text(), http.uri().path(), &remedy);
        Some(remedy)
    } else {
        hint::has_double_version(http.uri().path()).then(|| hint::DOUBLE_VERSION.into())
    };
    let id = shared.new_request_id();
    let mut response = result.unwrap_or_else(|refusal| {
        tracing::debug!(
            request_id = id.to_hex(),
            ?refusal,
            "request rejected before it had a model"
        );
        access_log::record(|line| line.error = Some(refusal.name()));
        refusal.into_response(ErrorFormat::json_for(http.headers()), &shared.config)
    });
    if let Some(remedy) = remedy {
        hint::add(&mut response, &remedy);
    }
    response::add_request_id(&mut response, id);
    Err(match *http.method() {
        Method::HEAD => response::without_body(response),
        _ => response,
    })
}

async fn select_among(
    shared: &Shared,
    candidates: Candidates,
    client: IpAddr,
    http: &mut HttpRequest<Incoming>,
) -> Result<ControlFlow<HttpResponse, Selection>, Refusal> {
    let key = match http.extensions().get() {
        Some(&stored) => shared.keys.find_stored(stored),
        None => shared.keys.identify(http.headers()),
    };
    let admitted = match key {
        Err(rejection) if candidates.all_require_a_key() => Err(Refusal::Key(rejection)),
        _ => http
            .extensions_mut()
            .remove()
            .or_else(|| shared.admission.reserve())
            .ok_or(Refusal::Gateway(ErrorCode::Draining)),
    };
    if admitted.is_err() {
        discard_request(http).await;
    }
    http.extensions_mut().insert(admitted?);
    let max_bytes = candidates.max_request_bytes();
    let body = read_early(
        shared,
        client,
        http,
        usize::try_from(max_bytes).unwrap_or(usize::MAX),
    )
    .await;
    let body = body.map_err(|code| match code {
        ErrorCode::BodyTooLarge => Refusal::TooLarge(max_bytes),
        code => Refusal::Gateway(code),
    })?;
    let mut name = find_name(http, body.clone()).await;
    // A stage could find a name in a body that the gateway cannot read.
    let is_unnamed = matches!(name, Err(Refusal::Name(name::NameError::Missing)));
    if is_unnamed {
        name = unnamed::find_model(&candidates, http.uri().path());
    }
    // The topology may have changed during the upload, so the route is looked up again.
    let route = shared
        .router
        .select_model(http.uri().path(), name.as_deref().ok(), http.headers());
    let known_key = key.as_deref().ok();
    let Some(route) = route.filter(|route| !rejects_scope(route, known_key)) else {
        if is_unnamed
            && name.is_err()
            && let Some(response) = browser::accept_preflight(&candidates, http)
        {
            return Ok(ControlFlow::Break(response));
        }
        return Err(list::not_found(shared, name?, known_key));
    };
    access_log::record(|line| line.route = Some(route.names()));
    match key {
        Err(rejection) if route.requires_key => {
            route.metrics.count_rejection_named(rejection.name());
            return Err(Refusal::Key(rejection));
        }
        // A client sends its key to all models. The code of an open one could use it for the others.
        _ if !route.requires_key => shared.keys.remove_from(http.headers_mut()),
        _ => {}
    }
    if body.len() as u64 > route.pipeline.max_request_bytes {
        route.metrics.count_rejection(ErrorCode::BodyTooLarge);
        return Err(Refusal::TooLarge(route.pipeline.max_request_bytes));
    }
    if !is_unnamed
        && shared.config.http.cors_origins.is_empty()
        && let Ok(name) = &name
        && let Some(response) = browser::redirect(&candidates, http, name)
    {
        return Ok(ControlFlow::Break(response));
    }
    http.extensions_mut().insert(ReadBody(body));
    // The meter cannot read a compressed response.
    http.headers_mut().remove(ACCEPT_ENCODING);
    // Other methods return stored responses, whose tokens were counted before. A job's are counted when it runs.
    let model = route
        .model
        .as_ref()
        .filter(|_| http.method() == Method::POST && !submission::is_wanted(&route, http));
    let asks_for_usage = model.is_some()
        && route.engine().is_some_and(|engine| engine.include_usage)
        && http.uri().path().trim_end_matches('/').ends_with("/completions");
    let remover = match asks_for_usage {
        true => body_work::edit(shared, http, include_usage::ask)
            .await
            .map_err(Refusal::Gateway)?,
        false => None,
    };
    let counters = model.map(|model| shared.metrics.tokens.of(known_key, model));
    let expects_usage = meter::expects_usage(http.uri().path());
    let meter = counters.map(|counters| {
        Box::new(TokenMeter {
            revision: route.metrics.clone(),
            counters,
            expects_usage,
            remover,
        })
    });
    Ok(ControlFlow::Continue((route, meter)))
}

/// Returns whether the route needs a key, and this one is limited to other pipelines. If so, counts the rejection.
fn rejects_scope(route: &Route, key: Option<&KnownKey>) -> bool {
    let checked = key
        .filter(|_| route.requires_key)
        .map(|key| key.check_scope(&route.pipeline.name));
    let Some(Err(rejection)) = checked else {
        return false;
    };
    route.metrics.count_rejection_named(rejection.name());
    true
}

/// Returns the model of a request to `uri` whose body names none.
pub(crate) fn model_in_query(uri: &hyper::Uri) -> Option<String> {
    name::find("", &[], uri.query()?).ok()
}

async fn find_name(http: &HttpRequest<Incoming>, body: Bytes) -> Result<String, Refusal> {
    let (uri, mime) = (http.uri().clone(), http.headers().get(CONTENT_TYPE).cloned());
    let find = move |body: &[u8]| {
        let mime = mime.as_ref().and_then(|value| value.to_str().ok());
        name::find(mime.unwrap_or_default(), body, uri.query().unwrap_or_default()).map_err(Refusal::Name)
    };
    body_work::run(body, find).await.map_err(Refusal::Gateway)?
}
