//! Shows a client the models that it may use: `/v1/models` and `/v1/models/NAME`.

use std::sync::Arc;

use hyper::Method;
use hyper::header::{CACHE_CONTROL, HeaderValue};
use hyper::http::request::Parts;
use mosec_types::spec::{MODELS_PATH, contains_path};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::name;
use super::refusal::ModelRefusal;
use crate::http::errors::{self, ErrorFormat};
use crate::http::hint;
use crate::http::response::{self, HttpResponse};
use crate::keys::KnownKey;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Returns `None` if the request has another path, or if no route has models. It also does so for a request below the list
/// that only an app can answer, if `has_app` finds one for the key.
pub(super) fn respond(
    shared: &Shared,
    head: &Parts,
    has_app: impl Fn(Option<&KnownKey>) -> bool,
) -> Option<Result<HttpResponse, ModelRefusal>> {
    let path = head.uri.path();
    let table = shared.router.routes.load();
    let models = &table.for_request(head).models.by_name;
    // A base URL such as `/team/v1` has a list of its own.
    let (prefix, path) = path.split_at(path.find(MODELS_PATH)?);
    let base = format!("{prefix}/v1");
    let is_listed = |route: &Arc<Route>| prefix.is_empty() || contains_path(&base, &route.path);
    if !contains_path(MODELS_PATH, path) || !models.values().flatten().any(is_listed) {
        return None;
    }
    let format = ErrorFormat::json_for(&head.headers);
    let methods = [Method::GET, Method::HEAD];
    let key = shared.keys.identify(&head.headers);
    let is_visible = |routes: &Vec<Arc<Route>>| {
        routes
            .iter()
            .any(|route| is_listed(route) && route.is_open_to(key.as_deref().ok()))
    };
    // Some clients encode the `/` in a name, and others do not.
    let wanted =
        percent_decode_str(path.get(MODELS_PATH.len() + 1..).unwrap_or_default()).decode_utf8_lossy();
    let is_read = methods.contains(&head.method);
    let is_known = models.get(&*wanted).is_some_and(is_visible);
    let is_for_list = wanted.is_empty() || (is_read && is_known);
    if !is_for_list && has_app(key.as_deref().ok()) {
        return None;
    }
    Some(match key {
        _ if !is_read => Ok(errors::method_not_allowed(head, &methods, format)),
        Err(rejection) if !models.values().any(is_visible) => Err(ModelRefusal::Key(rejection)),
        _ if wanted.is_empty() => {
            let visible = models.iter().filter(|(_, routes)| is_visible(routes));
            let names = Vec::from_iter(visible.map(|(name, _)| &**name));
            Ok(to_response(&describe_all(&names, format)))
        }
        _ if is_known => Ok(to_response(&describe(&wanted, format))),
        _ => Err(ModelRefusal::NotFound {
            name: name::shorten(&wanted),
            paths: Vec::new(),
        }),
    })
}

/// Returns the error for a model that has no route for a request.
pub(super) fn not_found(shared: &Shared, name: String, head: &Parts, key: Option<&KnownKey>) -> ModelRefusal {
    let table = shared.router.routes.load();
    let routes = table
        .for_request(head)
        .models
        .by_name
        .get(&*name)
        .into_iter()
        .flatten();
    let paths: Vec<_> = routes
        .filter(|route| route.is_open_to(key))
        .map(|route| route.path.clone())
        .collect();
    match hint::of_other_chat_api(head.uri.path()) {
        Some((chat, remedy)) if paths.contains(&chat) => ModelRefusal::OtherApi { name, chat, remedy },
        _ => ModelRefusal::NotFound { name, paths },
    }
}

fn describe_all(names: &[&str], format: ErrorFormat) -> Value {
    let data: Value = names.iter().map(|name| describe(name, format)).collect();
    match format {
        ErrorFormat::Anthropic => {
            json!({"object": "list", "data": data, "has_more": false, "first_id": names.first(), "last_id": names.last()})
        }
        ErrorFormat::Cohere => json!({"object": "list", "data": data, "models": data}),
        ErrorFormat::OpenAi | ErrorFormat::Text | ErrorFormat::Tensors => {
            json!({"object": "list", "data": data})
        }
    }
}

/// Typed clients need all these fields. The topology has no times, and clients must not learn the names of pipelines.
fn describe(name: &str, format: ErrorFormat) -> Value {
    let added: &[_] = match format {
        ErrorFormat::Anthropic => &[
            ("type", "model"),
            ("display_name", name),
            ("created_at", "1970-01-01T00:00:00Z"),
            ("lifecycle", "active"),
        ],
        ErrorFormat::Cohere => &[("name", name)],
        ErrorFormat::OpenAi | ErrorFormat::Text | ErrorFormat::Tensors => &[],
    };
    let mut model = json!({"id": name, "object": "model", "created": 0, "owned_by": "mosec"});
    for &(field, value) in added {
        model[field] = value.into();
    }
    model
}

fn to_response(document: &Value) -> HttpResponse {
    let mut response = response::document(document.to_string(), "application/json");
    // The content depends on the key.
    response
        .headers_mut()
        .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
