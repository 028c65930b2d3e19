//! Pages of the gateway itself: health, metrics, the description of the service and the playground.

mod embedded;
mod etag;
pub(crate) mod health;
mod not_found;
mod openapi;
mod openapi_hosts;
mod openapi_jobs;
mod openapi_keys;
mod openapi_order;
pub(crate) mod playground;
pub(crate) mod tensors;

use std::sync::atomic::Ordering;

use hyper::header::{HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use mosec_types::ErrorCode;
use mosec_types::spec::PLAYGROUND_PATH;

use self::embedded::EmbeddedPage;
use self::etag::with_etag;
use self::openapi_keys::describe_keys;
use crate::access_log;
use crate::http::errors::{self, ErrorFormat};
use crate::http::response::{self, HttpResponse};
use crate::routing::table::hosts::RouteHost;
use crate::shared::Shared;

/// A page with Swagger UI. Created by `assets/make_swagger_page.py`.
static SWAGGER: EmbeddedPage = EmbeddedPage::new(include_bytes!("../../assets/swagger.html.gz"));

/// Path of the health page. A pipeline may have a route with this path, if it does not accept GET.
const HEALTH: &str = "/healthz";

/// Returns whether the request is for the health page.
pub(crate) fn is_health_check(head: &Parts) -> bool {
    is_get_or_head(head) && head.uri.path() == HEALTH
}

fn is_get_or_head(head: &Parts) -> bool {
    matches!(head.method, Method::GET | Method::HEAD)
}

/// Returns whether a page moves to the admin port, if there is one.
fn is_admin_page(head: &Parts) -> bool {
    matches!(head.uri.path(), "/" | HEALTH | "/metrics")
}

/// Responds with the page that the request asks for, or with an error if the port for clients has no such page.
pub(crate) async fn serve(shared: &Shared, head: &Parts) -> HttpResponse {
    if shared.config.http.admin.is_some() && is_admin_page(head) {
        return not_found::respond(shared, head);
    }
    // Probes and scrapes would fill the log of an idle gateway.
    access_log::record(|line| line.is_omitted = is_admin_page(head) && is_get_or_head(head));
    respond_with_page(shared, head).await
}

/// Same as [`serve`], for the admin port.
pub(crate) async fn serve_admin(shared: &Shared, head: &Parts) -> HttpResponse {
    if !is_admin_page(head) {
        return errors::unknown_route(head, None);
    }
    respond_with_page(shared, head).await
}

async fn respond_with_page(shared: &Shared, head: &Parts) -> HttpResponse {
    let response = create_page(shared, head).await;
    match head.method {
        Method::HEAD => response::without_body(response),
        _ => response,
    }
}

async fn create_page(shared: &Shared, head: &Parts) -> HttpResponse {
    let path = head.uri.path();
    match path {
        "/"
        | HEALTH
        | "/metrics"
        | "/openapi/metadata.json"
        | "/openapi/swagger"
        | "/openapi/swagger/"
        | "/openapi/playground"
        | PLAYGROUND_PATH
        | playground::MODELS
            if !is_get_or_head(head) =>
        {
            errors::method_not_allowed(
                head,
                &[Method::GET, Method::HEAD],
                ErrorFormat::of_client(&head.headers),
            )
        }
        "/" if shared.admission.is_draining() => {
            response::as_plain_text(errors::text_response(ErrorCode::Draining, None))
        }
        "/" => response::as_plain_text(response::text(StatusCode::OK, "MOSEC service")),
        HEALTH => health::health_page(shared, head.uri.query()),
        "/metrics" => metrics_page(shared),
        "/openapi/metadata.json" => {
            let routes = shared.router.routes.load();
            let visible = openapi_hosts::visible_pipelines(&routes, RouteHost::of(head));
            let pipelines = || visible.iter().map(|pipeline| &**pipeline);
            let document = describe_keys(openapi::create_document(pipelines()), pipelines());
            let document = openapi_jobs::describe_jobs(document, pipelines());
            with_etag(&head.headers, response::document(document, "application/json"))
        }
        "/openapi/swagger" => redirect("/openapi/swagger/"),
        "/openapi/swagger/" => SWAGGER.respond(&head.headers).await,
        // A relative target keeps the prefix of a proxy.
        "/openapi/playground" => redirect("playground/"),
        PLAYGROUND_PATH => playground::page(&head.headers).await,
        playground::MODELS => playground::models(shared, head),
        _ if !shared.router.has_topology.load(Ordering::Relaxed) => errors::no_routes_yet(head),
        _ => not_found::respond(shared, head),
    }
}

fn metrics_page(shared: &Shared) -> HttpResponse {
    let text = mosec_telemetry::render(&[&shared.metrics.registry, &shared.process_metrics]);
    let content_type = HeaderValue::from_static(mosec_telemetry::METRICS_TYPE);
    response::with_content_type(response::text(StatusCode::OK, text), content_type)
}

fn redirect(target: &'static str) -> HttpResponse {
    let mut response = response::empty(StatusCode::TEMPORARY_REDIRECT);
    response
        .headers_mut()
        .insert(LOCATION, HeaderValue::from_static(target));
    response
}
