//! The keys of a manifest outside of its stages, and the JSON Schema of the whole manifest.

use mosec_types::rollout::DEFAULT_MIN_REQUESTS;
use mosec_types::spec::{
    DEFAULT_CAPACITY, MAX_LINK_REQUEST_BYTES, MAX_MODEL_BYTES, MAX_MODELS, MAX_REPLICAS,
    MAX_REQUIREMENT_BYTES, MAX_REQUIREMENTS, MAX_STAGES,
};
use serde_json::{Value, json};

use super::schema::{self, Key, map};
use super::stage;

/// Returns the JSON Schema of manifests. `docs/manifest.schema.json` is a copy.
pub(crate) fn json_schema() -> String {
    let mut root = map(&pipeline(), &["pipeline", "stages"]);
    root["$schema"] = json!("https://json-schema.org/draft/2020-12/schema");
    root["dependentRequired"] = json!({"max_start_wait": ["idle_timeout"], "script_args": ["script"]});
    root["title"] = json!("Pipeline manifest");
    root["description"] =
        json!("Describes a pipeline for mosectl deploy. docs/reference/manifest.md explains every key.");
    root["$defs"] = schema::definitions(map(&stage::table::spread(), &["by"]));
    format!("{root:#}\n")
}

pub(super) fn pipeline() -> Vec<Key> {
    let line = json!({"type": "string", "minLength": 1, "maxLength": MAX_REQUIREMENT_BYTES});
    let lines = json!({"type": "array", "maxItems": MAX_REQUIREMENTS, "items": line});
    let file_or_lines = json!({"oneOf": [{"type": "string", "minLength": 1}, lines]});
    vec![
        Key::text("pipeline")
            .with("pattern", "^[a-z0-9][a-z0-9_-]{0,62}$")
            .help("Name, unique in the cluster."),
        Key::text("source")
            .help("Directory of the code, relative to the manifest. It is uploaded to the nodes."),
        Key::text("python").help("Python interpreter of the workers."),
        Key::new("requirements", file_or_lines)
            .help("Python packages to install: a requirements file, relative to the source, or its lines."),
        Key::list("stages", stage::schema())
            .with("minItems", 1)
            .with("maxItems", MAX_STAGES),
        Key::list("routes", map(&route(), &["path"]))
            .with("minItems", 1)
            .with("maxItems", MAX_STAGES),
        Key::time("timeout").above_zero().help(
            "Maximum time from the end of the request body to the response. By default 3s, plus the \
             timeouts of a route's stages if they exceed that.",
        ),
        Key::count("capacity")
            .with("default", DEFAULT_CAPACITY)
            .help("Maximum number of requests in the queue of each stage."),
        Key::size("max_request_size")
            .with("maximum", MAX_LINK_REQUEST_BYTES)
            .above_zero()
            .with("default", "10MiB")
            .help("Maximum size of a request body."),
        Key::time("drain_timeout")
            .with("default", "10m")
            .help("Time for which open requests of an engine continue when its replica stops."),
        Key::time("idle_timeout")
            .above_zero()
            .help("Time without requests after which the pipeline stops. The next one starts it."),
        Key::time("max_start_wait")
            .above_zero()
            .with("default", "5m")
            .help("Maximum time that a request waits for the start of a stopped pipeline."),
        Key::count("priority")
            .with("minimum", 0)
            .with("default", 0)
            .help("If resources are short, pipelines with a higher number get them first."),
        Key::choice("keys", &["required", "none"])
            .with("default", "none")
            .help("Whether requests need an API key."),
        Key::new("rollout", map(&rollout(), &[])).help("How a new revision replaces the previous one."),
        Key::text("script")
            .help("Script that workers run first, relative to the source. Its classes are __main__:Class."),
        Key::list("script_args", json!({"type": ["string", "number", "boolean"]}))
            .help("Command-line arguments of the script."),
    ]
}

pub(super) fn route() -> Vec<Key> {
    let path = |name| Key::text(name).with("pattern", "^/[^?#{}]*$");
    let model = json!({"type": "string", "pattern": r"^[^\s,]+$", "maxLength": MAX_MODEL_BYTES});
    let methods = ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
    let word = schema::any_case(&format!("({}|HEAD)", methods.join("|")));
    let method = json!({"anyOf": [{"enum": methods}, schema::matching(&format!(r"{word}(\s*,\s*{word})*"))]});
    vec![
        path("path").help(
            "Path of the URL, unique in the cluster unless its routes have models. A route with an engine \
             includes all paths below it.",
        ),
        Key::names("stages", &json!({"type": "string", "minLength": 1}))
            .with("minItems", 1)
            .help("Names of the stages that a request passes through, in order."),
        path("strip").help("Start of the path that an engine does not get."),
        Key::names("methods", &method)
            .help("HTTP methods that the route accepts. GET includes HEAD. The default is only POST."),
        Key::flag("public")
            .with("default", false)
            .help("Whether the route needs no API key, even if the pipeline requires keys."),
        Key::names("models", &model)
            .with("maxItems", MAX_MODELS)
            .help("Values of a request's field `model` that select this route, at or below /v1."),
    ]
}

pub(super) fn rollout() -> Vec<Key> {
    vec![
        Key::new("max_parallel", replica_count())
            .with("default", "all")
            .help("Maximum number of replicas of each stage that are replaced at a time."),
        Key::time("min_healthy_time").help("Time that new replicas must be ready before the next step."),
        Key::time("progress_deadline").above_zero().help(
            "Maximum time until another replica becomes ready, instead of a maximum time for each step.",
        ),
        Key::new("canary", map(&canary(), &[])),
        Key::new("thresholds", map(&thresholds(), &[])),
        Key::flag("in_place")
            .with("default", false)
            .help("Whether the serving revision stops first if both revisions do not fit."),
    ]
}

pub(super) fn canary() -> Vec<Key> {
    vec![
        Key::new("replicas", replica_count())
            .with("maximum", MAX_REPLICAS)
            .with("default", 1)
            .help("Replicas of each stage."),
        Key::share("weight")
            .with("default", "10%")
            .help("Share of the requests, in whole percent."),
        Key::new("header", map(&header(), &["name", "value"]))
            .help("Requests with this header always go to the canary."),
        Key::flag("auto_promote")
            .with("default", false)
            .help("Promotes the canary automatically if it stays within the thresholds."),
    ]
}

pub(super) fn header() -> Vec<Key> {
    vec![
        Key::text("name").with("pattern", "^[-0-9A-Za-z!#$%&'*+.^_`|~]+$"),
        Key::text("value").with("pattern", "^[ -~]+$"),
    ]
}

pub(super) fn thresholds() -> Vec<Key> {
    vec![
        Key::share("max_error_rate").help("Maximum share of requests that may fail."),
        Key::time("max_p99").above_zero().help(
            "Maximum response time of 99 % of the requests. For a stream, the time until its first event.",
        ),
        Key::count("min_requests")
            .with("default", DEFAULT_MIN_REQUESTS)
            .help("Number of requests before the thresholds are checked."),
    ]
}

fn replica_count() -> Value {
    json!({"anyOf": [Key::count("replicas").schema, schema::choice(&["all"])]})
}
