//! Creates the OpenAPI document of the service from the documents and routes of all pipelines. Pure functions.

use mosec_types::PipelineSpec;
use serde_json::{Map, Value, json};

use super::openapi_order;

/// Creates the document of the service. If there is only one pipeline, and it has a document, this is
/// returned unchanged.
pub(super) fn create_document<'a>(pipelines: impl IntoIterator<Item = &'a PipelineSpec>) -> String {
    let pipelines: Vec<_> = pipelines.into_iter().collect();
    if let [only] = pipelines[..]
        && let Some(text) = &only.openapi
    {
        return text.clone();
    }
    let mut merged = MergedDocument::default();
    for pipeline in pipelines {
        let document = pipeline.openapi.as_deref().map(openapi_order::read);
        let document = match document {
            Some(Ok(Value::Object(document))) => document,
            // The document is missing or invalid.
            _ => describe_routes(pipeline),
        };
        merged.add(pipeline.name.as_str(), document);
    }
    merged.into_text()
}

#[derive(Default)]
struct MergedDocument {
    paths: Map<String, Value>,
    schemas: Map<String, Value>,
}

impl MergedDocument {
    /// Adds the paths and schemas of a pipeline's document. If several pipelines have the same path, the description
    /// of the first one is kept, because this pipeline also gets the requests.
    fn add(&mut self, pipeline: &str, mut document: Map<String, Value>) {
        let schemas = document
            .get_mut("components")
            .and_then(|components| components.get_mut("schemas"))
            .map(Value::take);
        let paths = document.remove("paths");
        let mut paths = into_object(paths);
        let mut schemas = into_object(schemas);
        // If pipelines use the same name for different schemas, the later ones are renamed.
        let conflicts: Vec<_> = schemas
            .iter()
            .filter(|(name, schema)| self.schemas.get(*name).is_some_and(|other| other != *schema))
            .map(|(name, _)| name.clone())
            .collect();
        for name in conflicts {
            let unique_name = format!("{pipeline}.{name}");
            if let Some(schema) = schemas.remove(&name) {
                schemas.insert(unique_name.clone(), schema);
            }
            let old = schema_reference(&name);
            let new = schema_reference(&unique_name);
            for value in schemas.values_mut().chain(paths.values_mut()) {
                replace_references(value, &old, &new);
            }
        }
        for (path, item) in paths {
            // The document of each script describes the gateway's own page at this path.
            if path == "/" && item["summary"] == "Engine" {
                self.paths.remove(&path);
            }
            self.paths.entry(path).or_insert(item);
        }
        self.schemas.extend(schemas);
    }

    fn into_text(self) -> String {
        let document = json!({
            "openapi": "3.1.0",
            "info": {"title": "Mosec API", "version": env!("CARGO_PKG_VERSION")},
            "paths": self.paths,
            "components": {"schemas": self.schemas},
        });
        openapi_order::write(document)
    }
}

/// Returns the entries of an object, or no entries for any other value.
fn into_object(value: Option<Value>) -> Map<String, Value> {
    match value {
        Some(Value::Object(map)) => map,
        _ => Map::new(),
    }
}

fn schema_reference(schema: &str) -> String {
    format!("#/components/schemas/{schema}")
}

/// Replaces all references to `old` with references to `new`.
///
/// The recursion is limited, because serde_json rejects documents with more than 128 levels.
fn replace_references(value: &mut Value, old: &str, new: &str) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                if key == "$ref" && value == old {
                    *value = new.into();
                } else {
                    replace_references(value, old, new);
                }
            }
        }
        Value::Array(values) => values
            .iter_mut()
            .for_each(|value| replace_references(value, old, new)),
        _ => {}
    }
}

/// Creates a document from the routes of a pipeline.
fn describe_routes(pipeline: &PipelineSpec) -> Map<String, Value> {
    let paths = pipeline.routes.iter().map(|route| {
        let last_stage = route.last().and_then(|stage| pipeline.stage(stage));
        if last_stage.is_some_and(|stage| stage.engine.is_some()) {
            let description = "An engine serves all methods and all paths below this one.";
            return (
                route.path.clone(),
                json!({"summary": "Engine", "description": description}),
            );
        }
        if last_stage.is_some_and(mosec_types::StageSpec::is_websocket_worker) {
            let responses = json!({"101": {"description": "The WebSocket is open."}});
            let item = json!({"get": {"summary": "WebSocket", "responses": responses}});
            return (route.path.clone(), item);
        }
        let mime = match last_stage {
            Some(stage) if stage.streaming => "text/event-stream",
            Some(stage) => stage.mime.as_str(),
            None => "application/octet-stream",
        };
        let operation = json!({
            "summary": format!("Inference by {}", pipeline.name),
            "responses": {
                "200": {"description": "Result", "content": {mime: {"schema": {}}}},
                "400": text_response("Bad request"),
                "408": text_response("Timeout"),
                "413": text_response("Request body is too large"),
                "422": text_response("Request is not valid"),
                "429": text_response("Too many requests"),
                "500": text_response("Internal error"),
                "503": text_response("Not available now"),
            },
        });
        let operations = route.accepted_methods().map(|method| {
            let mut operation = operation.clone();
            if matches!(method, "POST" | "PUT" | "PATCH") {
                operation["requestBody"] =
                    json!({"content": {"application/json": {"schema": {}}}, "required": true});
            }
            (method.to_ascii_lowercase(), operation)
        });
        (route.request_path(), Value::Object(operations.collect()))
    });
    Map::from_iter([("paths".into(), Value::Object(paths.collect()))])
}

/// Describes a response whose body is the text of an error.
pub(super) fn text_response(description: &str) -> Value {
    json!({"description": description, "content": {"text/plain": {"schema": {"type": "string"}}}})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pipeline(name: &str, path: &str, openapi: Option<String>) -> PipelineSpec {
        serde_json::from_value(json!({
            "name": name, "source": {"dir": "/srv"}, "routes": [{"path": path, "stages": [0]}], "timeout": 1,
            "capacity": 1, "max_request_bytes": 1, "openapi": openapi, "stages": [{
                "name": "Echo_1", "module": "m", "class": "Echo", "replicas": 1, "max_batch_size": 1, "max_wait": 1,
                "timeout": 1, "attempts": 1, "mime": "image/png",
            }],
        }))
        .unwrap()
    }

    /// Returns a document with one path and the schema `In`.
    fn with_schema(path: &str, schema: Value) -> Option<String> {
        let body =
            json!({"post": {"schema": {"$ref": "#/components/schemas/In"}, "tags": [{"$ref": "#/other"}]}});
        Some(json!({"paths": {path: body}, "components": {"schemas": {"In": schema}}}).to_string())
    }

    fn parsed_document(pipelines: &[PipelineSpec]) -> Value {
        serde_json::from_str(&create_document(pipelines)).unwrap()
    }

    #[test]
    fn the_document_of_a_single_pipeline_is_returned_unchanged() {
        let text = "{ \"openapi\" :  \"3.2.0\" }".to_owned();
        let pipeline = pipeline("a", "/a", Some(text.clone()));
        assert_eq!(create_document([&pipeline]), text);
    }

    #[test]
    fn routes_of_pipelines_without_a_valid_document_are_described() {
        for openapi in [None, Some("no JSON".into()), Some("[]".into())] {
            let pipelines = [pipeline("a", "/a", None), pipeline("b", "/b", openapi)];
            let document = parsed_document(&pipelines);
            assert_eq!(document["openapi"], "3.1.0");
            for path in ["/a", "/b"] {
                let content = &document["paths"][path]["post"]["responses"]["200"]["content"];
                assert!(content["image/png"].is_object(), "{document}");
            }
        }
        assert_eq!(parsed_document(&[])["paths"], json!({}));
    }

    #[test]
    fn different_schemas_with_the_same_name_are_renamed() {
        let (number, text) = (json!({"type": "number"}), json!({"type": "string"}));
        let pipelines = [
            pipeline("a", "/a", with_schema("/a", number.clone())),
            pipeline("b", "/b", with_schema("/b", number.clone())),
            pipeline("c", "/c", with_schema("/c", text.clone())),
        ];
        let document = parsed_document(&pipelines);
        let schema = |path: &str| document["paths"][path]["post"]["schema"]["$ref"].clone();
        assert_eq!(schema("/a"), "#/components/schemas/In");
        assert_eq!(schema("/b"), "#/components/schemas/In");
        assert_eq!(schema("/c"), "#/components/schemas/c.In");
        assert_eq!(document["paths"]["/c"]["post"]["tags"][0]["$ref"], "#/other");
        assert_eq!(
            document["components"]["schemas"],
            json!({"In": number, "c.In": text})
        );
    }

    #[test]
    fn the_first_pipeline_with_a_path_describes_it() {
        let pipelines = [
            pipeline("a", "/x", None),
            pipeline("b", "/x", with_schema("/x", json!({}))),
        ];
        assert_eq!(
            parsed_document(&pipelines)["paths"]["/x"]["post"]["summary"],
            "Inference by a"
        );
    }
}
