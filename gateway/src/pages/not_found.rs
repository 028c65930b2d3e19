//! Responds to a path without a route, and proposes the path that the client has probably meant.

use bytes::Bytes;
use hyper::header::ACCEPT;
use hyper::http::request::Parts;
use mosec_types::spec::{MODELS_PATH, PLAYGROUND_PATH};

use crate::http::response::{self, HttpResponse};
use crate::http::{errors, hint};
use crate::metrics::UNKNOWN_PATH;
use crate::routing::table::hosts::RouteHost;
use crate::shared::Shared;

const LIST_OF_ROUTES: &str = "/openapi/swagger/ and `mosectl status` list the routes";
const OTHER_HOST: &str = "only a route with another `host` has this path: send its name in the URL or in the header Host; `mosectl status` lists the routes";
/// Longer paths get no proposal, because it would repeat them.
const MAX_PATH_BYTES: usize = 256;

pub(super) fn respond(shared: &Shared, head: &Parts) -> HttpResponse {
    shared.metrics.count_unrouted(UNKNOWN_PATH);
    let path = head.uri.path();
    let is_short = path.len() <= MAX_PATH_BYTES;
    let other_api =
        hint::of_other_chat_api(path).filter(|(chat, _)| is_short && has_route(shared, head, chat));
    let proposal = match &other_api {
        Some((_, remedy)) => Some((*remedy).into()),
        None => is_short.then(|| propose(shared, head)).flatten(),
    };
    // Other paths are not logged, because scanners and browsers request many.
    if let Some(proposal) = &proposal {
        shared
            .failure_log
            .write_hint("no route has this path", path, proposal);
    }
    let advice = proposal.as_ref().map(|proposal| match other_api {
        Some(_) => proposal.clone(),
        None => format!("check the base URL; {proposal}"),
    });
    let mut response = errors::unknown_route(head, advice.as_deref());
    let is_of_other_host = shared
        .router
        .routes
        .load()
        .tables()
        .any(|table| table.has_route(path));
    let general = if is_of_other_host {
        OTHER_HOST
    } else {
        LIST_OF_ROUTES
    };
    let remedy = proposal.as_deref().unwrap_or(general);
    hint::add(&mut response, remedy);
    // A browser shows no headers.
    let is_browser = head
        .headers
        .get(ACCEPT)
        .is_some_and(|types| types.as_bytes().starts_with(b"text/html,application/xhtml"));
    if is_browser && head.method == hyper::Method::GET {
        *response.body_mut() = Bytes::from(format!("no route has this path: {remedy}")).into();
        return response::as_plain_text(response);
    }
    response
}

fn has_route(shared: &Shared, head: &Parts, path: &str) -> bool {
    let table = shared.router.routes.load();
    table.for_path(RouteHost::of(head), path).has_route(path)
}

fn propose(shared: &Shared, head: &Parts) -> Option<String> {
    let path = head.uri.path();
    let table = shared.router.routes.load();
    let segments = path.split('/').filter(|segment| !segment.is_empty());
    let clean: String = segments.flat_map(|segment| ["/", segment]).collect();
    let lower = clean.to_ascii_lowercase();
    let exists = |path: &String| has_route(shared, head, path);
    if let Some(similar) = [clean.clone(), format!("{clean}/"), lower.clone()]
        .into_iter()
        .find(exists)
    {
        return Some(format!("paths must match exactly: use {similar}"));
    }
    let port = if shared.config.http.admin.is_some() {
        " on the port of --admin"
    } else {
        ""
    };
    Some(match lower.as_str() {
        "/docs" | "/redoc" | "/swagger" | "/swagger-ui" | "/openapi" => {
            "the interactive page is at /openapi/swagger/".into()
        }
        "/playground" | "/ui" => format!("the playground is at {PLAYGROUND_PATH}"),
        "/openapi.json" | "/openapi.yaml" | "/swagger.json" | "/docs.json" => {
            "the OpenAPI document is at /openapi/metadata.json".into()
        }
        "/health" | "/healthz" | "/healthcheck" | "/health-check" | "/ping" | "/live" | "/livez"
        | "/ready" | "/readyz" | "/v2/health/live" | "/v2/health/ready" => {
            format!("the health check is at /healthz{port}")
        }
        "/metrics" => format!("the metrics are at /metrics{port}"),
        MODELS_PATH if table.tables().all(|it| it.models.by_name.is_empty()) => {
            "no route has `models`: set them to get a list of models".into()
        }
        "/mosec/jobs" | "/jobs" if table.routes().any(|route| route.jobs.is_some()) => {
            "post to a route with `Prefer: respond-async`, and read the job at /mosec/jobs/ID".into()
        }
        "/files" | "/batches" if table.routes().any(|route| route.jobs.is_some()) => {
            format!("add /v1 to the base URL: the path is /v1{lower}")
        }
        _ if matches!(path, "/v1/files" | "/v1/batches") || path.starts_with("/mosec/jobs/") => {
            "no route has `jobs`: set it to accept jobs and bulk work".into()
        }
        _ if hint::has_double_version(&lower) => hint::DOUBLE_VERSION.into(),
        "/chat/completions"
        | "/completions"
        | "/embeddings"
        | "/responses"
        | "/models"
        | "/rerank"
        | "/audio/speech"
        | "/audio/transcriptions"
            if exists(&format!("/v1{lower}")) =>
        {
            format!("add /v1 to the base URL: the path is /v1{lower}")
        }
        "/predict" | "/predictions" | "/infer" | "/invocations" | "/generate"
            if exists(&"/inference".into()) =>
        {
            "the default route is /inference".into()
        }
        _ => return None,
    })
}
