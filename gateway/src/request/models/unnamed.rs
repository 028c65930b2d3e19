//! Finds the model of requests that cannot name one: preflights of browsers, and requests about a stored response.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::{Method, Request as HttpRequest};

use crate::http::cors;
use crate::request::engine::preflight;
use crate::request::response_id;
use crate::routing::models::Candidates;
use crate::shared::Shared;

pub(super) async fn find_model(
    shared: &Shared,
    candidates: &Candidates,
    client: IpAddr,
    http: &HttpRequest<Incoming>,
) -> Option<Arc<str>> {
    if cors::requested_method(http).is_none() {
        let (_, owner) = response_id::split_path(http.uri().path())?;
        let mut routes = candidates.routes().into_iter();
        return routes
            .find(|route| route.first_stage == owner.stage && route.has_sticky_responses())?
            .model
            .clone();
    }
    let mut routes = candidates.routes();
    routes.retain(|route| {
        !route.requires_key && route.unmet_feature.is_none() && route.accepts(&Method::OPTIONS)
    });
    routes.dedup_by_key(|route| route.first_stage);
    // A worker that lists the method is the best guess. A stopped pipeline is the worst, because it would have to start.
    let mut chosen = routes
        .iter()
        .min_by_key(|route| (!shared.router.can_serve(route), route.is_engine))?
        .clone();
    if routes.len() > 1 {
        routes.retain(|route| route.is_engine && shared.router.can_serve(route));
        let (mut head, ()) = HttpRequest::new(()).into_parts();
        (head.method, head.uri, head.headers) = (Method::OPTIONS, http.uri().clone(), http.headers().clone());
        shared.keys.remove_from(&mut head.headers);
        chosen = preflight::find_allowing(shared, &routes, client, head)
            .await
            .unwrap_or(chosen);
    }
    chosen.model.clone()
}
