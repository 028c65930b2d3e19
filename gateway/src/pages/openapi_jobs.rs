//! Describes in the OpenAPI document which routes accept jobs, and the paths of jobs.

use mosec_types::PipelineSpec;
use serde_json::{Map, Value, json};

use super::openapi::text_response;
use super::openapi_keys::SCHEME;
use super::openapi_order;

const MARK: &str = "x-mosec-jobs";

/// Returns `text` unchanged if no route has `jobs`.
pub(super) fn describe_jobs<'a>(text: String, pipelines: impl Iterator<Item = &'a PipelineSpec>) -> String {
    let routes: Vec<_> = pipelines.flat_map(PipelineSpec::job_routes).collect();
    if routes.is_empty() {
        return text;
    }
    let Ok(mut document) = openapi_order::read(&text) else {
        return text;
    };
    let has_keys = document["components"]["securitySchemes"][SCHEME].is_object();
    let Some(Value::Object(paths)) = document.get_mut("paths") else {
        return text;
    };
    for route in routes {
        let Some(Value::Object(item)) = paths.get_mut(&route.request_path()) else {
            continue;
        };
        if let Some(Value::Object(post)) = item.get_mut("post") {
            describe_submission(post);
        } else {
            // An engine has no operations.
            item.insert(MARK.into(), true.into());
        }
    }
    add_paths(paths, has_keys);
    openapi_order::write(document)
}

fn describe_submission(operation: &mut Map<String, Value>) {
    operation.insert(MARK.into(), true.into());
    if let Some(Value::Object(responses)) = operation.get_mut("responses") {
        responses
            .entry("202")
            .or_insert(job_response("The job is stored"));
    }
    let Value::Array(parameters) = operation.entry("parameters").or_insert(json!([])) else {
        return;
    };
    for (name, description) in [
        ("prefer", "With `respond-async`, the request becomes a job."),
        (
            "idempotency-key",
            "A repeated submission with this value returns the same job.",
        ),
        ("mosec-webhook", "URL that is called when the job has ended."),
    ] {
        let has_name = |other: &Value| {
            other["name"]
                .as_str()
                .is_some_and(|other| other.eq_ignore_ascii_case(name))
        };
        if !parameters
            .iter()
            .any(|other| other["in"] == "header" && has_name(other))
        {
            parameters.push(json!({"name": name, "in": "header", "description": description, "schema": {"type": "string"}}));
        }
    }
}

fn add_paths(paths: &mut Map<String, Value>, has_keys: bool) {
    let operation = |name: &str, summary: &str, mut responses: Value| {
        responses["404"] = text_response("The job does not exist, or belongs to another API key");
        let mut operation = json!({
            "operationId": name, "summary": summary, "tags": ["jobs"], "responses": responses,
            "parameters": [{"name": "id", "in": "path", "required": true, "schema": {"type": "string"}}],
        });
        if has_keys {
            operation["security"] = json!([{SCHEME: []}, {}]);
        }
        operation
    };
    let removed =
        json!({"200": job_response("The job is cancelled"), "204": {"description": "The job is deleted"}});
    let job = json!({
        "get": operation("mosec_get_job", "Get the status of a job", json!({"200": job_response("The job")})),
        "delete": operation("mosec_delete_job", "Cancel a job, or delete a finished one", removed),
    });
    let results = json!({
        "200": {"description": "The response of the route", "content": {"*/*": {}}},
        "409": text_response("The job has not ended"),
        "410": text_response("The job was cancelled"),
    });
    let result = json!({"get": operation("mosec_get_job_result", "Get the result of a job", results)});
    paths.insert("/mosec/jobs/{id}".into(), job);
    paths.insert("/mosec/jobs/{id}/result".into(), result);
}

fn job_response(description: &str) -> Value {
    let [integer, number] = ["integer", "number"].map(|kind| json!({"type": [kind, "null"]}));
    let schema = json!({"title": "MosecJob", "type": "object", "required": ["id", "status"], "properties": {
        "id": {"type": "string"},
        "status": {"type": "string", "enum": ["queued", "running", "succeeded", "failed", "cancelled"]},
        "position": integer, "progress": number, "attempt": {"type": "integer"},
        "result_status": integer, "created_at": {"type": "number"}, "started_at": number,
        "finished_at": number, "expires_at": {"type": "number"},
    }});
    json!({"description": description, "content": {"application/json": {"schema": schema}}})
}
