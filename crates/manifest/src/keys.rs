//! The keys of a manifest outside of its stages, and the JSON Schema of the whole manifest.

use mosec_types::rollout::DEFAULT_MIN_REQUESTS;
use mosec_types::spec::{
    DEFAULT_CAPACITY, MAX_CLUSTER_REQUEST_BYTES, MAX_MODEL_BYTES, MAX_MODELS, MAX_PARALLEL_JOBS,
    MAX_REPLICAS, MAX_REQUIREMENT_BYTES, MAX_REQUIREMENTS, MAX_STAGES,
};
use serde_json::{Value, json};

use crate::schema::{self, Key, map};
use crate::stage;

/// Returns the JSON Schema of manifests. `docs/manifest.schema.json` is a copy.
pub fn json_schema() -> String {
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
            .help(
                "Name, unique in the cluster. It has up to 63 characters of `a-z`, `0-9`, `-` and `_`, \
                 and starts with a letter or digit.",
            ),
        Key::text("source").help(
            "Directory of the code, relative to the manifest and by default the same. It is uploaded \
             to the nodes, and is the first entry of `sys.path`.",
        ),
        Key::text("python").help(
            "Python interpreter of all stages, instead of the default of each node. A name without \
             `/` is looked up on the `PATH` of the node. A relative path starts at the manifest.",
        ),
        Key::new("conda", file_or_lines.clone()).help(
            "System packages and the Python version, which nodes install from conda-forge: a list, or an \
             `environment.yml`, `packages.txt` or explicit lock file, relative to `source`.",
        ),
        Key::new("requirements", file_or_lines).help(
            "Python packages to install: a requirements file, `pyproject.toml` or `pyproject.toml[EXTRA]`, \
             relative to `source`, or a list of lines and requirements files.",
        ),
        Key::list("stages", stage::schema())
            .help("Workers and engines of the pipeline.")
            .with("minItems", 1)
            .with("maxItems", MAX_STAGES),
        Key::list("routes", map(&route(), &["path"]))
            .help(
                "Paths that clients call. The default is `/inference` through all stages that are not \
                 called, or `/v1` for a single engine.",
            )
            .with("minItems", 1)
            .with("maxItems", MAX_STAGES),
        Key::time("timeout").above_zero().help(
            "Maximum time from the end of the request body to the response. By default 3s, plus the \
             timeouts of a route's stages if they exceed that.",
        ),
        Key::count("capacity").with("default", DEFAULT_CAPACITY).help(
            "Maximum number of requests in the queue of each stage. If the first queue is full, \
             requests get 429. If a later one is full, the previous stage waits.",
        ),
        Key::size("max_request_size")
            .with("maximum", MAX_CLUSTER_REQUEST_BYTES)
            .above_zero()
            .with("default", "10MiB")
            .help(
                "Maximum size of a request body. It limits requests to an engine only for jobs, if the \
                 route has `models`, or if the gateway reads IDs of sessions or responses from the body.",
            ),
        Key::time("drain_timeout").with("default", "10m").help(
            "Time for which streams, jobs and requests of an engine continue when their replica stops. With \
             `jobs`, the default is 1h, or the sum of the timeouts of a route's stages if that is longer.",
        ),
        Key::time("idle_timeout").above_zero().help(
            "Time without requests after which the pipeline stops, at least 1s. The next request \
             starts it. Such a pipeline may also stop to make room for another.",
        ),
        Key::time("max_start_wait")
            .above_zero()
            .with("default", "5m")
            .help("Maximum time that a request waits for the start of a stopped pipeline, from 1s to 24h."),
        Key::count("priority")
            .with("minimum", 0)
            .with("default", 0)
            .help("If resources are short, pipelines with a higher number get them first."),
        Key::choice("keys", &["required", "none"])
            .with("default", "none")
            .help("Whether requests need an API key."),
        Key::new("rollout", map(&rollout(), &[])).help("How a new revision replaces the previous one."),
        Key::text("script").help(
            "Script that workers run first, relative to `source`. Its classes are `__main__:Class`, \
             and its settings are ignored. Manifests with this key are not uploaded.",
        ),
        Key::list("script_args", json!({"type": ["string", "number", "boolean"]}))
            .help("Command-line arguments of the script. They change no setting of the manifest."),
    ]
}

pub(super) fn route() -> Vec<Key> {
    let path = |name| Key::text(name).with("pattern", "^/[^?#{}]*$");
    let model = json!({"type": "string", "pattern": r"^[^\s,]+$", "maxLength": MAX_MODEL_BYTES});
    let methods = ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
    let word = schema::any_case(&format!("({}|HEAD)", methods.join("|")));
    let method = json!({"anyOf": [{"enum": methods}, schema::matching(&format!(r"{word}(\s*,\s*{word})*"))]});
    vec![
        Key::text("host").with("pattern", schema::HOST).help(
            "Host name, such as `app.example.com`. The route then gets only the requests for this name, and \
             goes before the routes without a host.",
        ),
        path("path").help(
            "Path of the URL, unique for its host unless its routes have models. A route with an engine \
             includes all paths below it.",
        ),
        Key::names("stages", &json!({"type": "string", "minLength": 1}))
            .with("minItems", 1)
            .help(
                "Names of the stages that a request passes through, in order and each at most once. The \
                 default is all stages that are not called.",
            ),
        path("strip").help(
            "Prefix of the path that an engine does not get. With `/qwen`, it gets `/v1/models` for \
             `/qwen/v1/models`.",
        ),
        Key::names("methods", &method).help(
            "HTTP methods that the route accepts. GET includes HEAD. The default is only POST. If the \
             list is set, a POST without a body also reaches the worker. Engines get all methods.",
        ),
        Key::choice("protocol", &["open_inference"]).help(
            "With `open_inference`, the route serves the clients of Triton and KServe over HTTP and gRPC. It \
             needs the path `/v2/models/NAME`, and one stage with `TensorMixin`.",
        ),
        Key::flag("public")
            .with("default", false)
            .help("Whether the route needs no API key, even if the pipeline requires keys."),
        Key::names("models", &model)
            .with("maxItems", MAX_MODELS)
            .help("Values of a request's field `model` that select this route."),
        Key::time("timeout").above_zero().help(
            "Maximum wait for the response, and then for each part of a stream, up to 24h. It replaces the \
             pipeline's `timeout`, and also limits callers and engines. Jobs ignore it.",
        ),
        Key::new(
            "jobs",
            json!({"anyOf": [Key::flag("jobs").schema, map(&jobs(), &[])]}),
        )
        .with("default", false)
        .help(
            "Whether the route also accepts jobs and bulk work: true, or the settings of its jobs. Its \
                   workers then have a default `timeout` of 1h.",
        ),
    ]
}

pub(super) fn jobs() -> Vec<Key> {
    vec![
        Key::time("keep")
            .above_zero()
            .with("default", "24h")
            .help("Time for which a finished job and its result are stored."),
        Key::count("parallel")
            .with("maximum", MAX_PARALLEL_JOBS)
            .help("Maximum number of running jobs. By default, as many as the replicas can process."),
    ]
}

pub(super) fn rollout() -> Vec<Key> {
    vec![
        Key::new("max_parallel", replica_count())
            .with("default", "all")
            .help(
                "Maximum number of replicas of each stage that are replaced at a time. The new revision \
                 gets the same share of the requests as it has of the replicas.",
            ),
        Key::time("min_healthy_time").help(
            "Time that new replicas must be ready before the next step. The default is 10s with a \
             canary, and otherwise 0.",
        ),
        Key::time("progress_deadline").above_zero().help(
            "Maximum time until another replica becomes ready, instead of a maximum time for each step.",
        ),
        Key::new("canary", map(&canary(), &[]))
            .help("First replicas of the new revision. They get some requests until it is promoted."),
        Key::new("thresholds", map(&thresholds(), &[])).help("Limits above which the update is reverted."),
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
            .help("Replicas of each stage. `all` makes a blue/green update."),
        Key::share("weight")
            .with("default", "10%")
            .help("Share of the requests, in whole percent."),
        Key::new("header", map(&header(), &["name", "value"]))
            .help("Requests with this header always go to the canary."),
        Key::flag("auto_promote").with("default", false).help(
            "Promotes the canary after `min_healthy_time` if it stays within the thresholds. With \
             thresholds, this needs `min_requests` requests.",
        ),
    ]
}

pub(super) fn header() -> Vec<Key> {
    vec![
        Key::text("name")
            .help("Name of the header.")
            .with("pattern", "^[-0-9A-Za-z!#$%&'*+.^_`|~]+$"),
        Key::text("value")
            .help("Value of the header.")
            .with("pattern", "^[ -~]+$"),
    ]
}

pub(super) fn thresholds() -> Vec<Key> {
    vec![
        Key::share("max_error_rate").help(
            "Maximum share of requests that fail with 5xx or 408, including streams that fail after \
             their first event.",
        ),
        Key::time("max_p99").above_zero().help(
            "Maximum response time of 99 % of the requests. For a stream, the time until its first event.",
        ),
        Key::count("min_requests")
            .with("default", DEFAULT_MIN_REQUESTS)
            .help(
                "Number of requests before the thresholds are checked. Requests that were rejected for \
                 lack of capacity do not count.",
            ),
    ]
}

fn replica_count() -> Value {
    json!({"anyOf": [Key::count("replicas").schema, schema::choice(&["all"])]})
}
