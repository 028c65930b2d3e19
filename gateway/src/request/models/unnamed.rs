//! Finds the model of requests that name none: those about a stored response or a session, and the other paths of an app.

use hyper::http::request::Parts;
use mosec_dispatch::{pin, retry};
use mosec_types::spec::MODELS_PATH;
use percent_encoding::percent_decode_str;

use super::name::NameError;
use super::refusal::ModelRefusal;
use crate::keys::KnownKey;
use crate::request::{response_id, session_id};
use crate::routing::models::Candidates;
use crate::routing::route::Route;

/// Returns whether a route gets paths below `/v1/models`. They may download or delete models, so an app has to ask for all paths.
pub(super) fn manages_models(route: &Route) -> bool {
    route.path == "/"
}

/// Returns whether a request below `/v1/models` is for an app that gets such paths.
pub(super) fn may_pass_list(candidates: &Candidates, head: &Parts, key: Option<&KnownKey>) -> bool {
    let name = super::model_in_query(&head.uri).or_else(|| find_model(candidates, head, key).ok());
    let routes = name.and_then(|name| candidates.find(Some(name.as_str())));
    routes.is_some_and(|routes| routes.routes().any(|route| manages_models(route)))
}

pub(super) fn find_model(
    candidates: &Candidates,
    head: &Parts,
    key: Option<&KnownKey>,
) -> Result<String, ModelRefusal> {
    let path = head.uri.path();
    let mut routes = candidates.routes();
    let name_of = |route: &Route| route.model.as_deref().map(str::to_owned);
    if let Some((_, owner)) = response_id::split_path(path) {
        let own = routes
            .iter()
            .find(|route| route.first_stage == owner.stage && route.has_sticky_responses());
        return own
            .and_then(|route| name_of(route))
            .ok_or(ModelRefusal::ResponseLost);
    }
    // Without a valid key, the request may be meant for any of the routes, so an open one must not get it by default.
    routes.retain(|route| key.is_none() || route.is_open_to(key));
    let in_path = path
        .split_once(MODELS_PATH)
        .and_then(|(_, rest)| rest.strip_prefix('/'));
    let in_path = in_path.map(|name| percent_decode_str(name).decode_utf8_lossy());
    let named = routes
        .iter()
        .find(|route| route.model.as_deref() == in_path.as_deref());
    let has_session =
        |route: &Route| session_id::in_head(route, head).is_some_and(|it| it.stage == route.first_stage);
    let scope = |route: &Route| pin::scope(&route.pipeline, route.last_stage);
    let only = || {
        routes
            .first()
            .filter(|first| routes.iter().all(|other| scope(other) == scope(first)))
    };
    let found = named
        .or_else(|| routes.iter().find(|route| has_session(route)))
        .or_else(only);
    let needs_model =
        retry::only_runs_model(path) || path.ends_with("/v1/messages") || path.ends_with("/rerank");
    // A revision without `models` gets these requests as long as it serves.
    let is_other_path = !needs_model && candidates.find(None).is_none();
    found
        .filter(|route| route.is_engine() && is_other_path)
        .and_then(|route| name_of(route))
        .ok_or(ModelRefusal::Name(NameError::Missing))
}
