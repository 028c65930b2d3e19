//! Derives the settings of a new job from its route.

use std::net::Ipv4Addr;

use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Uri};
use mosec_jobs::bulk::{BulkTarget, Routes};
use mosec_jobs::{EXPIRY, NewJob};
use mosec_types::spec::{DEFAULT_JOB_KEEP, contains_path};

use super::caller::JobClient;
use super::message;
use super::queue::JobQueue;
use crate::keys::KEY_HEADERS;
use crate::request::model_in_query;
use crate::routing::route::Route;
use crate::routing::table::RouteTable;
use crate::routing::table::hosts::RouteHost;
use crate::routing::weighted::PathRoutes;
use crate::shared::Shared;

const MAX_ATTEMPTS: u32 = 3;

/// Returns a job without a request.
pub(super) fn for_route(route: &Route, owner: String) -> NewJob {
    NewJob {
        route: JobQueue::of(route).name(),
        owner,
        max_attempts: if route.has_at_most_once_stage() {
            1
        } else {
            MAX_ATTEMPTS
        },
        expires_in: EXPIRY,
        keep: route.jobs.and_then(|jobs| jobs.keep).unwrap_or(DEFAULT_JOB_KEEP),
        ..NewJob::default()
    }
}

/// Returns the number of requests that the widest stage of a route processes at a time.
pub(super) fn slots(route: &Route) -> Option<usize> {
    let slots = route
        .pipeline
        .route(route.index)?
        .stages
        .iter()
        .filter_map(|&stage| {
            let replicas = *route.replicas.get(usize::from(stage.0))?;
            Some(replicas.max(1) as usize * route.pipeline.stage(stage)?.slots() as usize)
        });
    slots.max()
}

/// Returns the slots of the widest route at the endpoint of a batch, for any host.
pub(super) fn slots_at(shared: &Shared, endpoint: &str) -> Option<usize> {
    let uri = parse_target(endpoint)?;
    let table = shared.router.routes.load();
    let slots_in = |table: &RouteTable| match table.candidates(uri.path()) {
        Some(with_models) => with_models.routes().iter().filter_map(|route| slots(route)).max(),
        None => slots(table.find(uri.path())?.main_route()?),
    };
    table.tables().filter_map(slots_in).max()
}

/// Returns the routes for the lines of a batch, or `None` if `caller` cannot submit jobs to this endpoint.
/// `of_batch`: the request that creates the batch.
pub(super) fn for_batch(
    shared: &Shared,
    caller: &JobClient,
    endpoint: &str,
    of_batch: &Parts,
) -> Option<Routes> {
    let uri = parse_target(endpoint)?;
    let table = shared.router.routes.load();
    let table = table.for_path(RouteHost::of(of_batch), uri.path());
    let target = |model: Option<&str>| {
        let routes = table.find_model(uri.path(), model)?;
        let route = routes.main_route().filter(|route| caller.may_submit(route))?;
        let headers = line_headers(shared, &routes, &of_batch.headers);
        let target = message::encode_target(route.host(), &uri);
        let head = message::encode_request(Ipv4Addr::UNSPECIFIED.into(), &target, &headers);
        let job = for_route(route, String::new());
        Some(BulkTarget {
            route: job.route,
            head: head.into(),
            max_attempts: job.max_attempts,
        })
    };
    let candidates = table.candidates(uri.path());
    let models = candidates
        .iter()
        .flat_map(|found| found.routes())
        .filter_map(|route| route.model.clone());
    let routes = Routes {
        default_model: model_in_query(&uri),
        by_model: models
            .map(|name| (name.to_string(), target(Some(&name))))
            .collect(),
        other: target(None),
        ..Routes::default()
    };
    (!routes.is_empty()).then_some(routes)
}

/// Returns the headers that workers read, that select a canary, or that an engine may need as credentials. The others are
/// left out, because each line stores a copy.
fn line_headers(shared: &Shared, routes: &PathRoutes, of_batch: &HeaderMap) -> HeaderMap {
    let needs = |route: &Route, name| {
        route.headers.contains(name) || (route.is_engine() && KEY_HEADERS.contains(name))
    };
    let mut headers: HeaderMap = of_batch
        .iter()
        .filter(|&(name, _)| routes.selects_by(name) || routes.routes().any(|route| needs(route, name)))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    shared.keys.remove_from(&mut headers);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers
}

/// Returns whether a route with jobs at this endpoint needs a key.
pub(super) fn needs_key(shared: &Shared, endpoint: &str) -> bool {
    let uri = parse_target(endpoint);
    let table = shared.router.routes.load();
    let mut routes = table
        .routes()
        .filter(|route| route.jobs.is_some() && route.requires_key);
    uri.is_some_and(|uri| routes.any(|route| contains_path(&route.path, uri.path())))
}

fn parse_target(target: &str) -> Option<Uri> {
    target.parse().ok().filter(|_| target.starts_with('/'))
}
