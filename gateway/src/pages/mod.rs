//! Pages of the gateway itself: health, metrics and the description of the service.

mod health;
mod not_found;
mod openapi;
mod openapi_keys;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{CONTENT_ENCODING, ETAG, HeaderValue, IF_NONE_MATCH, LOCATION, VARY};
use hyper::{HeaderMap, Method, Request as HttpRequest, StatusCode};
use mosec_types::ErrorCode;
use tokio::sync::OnceCell;

use self::openapi_keys::describe_keys;
use crate::access_log;
use crate::http::compression::{self, ContentCoding};
use crate::http::errors::{self, ErrorFormat};
use crate::http::response::{self, HttpResponse};
use crate::shared::Shared;

/// A page with Swagger UI, compressed with gzip. Created by `assets/make_swagger_page.py`.
const SWAGGER_GZIP: &[u8] = include_bytes!("../../assets/swagger.html.gz");
/// Maximum size of the decompressed page. Its actual size is about 1.9 MB.
const MAX_SWAGGER_BYTES: usize = 4 << 20;
/// The decompressed page. Created when a client that does not accept gzip first requests it.
static SWAGGER: OnceCell<Bytes> = OnceCell::const_new();

/// Path of the health page. A pipeline may have a route with this path, if it does not accept GET.
const HEALTH: &str = "/healthz";

/// Returns whether the request is for the health page.
pub(crate) fn is_health_check(http: &HttpRequest<Incoming>) -> bool {
    is_get_or_head(http) && http.uri().path() == HEALTH
}

fn is_get_or_head(http: &HttpRequest<Incoming>) -> bool {
    matches!(*http.method(), Method::GET | Method::HEAD)
}

/// Returns whether a page moves to the admin port, if there is one.
fn is_admin_page(http: &HttpRequest<Incoming>) -> bool {
    matches!(http.uri().path(), "/" | HEALTH | "/metrics")
}

/// Responds with the page that the request asks for, or with an error if the port for clients has no such page.
pub(crate) async fn serve(shared: &Shared, http: &HttpRequest<Incoming>) -> HttpResponse {
    if shared.config.http.admin.is_some() && is_admin_page(http) {
        return not_found::respond(shared, http);
    }
    // Probes and scrapes would fill the log of an idle gateway.
    access_log::record(|line| line.is_omitted = is_admin_page(http) && is_get_or_head(http));
    respond_with_page(shared, http).await
}

/// Same as [`serve`], for the admin port.
pub(crate) async fn serve_admin(shared: &Shared, http: &HttpRequest<Incoming>) -> HttpResponse {
    if !is_admin_page(http) {
        return errors::unknown_route(http, None);
    }
    respond_with_page(shared, http).await
}

async fn respond_with_page(shared: &Shared, http: &HttpRequest<Incoming>) -> HttpResponse {
    let response = create_page(shared, http).await;
    match *http.method() {
        Method::HEAD => response::without_body(response),
        _ => response,
    }
}

async fn create_page(shared: &Shared, http: &HttpRequest<Incoming>) -> HttpResponse {
    let path = http.uri().path();
    match path {
        "/" | HEALTH | "/metrics" | "/openapi/metadata.json" | "/openapi/swagger" | "/openapi/swagger/"
            if !is_get_or_head(http) =>
        {
            errors::method_not_allowed(
                http,
                &[Method::GET, Method::HEAD],
                ErrorFormat::of_client(http.headers()),
            )
        }
        "/" if shared.admission.is_draining() => {
            response::as_plain_text(errors::text_response(ErrorCode::Draining, None))
        }
        "/" => response::as_plain_text(response::text(StatusCode::OK, "MOSEC service")),
        HEALTH => health::health_page(shared, http.uri().query()),
        "/metrics" => metrics_page(shared),
        "/openapi/metadata.json" => {
            let routes = shared.router.routes.load();
            let document = describe_keys(openapi::create_document(routes.pipelines()), routes.pipelines());
            with_etag(http.headers(), response::document(document, "application/json"))
        }
        "/openapi/swagger" => {
            let mut response = response::empty(StatusCode::TEMPORARY_REDIRECT);
            let target = HeaderValue::from_static("/openapi/swagger/");
            response.headers_mut().insert(LOCATION, target);
            response
        }
        "/openapi/swagger/" => swagger_page(http.headers()).await,
        _ if !shared.router.has_topology.load(Ordering::Relaxed) => errors::no_routes_yet(http),
        _ => not_found::respond(shared, http),
    }
}

fn metrics_page(shared: &Shared) -> HttpResponse {
    let text = mosec_telemetry::render(&[&shared.metrics.registry, &shared.process_metrics]);
    let content_type = HeaderValue::from_static(mosec_telemetry::METRICS_TYPE);
    response::with_content_type(response::text(StatusCode::OK, text), content_type)
}

async fn swagger_page(headers: &HeaderMap) -> HttpResponse {
    let mut response = if ContentCoding::Gzip.is_accepted(headers) {
        let mut response = response::document(SWAGGER_GZIP, "text/html");
        let coding = HeaderValue::from_static("gzip");
        response.headers_mut().insert(CONTENT_ENCODING, coding);
        response
    } else {
        match SWAGGER.get_or_try_init(decompress_swagger).await {
            Ok(page) => response::document(page.clone(), "text/html"),
            Err(code) => return errors::text_response(code, None),
        }
    };
    let vary = HeaderValue::from_static("accept-encoding");
    response.headers_mut().insert(VARY, vary);
    with_etag(headers, response)
}

/// Decompresses the page on another thread, because it takes some milliseconds.
async fn decompress_swagger() -> Result<Bytes, ErrorCode> {
    let decompress = || compression::decompress(ContentCoding::Gzip, SWAGGER_GZIP, MAX_SWAGGER_BYTES);
    let result = tokio::task::spawn_blocking(decompress).await;
    result.map_err(|_| ErrorCode::Internal)?
}

/// Adds a tag for the content. If the client already has this content, responds with status 304 and no body.
fn with_etag(headers: &HeaderMap, mut response: HttpResponse) -> HttpResponse {
    let Some(content) = response.body().full_bytes() else {
        return response;
    };
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    let tag = format!("\"{:016x}\"", hasher.finish());
    let client_tags = headers.get_all(IF_NONE_MATCH).into_iter();
    let is_known = client_tags
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(|known| known.trim().trim_start_matches("W/") == tag || known.trim() == "*");
    if is_known {
        response = response::empty(StatusCode::NOT_MODIFIED);
    }
    if let Ok(tag) = HeaderValue::from_str(&tag) {
        response.headers_mut().insert(ETAG, tag);
    }
    response
}
