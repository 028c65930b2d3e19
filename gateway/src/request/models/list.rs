//! Shows a client the models that it may use: `/v1/models` and `/v1/models/NAME`.

use std::sync::Arc;

use hyper::header::{CACHE_CONTROL, HeaderValue};
use hyper::{Method, Request as HttpRequest};
use mosec_types::spec::{MODELS_PATH, contains_path};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::name;
use super::refusal::Refusal;
use crate::http::errors::{self, ErrorFormat};
use crate::http::response::{self, HttpResponse};
use crate::keys::KnownKey;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Returns `None` if the request has another path, or if no route has models.
pub(super) fn respond<B>(shared: &Shared, http: &HttpRequest<B>) -> Option<Result<HttpResponse, Refusal>> {
    let (path, table) = (http.uri().path(), shared.router.routes.load());
    let models = &table.models.by_name;
    if models.is_empty() || !contains_path(MODELS_PATH, path) {
        return None;
    }
    let methods = [Method::GET, Method::HEAD];
    if !methods.contains(http.method()) {
        return Some(Ok(errors::method_not_allowed(
            http,
            &methods,
            ErrorFormat::OpenAi,
        )));
    }
    let key = shared.keys.identify(http.headers());
    let is_visible =
        |routes: &Vec<Arc<Route>>| routes.iter().any(|route| may_use(route, key.as_deref().ok()));
    // Some clients encode the `/` in a name, and others do not.
    let wanted =
        percent_decode_str(path.get(MODELS_PATH.len() + 1..).unwrap_or_default()).decode_utf8_lossy();
    Some(match key {
        Err(rejection) if !models.values().any(is_visible) => Err(Refusal::Key(rejection)),
        _ if wanted.is_empty() => {
            let visible = models.iter().filter(|(_, routes)| is_visible(routes));
            let data: Value = visible.map(|(name, _)| describe(name)).collect();
            Ok(to_response(&json!({"object": "list", "data": data})))
        }
        _ if models.get(&*wanted).is_some_and(is_visible) => Ok(to_response(&describe(&wanted))),
        _ => Err(Refusal::NotFound {
            name: name::shorten(&wanted),
            paths: Vec::new(),
        }),
    })
}

/// Returns the error for a model that has no route for a request.
pub(super) fn not_found(shared: &Shared, name: String, key: Option<&KnownKey>) -> Refusal {
    let table = shared.router.routes.load();
    let routes = table.models.by_name.get(&*name).into_iter().flatten();
    let paths = routes
        .filter(|route| may_use(route, key))
        .map(|route| route.path.clone())
        .collect();
    Refusal::NotFound { name, paths }
}

fn may_use(route: &Route, key: Option<&KnownKey>) -> bool {
    !route.requires_key || key.is_some_and(|key| key.may_use(&route.pipeline.name))
}

/// Typed clients need all four fields. The topology has no times, and clients must not learn the names of pipelines.
fn describe(name: &str) -> Value {
    json!({"id": name, "object": "model", "created": 0, "owned_by": "mosec"})
}

fn to_response(document: &Value) -> HttpResponse {
    let mut response = response::document(document.to_string(), "application/json");
    // The content depends on the key.
    response
        .headers_mut()
        .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
