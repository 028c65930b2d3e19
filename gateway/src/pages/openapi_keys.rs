//! Describes in the OpenAPI document which routes require a key, so that Swagger UI and generated clients send one.

use mosec_types::PipelineSpec;
use serde_json::{Map, Value, json};

use super::openapi::text_response;
use super::openapi_order;

/// Name of the security scheme.
pub(super) const SCHEME: &str = "apiKey";

/// Adds the key to the operations of the routes that require one. Without such routes, returns `text` unchanged.
pub(super) fn describe_keys<'a>(text: String, pipelines: impl Iterator<Item = &'a PipelineSpec>) -> String {
    let protected = pipelines.filter(|pipeline| pipeline.keys.is_required());
    let routes = protected.flat_map(|pipeline| &pipeline.routes);
    let routes: Vec<_> = routes.filter(|route| !route.public).collect();
    if routes.is_empty() {
        return text;
    }
    let Ok(mut document) = openapi_order::read(&text) else {
        return text;
    };
    for route in routes {
        let item = document
            .get_mut("paths")
            .and_then(|paths| paths.get_mut(route.request_path()));
        let fields = item
            .and_then(Value::as_object_mut)
            .into_iter()
            .flat_map(Map::values_mut);
        for operation in fields.filter_map(Value::as_object_mut) {
            operation.insert("security".into(), json!([{SCHEME: []}]));
            if let Some(responses) = operation.get_mut("responses").and_then(Value::as_object_mut) {
                responses
                    .entry("401")
                    .or_insert(text_response("API key is missing or not valid"));
                responses
                    .entry("403")
                    .or_insert(text_response("API key is limited to other pipelines"));
                responses
                    .entry("429")
                    .or_insert(text_response("Too many requests"));
            }
        }
    }
    let schemes =
        object_at(&mut document, "components").and_then(|parent| object_at(parent, "securitySchemes"));
    if let Some(Value::Object(schemes)) = schemes {
        schemes.insert(SCHEME.into(), json!({"type": "http", "scheme": "bearer"}));
    }
    openapi_order::write(document)
}

/// Returns a field of an object. If it is missing, adds it as an empty object.
fn object_at<'a>(parent: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    Some(parent.as_object_mut()?.entry(name).or_insert(json!({})))
}
