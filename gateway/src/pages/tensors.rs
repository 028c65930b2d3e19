//! The parts of the Open Inference Protocol that need no worker: health, the server's metadata, and unknown models.

use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use mosec_types::ErrorCode;
use mosec_types::spec::contains_path;
use mosec_types::spec::protocol::{InferenceCall, InferencePath};
use serde_json::json;

use super::health::can_serve;
use crate::access_log;
use crate::http::errors::{self, ErrorFormat};
use crate::http::response::{self, HttpResponse};
use crate::routing::weighted::PathRoutes;
use crate::shared::Shared;

pub(crate) const SERVER_NAME: &str = "mosec";
/// `perf_analyzer` asks for statistics only if they are in this list.
pub(crate) const EXTENSIONS: [&str; 3] = ["binary_tensor_data", "model_configuration", "parameters"];
const PATHS: &str = "the path is not supported: use /v2, /v2/health/live, /v2/health/ready, or /v2/models/NAME and its /infer, /config and /ready";

/// Responds to a request without a route. Returns `None` unless it is for `/v2`, and some route has the protocol.
pub(crate) fn respond(shared: &Shared, head: &Parts) -> Option<HttpResponse> {
    let table = shared.router.routes.load();
    let (table, path) = (table.for_request(head), head.uri.path());
    if table.tensors.by_name.is_empty() || !contains_path("/v2", path) {
        return None;
    }
    let mut body = match (path, InferencePath::parse(path)) {
        ("/v2" | "/v2/", _) => {
            json!({"name": SERVER_NAME, "version": env!("CARGO_PKG_VERSION"), "extensions": EXTENSIONS})
        }
        ("/v2/health/live", _) => json!({"live": true}),
        ("/v2/health/ready", _) => json!({"ready": are_ready(shared, table.tensors.by_name.values())}),
        (_, Some(InferencePath { name, version, call })) => match table.tensors.find(name, version) {
            Ok(routes) if call == InferenceCall::Ready => {
                json!({"name": name, "ready": are_ready(shared, [routes])})
            }
            // The route was added a moment ago.
            Ok(_) => return Some(error(ErrorCode::NoReplica, ErrorCode::NoReplica.text().into())),
            Err(text) => return Some(error(ErrorCode::UnknownRoute, text)),
        },
        // Cohere's API is below `/v2`, too.
        _ if ErrorFormat::of_client(&head.headers) != ErrorFormat::Text => return None,
        _ => return Some(error(ErrorCode::UnknownRoute, PATHS.into())),
    };
    let methods = [Method::GET, Method::HEAD];
    if !methods.contains(&head.method) {
        return Some(errors::method_not_allowed(head, &methods, ErrorFormat::Tensors));
    }
    access_log::record(|line| line.is_omitted = true);
    let mut status = StatusCode::OK;
    if body["ready"] == false {
        // The protocol prescribes a status of this class.
        status = StatusCode::BAD_REQUEST;
        body["error"] = "not ready: /healthz shows the reason".into();
    }
    let mut response = response::document(body.to_string(), "application/json");
    *response.status_mut() = status;
    Some(response)
}

/// Returns whether the gateway can serve these models. A stopped pipeline counts if a request would start it.
pub(crate) fn are_ready<'a>(shared: &Shared, models: impl IntoIterator<Item = &'a PathRoutes>) -> bool {
    can_serve(shared, models.into_iter().filter_map(PathRoutes::main_route))
}

fn error(code: ErrorCode, text: String) -> HttpResponse {
    access_log::record(|line| line.error = Some(code.name()));
    ErrorFormat::Tensors.apply(errors::text_response(code, Some(text.into())), code.name())
}
