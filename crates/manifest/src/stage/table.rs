//! The table of stage settings. The parser, the JSON Schema, `plan` and `describe` follow from it (ADR 41).
//!
//! A row names a key and its type, and stores its value. If [`StageSpec`] has a field with the key's name,
//! `plan` and `describe` find the value there. Other rows need [`Setting::show`].

use std::sync::LazyLock;

use mosec_types::StageSpec;
use mosec_types::resources::{MAX_GPUS, WHOLE_CPU, WHOLE_GPU};
use mosec_types::spec::{
    DEFAULT_ATTEMPTS, DEFAULT_HEALTH_PATH, EngineRules, IMAGE_SECRET, MAX_ATTEMPTS, MAX_BATCH_SIZE,
    MAX_CONCURRENCY, MAX_NODES_PER_REPLICA, MAX_REPLICAS, MAX_SPREADS, SecretUse, normalize_host,
};
use serde_json::json;

use super::Spreads;
use super::args::Args;
use super::env::{self, Env};
use super::model_files::{self, Repos};
use super::setting::{Setting, Shown};
use crate::read::{Names, Parts, Share, Size};
use crate::schema::{HOST, Key, NUMBER, any_case};

/// All settings, in the order in which they are read.
pub static ALL: LazyLock<Vec<Setting>> = LazyLock::new(|| {
    let groups = [
        basics(),
        resources(),
        placement(),
        limits(),
        engines(),
        several_nodes(),
        containers(),
    ];
    groups.into_iter().flatten().collect()
});

/// Returns the keys that a stage with a worker accepts.
pub fn worker_keys() -> Vec<&'static str> {
    ALL.iter()
        .filter(|setting| !["engine", "image"].contains(&setting.requires.unwrap_or(setting.name())))
        .map(Setting::name)
        .collect()
}

/// The program of a stage, and how it gets requests. `describe` has its own columns for these.
fn basics() -> Vec<Setting> {
    let texts = json!({"$ref": "#/$defs/texts"});
    vec![
        Key::text("name")
            .with("minLength", 1)
            .with("maxLength", 200)
            .help("Name in routes, metrics and commands, unique in the pipeline.")
            .read_first(),
        Key::text("worker")
            .with("pattern", "^[^:]+:[^:]+$")
            .help("`module:Class` of a subclass of `mosec.Worker`. A stage needs this, `engine` or `image`.")
            .read_first()
            .show(|stage| {
                let class = format!("{}:{}", stage.module, stage.class);
                stage.engine.is_none().then(|| Shown::plain(class))
            }),
        Key::new("args", json!({"type": "object"}))
            .help("Keyword arguments for `__init__` of the worker class, as JSON values.")
            .read(|stage, Args(args)| stage.args = args),
        Key::new("calls", texts.clone())
            .help(
                "Stages that the worker calls. With `{score: rerank}`, `__init__` gets a handle of the \
                 stage `rerank` as its argument `score`.",
            )
            .read_into_draft(|draft, calls| draft.calls = calls),
        Key::text("image")
            .with("pattern", r"^([A-Za-z0-9.-]+(:[0-9]+)?/)?[a-z0-9]+([._/-]+[a-z0-9]+)*(:\w[\w.-]*)?(@sha256:[0-9a-f]{64})?$")
            .help("Container image that runs as an engine, such as `registry.example.com/team/app:1.0`.")
            .read_first()
            .show(|stage| Some(Shown::plain(stage.image()?.to_string()))),
        Key::text("engine")
            .help(
                "Command that starts an HTTP server instead of a worker, without a shell. The server must \
                 listen on the Unix socket `{socket}`, or on `{port}` of 127.0.0.1. With `image`, these are the \
                 arguments of the container.",
            )
            .read_first()
            .show(|stage| {
                let command = &stage.engine.as_ref()?.command;
                // `None` would show the whole field `engine` of the specification.
                Some(Shown::Plain(json!((!command.is_empty()).then_some(command))))
            }),
        Key::count("replicas")
            .with("maximum", MAX_REPLICAS)
            .with("default", 1)
            .help("Number of worker processes in the whole cluster.")
            .read(|stage, count| stage.replicas = count),
        Key::count("max_batch_size")
            .with("maximum", MAX_BATCH_SIZE)
            .with("default", 1)
            .help(
                "Maximum number of requests in one call of `forward`. With 1, `forward` gets a single \
                 item instead of a list.",
            )
            .read_for_batches(|stage, count| stage.max_batch_size = count),
        Key::time("max_wait")
            .with("default", "10ms")
            .help("Maximum time that a batch waits for more requests.")
            .read_for_batches(|stage, time| stage.max_wait = time),
        Key::choice("batching", &["window", "adaptive"])
            .with("default", "window")
            .help(
                "When an incomplete batch starts: `window` waits for `max_wait`, and `adaptive` starts at \
                 once if a worker is idle.",
            )
            .read_for_batches(|stage, batching| stage.batching = batching),
        Key::time("timeout")
            .above_zero()
            .with("default", "3s")
            .help(
                "Maximum time of `forward` for one batch, including all items of its lists. \
                 With `calls`, the timeouts of the callees are \
                 added to the default. For an engine, it limits the time in the queue and then the time \
                 without data, by default to 10m.",
            )
            .read(|stage, time| stage.timeout = time),
        Key::new(
            "env",
            json!({"oneOf": [env::schema(), {"type": "array", "items": env::schema()}]}),
        )
        .help(
            "Environment variables: one map for all replicas, or one map for each. A value may be \
             `{secret: NAME}`, or `{secret_file: NAME}` for the path of a file with the secret. \
             Viewers can read all other values.",
        )
        .read_into_draft(|draft, Env { plain, secrets }| {
            (draft.env, draft.spec.secrets) = (Some(plain), secrets)
        }),
        Key::new("model_files", model_files::schema())
            .help(
                "Repositories on the Hugging Face Hub, paths and URLs whose files a node downloads before \
                 a replica starts.",
            )
            .read(|stage, Repos(repos)| stage.model_files = repos),
        Key::new("node_selector", texts)
            .help(
                "Labels that a node must have to run this stage. The label `node` is the name of the \
                 node.",
            )
            .read(|stage, labels| stage.node_selector = labels),
        Key::choice("delivery", &["retry", "at_most_once"])
            .with("default", "retry")
            .help(
                "Whether a request is retried if its replica fails before it has responded. With \
                 `at_most_once`, it also fails with the node of an earlier stage, because it may have \
                 reached this one. By default, engines repeat only harmless requests.",
            )
            .read(|stage, delivery| {
                stage.delivery = delivery;
                if let Some(engine) = &mut stage.engine {
                    engine.rules.safe_retries = false;
                }
            })
            .show(|stage| {
                let is_safe = stage.engine.as_ref()?.rules.safe_retries;
                is_safe.then(|| Shown::plain("retry if harmless"))
            }),
        Key::count("attempts")
            .with("maximum", MAX_ATTEMPTS)
            .with("default", DEFAULT_ATTEMPTS)
            .help("Maximum number of times that a request is sent to a replica of this stage.")
            .read(|stage, count| stage.attempts = count),
    ]
}

/// Resources that each replica reserves. `describe` lists those that are set.
pub fn resources() -> Vec<Setting> {
    let pattern = format!(r"^\s*{NUMBER}\s*m?\s*$");
    let fraction = json!({"type": ["number", "string"], "pattern": pattern, "minimum": 0});
    vec![
        Key::new("gpus", fraction.clone())
            .with("maximum", MAX_GPUS)
            .help(
                "GPUs of each replica: a whole number, or a fraction to share one. 0 hides all GPUs. \
                 Without this key, a replica reserves no GPU, but can see them.",
            )
            .read_into_draft(|draft, Parts::<WHOLE_GPU>(parts)| {
                draft.spec.needs.gpus = parts;
                draft.hides_gpus = parts == 0;
            })
            .show(|stage| Shown::parts(stage.needs.gpus, WHOLE_GPU)),
        Key::size("gpu_memory")
            .help(
                "Memory that each GPU must have. For a fraction of a GPU, the replica reserves this much \
                 on it.",
            )
            .read(|stage, Size(bytes)| stage.needs.gpu_memory = bytes)
            .show(|stage| Shown::size(stage.needs.gpu_memory)),
        Key::new("cpus", fraction)
            .with("maximum", u32::MAX / WHOLE_CPU)
            .with("default", 0)
            .help("Processors that each replica reserves. Not enforced.")
            .read(|stage, Parts::<WHOLE_CPU>(parts)| stage.needs.cpus = parts)
            .show(|stage| Shown::parts(stage.needs.cpus, WHOLE_CPU)),
        Key::size("memory")
            .help("Memory that each replica reserves. Also a limit, if the system permits it.")
            .read(|stage, Size(bytes)| stage.needs.memory = bytes)
            .show(|stage| Shown::size(stage.needs.memory)),
    ]
}

/// Rules for placing replicas. `describe` has its own notation for these.
fn placement() -> Vec<Setting> {
    let rule = json!({"$ref": "#/$defs/spread"});
    let rules = json!({"type": "array", "maxItems": MAX_SPREADS, "items": rule});
    vec![
        Key::new("spread", json!({"oneOf": [rule, rules]}))
            .help("Node labels over whose values the replicas are spread, the most important first.")
            .read(|stage, Spreads(rules)| stage.spread = rules),
        Key::names("anti_affinity", &json!({"type": "string", "minLength": 1}))
            .help("Stages that never run on the same node as this one.")
            .read_into_draft(|draft, Names(names)| draft.anti_affinity = names),
    ]
}

/// The keys of one rule in `spread`.
pub(crate) fn spread() -> Vec<Key> {
    vec![
        Key::text("by")
            .with("minLength", 1)
            .with("maxLength", 200)
            .help("Label of nodes, such as `zone`, or `node` for single nodes."),
        Key::count("max").with("maximum", MAX_REPLICAS).help(
            "Maximum number of replicas on all nodes with the same value. Without it, replicas are \
             spread as evenly as possible. Nodes without the label are then used last.",
        ),
    ]
}

/// Limits of the replicas, and how they start. `describe` lists those that are set.
pub fn limits() -> Vec<Setting> {
    vec![
        Key::count("max_replicas")
            .with("maximum", MAX_REPLICAS)
            .help("If set, the number of replicas follows the load, between `replicas` and this.")
            .read(|stage, count| stage.max_replicas = Some(count)),
        Key::share("target_load")
            .with("default", "70%")
            .help("Share of its capacity that each replica should use.")
            .read(|stage, Share(share)| stage.target_load = Some(share))
            .show(|stage| {
                Some(Shown::plain(format!(
                    "{}%",
                    f64::from(stage.target_load?) / 100.0
                )))
            }),
        Key::count("max_concurrency")
            .with("maximum", MAX_CONCURRENCY)
            .help(
                "Maximum number of requests that one replica has at the same time. The default is 1 for \
                 workers, 64 with calls, and 256 for engines. A worker needs an async `forward` for more \
                 than 1.",
            )
            .read(|stage, count| stage.max_concurrency = Some(count)),
        Key::flag("fair_keys")
            .with("default", false)
            .help(
                "Whether a free place goes to the waiting API key with the fewest open requests, instead of \
                 the oldest request. An engine also needs `max_concurrency`.",
            )
            .read(|stage, is_on| stage.fair_keys = is_on),
        Key::time("queue_timeout")
            .above_zero()
            .help(
                "Time in a queue of the stage after which a request gets 429 with `retry-after`. Jobs keep \
                 waiting. An engine also needs `max_concurrency`.",
            )
            .read(|stage, time| stage.queue_timeout = Some(time)),
        Key::count("max_requests")
            .help("Number of requests after which a worker process is replaced.")
            .read(|stage, count| stage.max_requests = Some(count)),
        Key::size("max_memory")
            .above_zero()
            .help("Private memory, including child processes, above which a worker process is replaced.")
            .read(|stage, Size(bytes)| stage.max_memory = Some(bytes)),
        Key::time("start_timeout")
            .above_zero()
            .with("default", "30m")
            .help(
                "Maximum time until a worker or an engine is ready. A worker is killed after it only if \
                 you set the key.",
            )
            .read(|stage, time| match &mut stage.engine {
                Some(engine) => engine.start_timeout = time,
                None => stage.start_timeout = Some(time),
            })
            .show(|stage| Some(Shown::Time(stage.engine.as_ref()?.start_timeout))),
        Key::flag("preload")
            .with("default", false)
            .help(
                "Whether a node imports the module of the worker once, and forks its processes from \
                 there. The `env` of the replicas may differ only in `CUDA_VISIBLE_DEVICES`.",
            )
            .read(|stage, is_on| stage.preload = is_on),
        Key::flag("private_directory")
            .with("default", false)
            .help(
                "Whether each process runs in its own copy of the source directory and has its own \
                 `TMPDIR`, so that replicas can use files with fixed names.",
            )
            .read(|stage, is_on| stage.private_directory = is_on),
        Key::text("affinity")
            .with(
                "pattern",
                any_case("^(prefix|prompt|model|(header|cookie):[^ ]+)$"),
            )
            .help(
                "Sends related requests to the same replica of a first stage: by `header:NAME` or \
                 `cookie:NAME`, for workers also by `model`, and for engines by `prefix` or `prompt`.",
            )
            .read(|stage, affinity| match &mut stage.engine {
                Some(engine) => engine.affinity = Some(affinity),
                None => stage.affinity = Some(affinity),
            })
            .show(|stage| stage.engine.as_ref()?.affinity.as_ref().map(Shown::plain)),
    ]
}

/// Settings that only engines have. `plan` leaves out flags that have their default.
fn engines() -> Vec<Setting> {
    let words = json!({"type": "string", "pattern": r"\S"});
    vec![
        Key::text("health")
            .with("pattern", "^/")
            .with("default", DEFAULT_HEALTH_PATH)
            .help("Path that responds without an error when the engine is ready.")
            .read_for_engine(|engine, path| {
                engine.health = path;
                engine.rules.strict_health = true;
            })
            .show(|stage| Some(Shown::plain(&stage.engine.as_ref()?.health))),
        Key::new("health_contains", json!({"anyOf": [{"type": "array", "items": words}, words]}))
            .help("Text that the response to a health check must have, as whole words. Of a list, one is enough.")
            .read_for_engine(|engine, Names(texts)| engine.health_contains = texts)
            .show(|stage| {
                let texts = &stage.engine.as_ref()?.health_contains;
                (!texts.is_empty()).then(|| Shown::plain(texts))
            }),
        Key::count("busy_status")
            .with("minimum", 400)
            .with("maximum", 599)
            .help("Status with which the engine refuses a request before any work. Such a request waits and is sent again.")
            .read_for_engine(|engine, status| engine.busy_status = Some(status))
            .show(|stage| stage.engine.as_ref()?.busy_status.map(Shown::plain)),
        Key::text("sessions")
            .with("pattern", any_case("^(cookie|(header|field):[^ ]+)$"))
            .help("Keeps each session on its replica: by a `cookie` of the gateway, or by the engine's ID in `header:NAME` or `field:NAME`.")
            .read_for_engine(|engine, sessions| engine.sessions = Some(sessions))
            .show(|stage| stage.sessions().map(Shown::plain)),
        Key::flag("strict_health")
            .help(
                "Whether a status of 400 to 499 fails a health check. The default is true if the stage \
                 sets health.",
            )
            .read_for_engine(|engine, is_strict| engine.rules.strict_health = is_strict)
            .show(|stage| rules(stage)?.strict_health.then(|| Shown::plain(true))),
        Key::flag("trust_forwarded")
            .with("default", false)
            .help(
                "Whether the engine gets the x-forwarded-* headers of any client, and not only those of \
                 trusted proxies.",
            )
            .read_for_engine(|engine, trusts: bool| engine.rules.check_forwarded = !trusts)
            .show(|stage| (!rules(stage)?.check_forwarded).then(|| Shown::plain(true))),
        Key::flag("redirect_root")
            .with("default", true)
            .help("Whether a browser is redirected from the path `strip`, such as `/app`, to `/app/`.")
            .read_for_engine(|engine, redirects| engine.rules.redirect_root = redirects)
            .show(|stage| (!rules(stage)?.redirect_root).then(|| Shown::plain(false))),
        Key::text("host_header")
            .with("pattern", HOST)
            .help(
                "Name that the engine gets in the header `Host`, such as `localhost` for Ollama. The default \
                 is the name that the client has sent.",
            )
            .read_for_engine(|engine, name: String| engine.host_header = Some(normalize_host(&name).into()))
            .show(|stage| stage.engine.as_ref()?.host_header.clone().map(Shown::plain)),
        Key::flag("include_usage")
            .with("default", false)
            .help(
                "Whether gateways ask the engine for the usage of all streams, to count their tokens. A \
                 route of the stage needs `models`.",
            )
            .read_for_engine(|engine, is_on| engine.include_usage = is_on)
            .show(|stage| stage.engine.as_ref()?.include_usage.then(|| Shown::plain(true))),
        Key::flag("sticky_responses")
            .with("default", false)
            .help("Whether previous_response_id reaches the replica that has stored the response.")
            .read_for_engine(|engine, is_on| engine.sticky_responses = is_on)
            .show(|stage| {
                stage
                    .engine
                    .as_ref()?
                    .sticky_responses
                    .then(|| Shown::plain(true))
            }),
    ]
}

/// Settings of an engine whose replicas run on several nodes.
fn several_nodes() -> Vec<Setting> {
    vec![
        Key::count("nodes")
            .with("minimum", 2)
            .with("maximum", MAX_NODES_PER_REPLICA)
            .help(
                "Number of nodes on which each replica runs. Resources apply to each node. The command \
                 may contain `{rank}`, `{leader}` and `{leader_port}`.",
            )
            .read_for_engine(|engine, count| engine.nodes = Some(count))
            .show(|stage| stage.nodes().map(Shown::plain)),
        Key::text("other_nodes")
            .with("minLength", 1)
            .help("Command for all nodes of a replica except the first. The default is `engine`.")
            .read_for_engine(|engine, command| engine.other_nodes = Some(command))
            .show(|stage| stage.engine.as_ref()?.other_nodes.clone().map(Shown::plain)),
    ]
}

/// Settings that only stages with an image have.
fn containers() -> Vec<Setting> {
    vec![
        Key::count("port")
            .with("maximum", u16::MAX)
            .help("Port on which the server listens inside its container. The default is the only port that the image exposes.")
            .read_for_image(|stage, port| {
                if let Some(image) = stage.engine.as_mut().and_then(|engine| engine.image.as_mut()) {
                    image.port = Some(port);
                }
            })
            .show(|stage| stage.image()?.port.map(Shown::plain)),
        Key::new("image_secret", env::secret_name())
            .help("Name of a secret with `USER:PASSWORD` for the registry of the image.")
            .read_for_image(|stage, name| {
                let as_file = false;
                stage.secrets.insert(IMAGE_SECRET.into(), SecretUse { name, as_file });
            })
            .show(|stage| Some(Shown::plain(&stage.secrets.get(IMAGE_SECRET)?.name))),
    ]
}

fn rules(stage: &StageSpec) -> Option<EngineRules> {
    Some(stage.engine.as_ref()?.rules)
}
