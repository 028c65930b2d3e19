//! Serves the playground, whose source is in `web/src/playground`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use hyper::HeaderMap;
use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderValue};
use hyper::http::request::Parts;
use mosec_types::spec::PLAYGROUND_PATH;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::embedded::EmbeddedPage;
use crate::http::response::{self, HttpResponse};
use crate::routing::route::Route;
use crate::routing::table::hosts::RouteHost;
use crate::shared::Shared;

/// Only for the page and `mosectl batch`, so its format may change.
pub(super) const MODELS: &str = "/openapi/playground/models.json";

/// Created by `make web`.
static PAGE: EmbeddedPage = EmbeddedPage::new(include_bytes!("../../assets/playground.html.gz"));

pub(super) async fn page(headers: &HeaderMap) -> HttpResponse {
    let mut response = PAGE.respond(headers).await;
    // The page contains the rest of its policy. Browsers accept this rule only in a header.
    let policy = HeaderValue::from_static("frame-ancestors 'none'");
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
    response
}

/// Lists the models that the client may use, for each path with models. With `?model=NAME`, each path of this
/// model has an OpenAPI document instead.
///
/// `/v1/models` has no paths, and may belong to an engine, which the request would start.
pub(super) fn models(shared: &Shared, head: &Parts) -> HttpResponse {
    let table = shared.router.routes.load();
    let key = shared.keys.identify(&head.headers);
    let wanted = head.uri.query().and_then(|query| query.strip_prefix("model="));
    let wanted = wanted.map(|name| percent_decode_str(name).decode_utf8_lossy());
    let mut documents = json!({});
    let mut by_path = BTreeMap::<&str, Vec<&str>>::new();
    let is_visible = |route: &&Arc<Route>| {
        let spec = route.pipeline.route(route.index);
        spec.is_some_and(|spec| table.is_visible(RouteHost::of(head), spec))
    };
    for (name, routes) in table.tables().flat_map(|table| &table.models.by_name) {
        for route in routes.iter().filter(is_visible) {
            let names = by_path.entry(&route.path).or_default();
            if route.is_open_to(key.as_deref().ok()) {
                names.push(name);
                if wanted.as_deref() == Some(&**name) {
                    documents[&route.path] = describe(route).unwrap_or_default();
                }
            }
        }
    }
    let page = if wanted.is_some() {
        documents
    } else {
        json!(by_path)
    };
    let mut response = response::document(page.to_string(), "application/json");
    response
        .headers_mut()
        .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// If routes of a pipeline share a path, its document has all but the last one in `x-mosec-routes`.
fn describe(route: &Route) -> Option<Value> {
    let text = route.pipeline.openapi.as_ref().filter(|_| !route.is_engine())?;
    let document: Value = serde_json::from_str(text).ok()?;
    let item = &document["paths"][&route.path];
    let own = item["x-mosec-routes"]
        .get(route.index.0.to_string())
        .unwrap_or(item);
    Some(json!({"paths": {&route.path: own}, "components": document["components"]}))
}

/// Returns the URL for a browser on the same host.
pub(crate) fn url(address: SocketAddr, has_tls: bool) -> String {
    let address = mosec_os::port::local_address(address);
    let scheme = if has_tls { "https" } else { "http" };
    format!("{scheme}://{address}{PLAYGROUND_PATH}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_has_no_wildcard_address() {
        for (address, has_tls, origin) in [
            ("0.0.0.0:80", false, "http://127.0.0.1:80"),
            ("[::]:80", false, "http://[::1]:80"),
            ("127.0.0.2:443", true, "https://127.0.0.2:443"),
        ] {
            let expected = format!("{origin}/openapi/playground/");
            assert_eq!(url(address.parse().unwrap(), has_tls), expected);
        }
    }
}
