mod calls;
mod input;
mod jobs;
mod scalars;
mod scaling;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use mosec_types::rollout::{CanarySpec, HeaderMatch, Thresholds};
use mosec_types::spec::{Batching, Delivery, EngineRules, EngineSpec, PythonSource, RouteSpec, Spread};
use mosec_types::{PipelineName, PipelineSpec, RolloutSpec, StageIndex, StageSpec};
use proptest::prelude::*;

use super::*;

fn parse(text: &str) -> Result<PipelineSpec, ManifestError> {
    Manifest::parse(text, "p.yaml", Path::new("/srv/ocr")).map(|manifest| manifest.spec)
}

/// Returns all problems, one per line.
fn problems(text: &str) -> Vec<String> {
    parse(text)
        .map(|spec| format!("{spec:?}"))
        .unwrap_err()
        .to_string()
        .lines()
        .map(str::to_owned)
        .collect()
}

const SMALLEST: &str = "pipeline: echo\nstages:\n  - name: only\n    worker: server:Echo\n";

#[test]
fn defaults_are_those_of_mosec() {
    let spec = parse(SMALLEST).unwrap();
    let stage = StageSpec {
        args: None,
        engine: None,
        max_concurrency: None,
        name: "only".into(),
        module: "server".into(),
        class: "Echo".into(),
        replicas: 1,
        max_batch_size: 1,
        max_wait: Duration::from_millis(10),
        batching: Default::default(),
        timeout: Duration::from_secs(3),
        env: Vec::new(),
        node_selector: BTreeMap::new(),
        delivery: Delivery::Retry,
        attempts: 3,
        mime: "application/json".into(),
        streaming: false,
        request_headers: Vec::new(),
        needs: Default::default(),
        spread: Vec::new(),
        anti_affinity: Vec::new(),
        max_requests: None,
        max_memory: None,
        start_timeout: None,
        preload: false,
        private_directory: false,
        fair_keys: false,
        queue_timeout: None,
        affinity: None,
        max_replicas: None,
        target_load: None,
        calls: BTreeMap::new(),
        secrets: Default::default(),
        model_files: Vec::new(),
    };
    let expected = PipelineSpec {
        drain_timeout: None,
        idle_timeout: None,
        max_start_wait: None,
        priority: 0,
        required_features: Default::default(),
        keys: mosec_types::KeyPolicy::None,
        name: PipelineName::new("echo").unwrap(),
        source: PythonSource {
            dir: "/srv/ocr".into(),
            ..Default::default()
        },
        stages: vec![stage],
        routes: vec![RouteSpec {
            path: "/inference".into(),
            stages: vec![StageIndex(0)],
            ..RouteSpec::default()
        }],
        timeout: Duration::from_secs(3),
        capacity: 1024,
        max_request_bytes: 10 << 20,
        openapi: None,
        rollout: Default::default(),
    };
    assert_eq!(spec, expected);
}

#[test]
fn every_key_is_read() {
    let spec = parse(
        r#"
pipeline: ocr
source: code
python: .venv/bin/python
requirements: [numpy>=2, "--no-index"]
timeout: 30s
capacity: 64
max_request_size: 1.5MiB
stages:
  - name: decode
    worker: pkg.server:Outer.Decode
    replicas: 2
    max_batch_size: 8
    max_wait: 0ms
    batching: adaptive
    timeout: 1.5s
    env: {THREADS: 04, FAST: true, EMPTY: "", NAME: yes}
    node_selector: {gpu: h200, zone: 1}
    delivery: at_most_once
    attempts: 1
    max_requests: 1000
    max_memory: 2GiB
    spread: {by: zone}
  - name: find
    worker: server:Find
    replicas: 2
    spread: [{by: node, max: 1}, {by: rack}]
    anti_affinity: [decode]
    env:
      - {CUDA_VISIBLE_DEVICES: 0}
      - {CUDA_VISIBLE_DEVICES: "1"}
routes:
  - path: /v1/find
    stages: [find]
  - path: /v1/all
"#,
    )
    .unwrap();
    let map = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|&(key, value)| (key.into(), value.into()))
            .collect()
    };
    let (decode, find) = (&spec.stages[0], &spec.stages[1]);
    let env = map(&[
        ("THREADS", "04"),
        ("FAST", "true"),
        ("EMPTY", ""),
        ("NAME", "yes"),
    ]);
    assert_eq!(spec.source.dir, "/srv/ocr/code");
    assert_eq!(spec.source.python.as_deref(), Some("/srv/ocr/.venv/bin/python"));
    assert_eq!(spec.source.requirements, ["numpy>=2", "--no-index"]);
    assert_eq!(
        (spec.timeout, spec.capacity, spec.max_request_bytes),
        (Duration::from_secs(30), 64, 3 << 19)
    );
    assert_eq!(
        (decode.module.as_str(), decode.class.as_str()),
        ("pkg.server", "Outer.Decode")
    );
    assert_eq!(
        (decode.max_requests, decode.max_memory),
        (Some(1000), Some(2 << 30))
    );
    assert_eq!(
        (decode.replicas, decode.max_batch_size, decode.attempts),
        (2, 8, 1)
    );
    assert_eq!(
        (decode.max_wait, decode.timeout),
        (Duration::ZERO, Duration::from_millis(1500))
    );
    assert_eq!(decode.env, [env.clone(), env]);
    assert_eq!(decode.node_selector, map(&[("gpu", "h200"), ("zone", "1")]));
    assert_eq!(decode.delivery, Delivery::AtMostOnce);
    let spread_by = |label: &str, max| Spread {
        by: label.into(),
        max,
    };
    assert_eq!(decode.spread, [spread_by("zone", None)]);
    assert_eq!(find.spread, [spread_by("node", Some(1)), spread_by("rack", None)]);
    assert_eq!(
        (&decode.anti_affinity[..], &find.anti_affinity[..]),
        (&[][..], &[StageIndex(0)][..])
    );
    assert_eq!(
        (decode.batching, find.batching),
        (Batching::Adaptive, Batching::Window)
    );
    assert_eq!(
        find.env,
        [
            map(&[("CUDA_VISIBLE_DEVICES", "0")]),
            map(&[("CUDA_VISIBLE_DEVICES", "1")])
        ]
    );
    let routes: Vec<_> = spec
        .routes
        .iter()
        .map(|route| (route.path.as_str(), route.stages.clone()))
        .collect();
    assert_eq!(
        routes,
        [
            ("/v1/find", vec![StageIndex(1)]),
            ("/v1/all", vec![StageIndex(0), StageIndex(1)])
        ]
    );
}

#[test]
fn api_keys_are_required_or_not() {
    let manifest = |value| format!("pipeline: p\nkeys: {value}\nstages:\n  - {{name: a, worker: \"a:B\"}}\n");
    assert!(parse(&manifest("required")).unwrap().keys.is_required());
    assert!(parse(&manifest("none")).unwrap().keys.is_none());
    assert_eq!(
        problems(&manifest("requird")),
        ["p.yaml:2:7: keys: expected required or none, found \"requird\""]
    );
}

#[test]
fn an_engine_needs_only_its_command() {
    let command = r#"serve 'a b' --uds {socket} --config '{"a": 1}'"#;
    let text = format!("pipeline: llm\nstages:\n  - name: qwen\n    engine: >-\n      {command}\n");
    let spec = parse(&text).unwrap();
    let engine = EngineSpec {
        command: command.into(),
        health: "/health".into(),
        start_timeout: Duration::from_secs(1800),
        affinity: None,
        rules: EngineRules::NEW,
        include_usage: false,
        sticky_responses: false,
        host_header: None,
        health_contains: Vec::new(),
        busy_status: None,
        image: None,
        nodes: None,
        other_nodes: None,
        sessions: None,
    };
    assert_eq!(spec.stages, [StageSpec::with_engine("qwen", engine)]);
    assert_eq!(spec.stages[0].timeout, Duration::from_secs(600));
    assert_eq!(
        (spec.routes[0].path.as_str(), &spec.routes[0].stages[..]),
        ("/v1", &[StageIndex(0)][..])
    );
    assert_eq!(spec.drain_timeout, None);
}

#[test]
fn all_keys_of_engines_are_read() {
    let manifest = Manifest::parse(
        "
pipeline: assistant
drain_timeout: 1m
stages:
  - name: qwen
    engine: serve --port {port}
    timeout: 30s
    max_concurrency: 8
    health: /ready
    start_timeout: 1h
    affinity: header:X-User
    delivery: retry
    trust_forwarded: true
    redirect_root: false
    sticky_responses: true
    host_header: LocalHost
    health_contains: READY
    busy_status: 409
    sessions: field:taskId
    replicas: 2
    gpus: 1
  - {name: chat, worker: 'server:Chat'}
routes:
  - {path: /qwen/v1, strip: /qwen, stages: [qwen]}
  - {path: /chat, stages: [chat]}
",
        "p.yaml",
        Path::new("/srv"),
    )
    .unwrap();
    let spec = &manifest.spec;
    let engine = EngineSpec {
        command: "serve --port {port}".into(),
        health: "/ready".into(),
        start_timeout: Duration::from_secs(3600),
        affinity: Some(mosec_types::spec::Affinity::Header("X-User".into())),
        include_usage: false,
        sticky_responses: true,
        host_header: Some("localhost".into()),
        health_contains: vec!["READY".into()],
        busy_status: Some(409),
        image: None,
        nodes: None,
        other_nodes: None,
        sessions: Some(mosec_types::spec::Sessions::Field("taskId".into())),
        rules: EngineRules {
            strict_health: true,
            ..EngineRules::default()
        },
    };
    let stage = &spec.stages[0];
    assert_eq!(stage.max_concurrency, Some(8));
    assert_eq!(stage.engine, Some(engine));
    assert_eq!((stage.replicas, stage.timeout), (2, Duration::from_secs(30)));
    let strips: Vec<_> = spec.routes.iter().map(|route| route.strip.as_str()).collect();
    assert_eq!(strips, ["/qwen", ""]);
    assert_eq!(spec.drain_timeout, Some(Duration::from_secs(60)));
    assert_eq!(manifest.worker_stages(), [&spec.stages[1]]);
}

#[test]
fn mistakes_with_engines_are_reported_with_their_position() {
    const ENGINE: &str = "pipeline: p\nstages:\n  - name: a\n    engine: serve {socket}\n";
    const NEITHER: &str = "pipeline: p\nstages:\n  - name: a\n";
    const WORKER: &str = SMALLEST;
    let cases = [
        (
            NEITHER,
            "",
            "p.yaml:3:5: stages[0].worker: missing, expected module:Class, or the key `engine` with a command",
        ),
        (
            NEITHER,
            "    engine: serve\n",
            "p.yaml:4:13: stages[0].engine: expected {socket} or {port} in the command, so that",
        ),
        (
            NEITHER,
            "    engine: [serve, '{socket}']\n",
            "p.yaml:4:13: stages[0].engine: expected a string, found a list",
        ),
        (
            ENGINE,
            "    worker: m:C\n",
            "p.yaml:4:5: stages[0].engine: expected `worker` or `engine`, found both: remove one",
        ),
        (
            ENGINE,
            "    max_batch_size: 0\n",
            "p.yaml:5:5: stages[0].max_batch_size: does not apply to engines",
        ),
        (
            ENGINE,
            "    max_wait: 1ms\n",
            "p.yaml:5:5: stages[0].max_wait: does not apply to engines",
        ),
        (
            ENGINE,
            "    batching: adaptive\n",
            "p.yaml:5:5: stages[0].batching: does not apply to engines",
        ),
        (
            ENGINE,
            "    max_concurrency: 5000\n",
            "p.yaml:5:22: stages[0].max_concurrency: expected 1 to 4096, found 5000",
        ),
        (
            ENGINE,
            "    health: ready\n",
            "p.yaml:5:13: stages[0].health: expected a path that starts with '/', found \"ready\"",
        ),
        (
            ENGINE,
            "    include_usage: true\n",
            "p.yaml:5:20: stages[0].include_usage: tokens are only counted on routes with `models`",
        ),
        (
            ENGINE,
            "    affinity: user\n",
            "p.yaml:5:15: stages[0].affinity: expected prefix, prompt, model, header:NAME or cookie:NAME, found \"user\"",
        ),
        (
            ENGINE,
            "    start_timeout: 0\n",
            "p.yaml:5:20: stages[0].start_timeout: expected a time above zero",
        ),
        (
            ENGINE,
            "  - {name: b, worker: 'm:C'}\n",
            "p.yaml:1:1: routes: missing, expected a list of routes, because an engine is the only stage of its route",
        ),
        (
            ENGINE,
            "  - {name: b, worker: 'm:C'}\nroutes:\n  - {path: /x, stages: [b, a]}\n",
            "p.yaml:7:24: routes[0].stages: expected an engine as the only stage",
        ),
        (
            ENGINE,
            "routes:\n  - {path: /x/y, strip: /y}\n",
            "p.yaml:6:25: routes[0].strip: expected the start of the path \"/x/y\", up to a '/', found \"/y\"",
        ),
        (
            ENGINE,
            "routes:\n  - {path: x, strip: /y}\n",
            "p.yaml:6:12: routes[0].path: expected a path that starts with '/'",
        ),
        (
            WORKER,
            "routes:\n  - {path: /x/y, strip: /x}\n",
            "p.yaml:6:25: routes[0].strip: only applies to routes with an engine: remove it",
        ),
        (
            WORKER,
            "    health: /\n",
            "p.yaml:5:5: stages[0].health: only applies to stages with `engine`",
        ),
        (
            WORKER,
            "    affinity: prompt\n",
            "p.yaml:5:15: stages[0].affinity: `prompt` only applies to stages with `engine`",
        ),
    ];
    for (manifest, added, expected) in cases {
        let found = problems(&format!("{manifest}{added}"));
        assert!(
            found.len() == 1 && found[0].starts_with(expected),
            "{added:?}\nexpected {expected}\nfound    {found:#?}"
        );
    }
}

#[test]
fn the_published_schema_is_current() {
    assert!(
        json_schema() == include_str!("../../../../docs/manifest.schema.json"),
        "run `cargo run --bin mosectl schema > docs/manifest.schema.json`"
    );
    let count = |text| json_schema().matches(text).count();
    assert_eq!(
        count("\"additionalProperties\": false"),
        count("\"properties\": {")
    );
}

#[test]
fn rollouts_and_resources_are_read() {
    let text = format!(
        "{SMALLEST}    gpus: 0.25
    gpu_memory: 10GiB
    cpus: 1.5
    memory: 2GiB
    start_timeout: 1h
rollout:
  max_parallel: 2
  progress_deadline: 10m
  in_place: true
  canary:
    replicas: all
    weight: 5%
    header: {{name: X-Canary, value: \"1\"}}
    auto_promote: true
  thresholds: {{max_error_rate: 0.5%, max_p99: 250ms, min_requests: 200}}
"
    );
    let spec = parse(&text).unwrap();
    let needs = mosec_types::ResourceRequirements {
        gpus: 25,
        gpu_memory: 10 << 30,
        cpus: 1500,
        memory: 2 << 30,
    };
    assert_eq!(spec.stages[0].needs, needs);
    assert_eq!(spec.stages[0].start_timeout, Some(Duration::from_secs(3600)));
    let canary = CanarySpec {
        replicas: 0,
        weight: 5,
        header: Some(HeaderMatch {
            name: "x-canary".into(),
            value: "1".into(),
        }),
        auto_promote: true,
    };
    let rollout = RolloutSpec {
        max_parallel: 2,
        min_healthy_time: Duration::from_secs(10),
        progress_deadline: Some(Duration::from_secs(600)),
        in_place: true,
        canary: Some(canary),
        thresholds: Thresholds {
            max_errors: Some(50),
            max_p99: Some(Duration::from_millis(250)),
            min_requests: 200,
        },
    };
    assert_eq!(spec.rollout, rollout);
    let canary = parse(&format!(
        "{SMALLEST}rollout: {{canary: {{}}, min_healthy_time: 0}}\n"
    ))
    .unwrap();
    let CanarySpec { replicas, weight, .. } = canary.rollout.canary.unwrap();
    assert_eq!((replicas, weight), (1, 10));
    assert_eq!(canary.rollout.min_healthy_time, Duration::ZERO);
}

#[test]
fn each_mistake_is_reported_with_its_position() {
    // Each text is appended to the smallest manifest. Its indentation decides whether it belongs to the stage, the list
    // of stages or the pipeline.
    let cases = [
        (
            "    spread: zone\n",
            "p.yaml:5:13: stages[0].spread: expected a map such as {by: zone}, or a list of them, found",
        ),
        (
            "    spread: {max: 1}\n",
            "p.yaml:5:13: stages[0].spread.by: missing, expected a node label such as zone, or `node` for the node's name",
        ),
        (
            "    spread: [{by: zone}, {by: node, max: 0}]\n",
            "p.yaml:5:42: stages[0].spread[1].max: expected 1 to 4096, found 0",
        ),
        (
            "    anti_affinity: [onyl]\n",
            "p.yaml:5:21: stages[0].anti_affinity[0]: no stage \"onyl\", did you mean \"only\"? (the stages are only)",
        ),
        (
            "    anti_affinity: [only]\n",
            "p.yaml:5:20: stages[0].anti_affinity: expected other stages, found the stage itself: to keep its own replicas",
        ),
        (
            "    replica: 2\n",
            "p.yaml:5:5: stages[0].replica: unknown key, did you mean \"replicas\"? (expected one of",
        ),
        (
            "    gpu: 2\n",
            "p.yaml:5:5: stages[0].gpu: unknown key, did you mean \"gpus\"? (expected one of name, worker, args, calls,",
        ),
        (
            "    gpus: 1.5\n",
            "p.yaml:5:11: stages[0].gpus: expected a fraction of one GPU, such as 0.25, or 1 to 32 whole GPUs, found 1.5",
        ),
        (
            "    gpus: many\n",
            "p.yaml:5:11: stages[0].gpus: expected a number with at most 2 decimal places, such as 1 or 0.5, found \"many\"",
        ),
        (
            "    gpu_memory: 40GiB\n",
            "p.yaml:5:17: stages[0].gpu_memory: requires gpus: set the number of GPUs",
        ),
        (
            "rollout: {canary: {weight: 10}}\n",
            "p.yaml:5:28: rollout.canary.weight: expected a percentage such as 10% or 0.5%, found the number 10",
        ),
        (
            "rollout: {canary: {weight: 0.5%}}\n",
            "rollout.canary.weight: expected a whole percentage",
        ),
        (
            "rollout: {canary: {weight: 101%}}\n",
            "p.yaml:5:28: rollout.canary.weight: expected 0% to 100%, found 101%",
        ),
        (
            "rollout: {max_parallel: 0}\n",
            "p.yaml:5:25: rollout.max_parallel: expected a whole number above 0, or all",
        ),
        (
            "rollout: {thresholds: {max_error: 1%}}\n",
            "p.yaml:5:24: rollout.thresholds.max_error: unknown key, did you mean \"max_error_rate\"?",
        ),
        (
            "rollout: {canary: {auto_promote: maybe}}\n",
            "rollout.canary.auto_promote: expected true or false, found \"maybe\"",
        ),
        (
            "rotes: []\n",
            "p.yaml:5:1: rotes: unknown key, did you mean \"routes\"?",
        ),
        (
            "    replicas: two\n",
            "p.yaml:5:15: stages[0].replicas: expected a whole number, found \"two\"",
        ),
        (
            "    replicas: 1.5\n",
            "p.yaml:5:15: stages[0].replicas: expected a whole number, found the number 1.5",
        ),
        (
            "    replicas: -1\n",
            "p.yaml:5:15: stages[0].replicas: expected a whole number from 0 to",
        ),
        (
            "    replicas: 0\n",
            "p.yaml:5:15: stages[0].replicas: expected 1 to 4096, found 0",
        ),
        (
            "    replicas:\n",
            "stages[0].replicas: expected a whole number, found nothing",
        ),
        (
            "    max_wait: 10\n",
            "p.yaml:5:15: stages[0].max_wait: expected a time with a unit, such as 10ms or 10s, found the number 10",
        ),
        (
            "    max_wait: 1ns\n",
            "p.yaml:5:15: stages[0].max_wait: expected a time such as 10ms, 1.5s, 2m or 1h, found \"1ns\"",
        ),
        (
            "    timeout: 0s\n",
            "p.yaml:5:14: stages[0].timeout: expected a time above zero",
        ),
        (
            "    delivery: once\n",
            "p.yaml:5:15: stages[0].delivery: expected retry or at_most_once, found \"once\"",
        ),
        (
            "    batching: Adapt\n",
            "p.yaml:5:15: stages[0].batching: expected window or adaptive, found \"Adapt\"",
        ),
        (
            "    env: A=1\n",
            "p.yaml:5:10: stages[0].env: expected a map of variables, or a list with one map",
        ),
        (
            "    env: [{A: 1}, {A: 2}]\n",
            "p.yaml:5:10: stages[0].env: expected one set of variables for each replica (1), found 2",
        ),
        (
            "    env: {A: [1]}\n",
            "p.yaml:5:14: stages[0].env.A: expected a string, found a list",
        ),
        (
            "    env: {A=B: 1}\n",
            "p.yaml:5:11: stages[0].env.A=B: expected a name without '='",
        ),
        (
            "    node_selector: [a]\n",
            "p.yaml:5:20: stages[0].node_selector: expected a map of strings, found a list",
        ),
        (
            "max_request_size: 10 megs\n",
            "p.yaml:5:19: max_request_size: expected a size such as 512KiB or 10MiB, or a number",
        ),
        (
            "max_request_size: 0\n",
            "p.yaml:5:19: max_request_size: expected at least 1",
        ),
        (
            "max_request_size: 1025MiB\n",
            "p.yaml:5:19: max_request_size: expected at most 1 GiB, the limit for requests in a cluster, found \
             1074790400 bytes",
        ),
        (
            "routes:\n  - stages: [only]\n",
            "p.yaml:6:5: routes[0].path: missing, expected the path, such as /inference",
        ),
        (
            "routes:\n  - path: inference\n",
            "p.yaml:6:11: routes[0].path: expected a path that starts with '/'",
        ),
        (
            "routes:\n  - path: /metrics\n",
            "p.yaml:6:11: routes[0].path: '/metrics' is reserved",
        ),
        (
            "routes:\n  - path: /x\n    stages: [onyl]\n",
            "p.yaml:7:14: routes[0].stages[0]: no stage \"onyl\", did you mean \"only\"? (the stages are only)",
        ),
        (
            "routes:\n  - path: /x\n    stages: [only, only]\n",
            "p.yaml:7:20: routes[0].stages[1]: the stage \"only\" is listed twice",
        ),
        (
            "routes: /x\n",
            "p.yaml:5:9: routes: expected a list, found \"/x\"",
        ),
        ("    name: again\n", "p.yaml:5:5: stages[0].name: duplicate key"),
        (
            "    node_selector: {a: 1, b: 2, a: 3}\n",
            "p.yaml:5:33: stages[0].node_selector.a: duplicate key",
        ),
        (
            "  - name: only\n    worker: server:Echo\n",
            "p.yaml:5:11: stages[1].name: the name \"only\" is already used",
        ),
        (
            "  - name: b\n    worker: server.Echo\n",
            "p.yaml:6:13: stages[1].worker: expected module:Class, such as server:Preprocess, found",
        ),
        (
            "  - name: 7\n    worker: a:B\n",
            "p.yaml:5:11: stages[1].name: expected a string (use quotes if it looks like a number)",
        ),
        (
            "  - b\n",
            "p.yaml:5:5: stages[1]: expected a map with the keys name, worker,",
        ),
    ];
    for (added, expected) in cases {
        let found = problems(&format!("{SMALLEST}{added}"));
        assert!(
            found.len() == 1 && found[0].contains(expected),
            "{added:?}\nexpected {expected}\nfound    {found:#?}"
        );
    }
}

#[test]
fn missing_keys_are_reported() {
    assert_eq!(
        problems(""),
        [format!(
            "p.yaml: empty, expected the keys {}",
            keys::pipeline().join(", ")
        )]
    );
    assert_eq!(
        problems("timeout: 1s\n"),
        [
            "p.yaml:1:1: pipeline: missing, expected the pipeline's name",
            "p.yaml:1:1: stages: missing, expected a list of stages"
        ]
    );
    assert_eq!(
        problems("pipeline: x\nstages: []\n"),
        ["p.yaml:2:9: stages: expected 1 to 256 stages, found 0"]
    );
    assert_eq!(
        problems("- a\n"),
        [format!(
            "p.yaml:1:1: expected a map with the keys {}, found a list",
            keys::pipeline().join(", ")
        )]
    );
    assert!(
        problems("pipeline: Big Name\nstages: []\n")[0]
            .contains("p.yaml:1:11: pipeline: invalid pipeline name")
    );
}

#[test]
fn all_mistakes_are_reported_in_the_order_of_the_file() {
    let text = "stages:\n  - name: a\n    wroker: m:C\n    replicas: x\n  - name: b\n    worker: c\ntimeout: 3\npipeline: ''\n";
    let found = problems(text);
    let keys: Vec<_> = found
        .iter()
        .map(|line| line.split(": ").nth(1).unwrap())
        .collect();
    assert_eq!(
        keys,
        [
            "stages[0].worker",
            "stages[0].wroker",
            "stages[0].replicas",
            "stages[1].worker",
            "timeout",
            "pipeline"
        ]
    );
}

/// Values that are out of range are reported together with values of the wrong type. Problems that another mistake may
/// have caused are left out.
#[test]
fn independent_mistakes_are_reported_together() {
    let text = "\
pipeline: x
capacity: 0
stages:
  - name: a
    worker: m:C
    replicas: 0
    worker: m:C
  - name: a
    worker: m:D
    timeout: 0s
    anti_affinity: [b]
  - worker: m:E
    attempts: 0
  - name: c
    worker: m.F
    replicas: two
    env: [{A: 1}, {A: 2}]
    gpus: many
    gpu_memory: 1GiB
routes:
  - {path: inference}
  - {stages: [a]}
  - {path: /x, stages: [a, gone]}
  - {path: /x}
";
    let found = problems(text);
    let found: Vec<_> = found
        .iter()
        .map(|line| line.strip_prefix("p.yaml:").unwrap())
        .map(|line| line.splitn(3, ": ").take(2).collect::<Vec<_>>().join(" "))
        .collect();
    let expected = [
        "2:11 capacity",
        "6:15 stages[0].replicas",
        "7:5 stages[0].worker",
        "8:11 stages[1].name",
        "10:14 stages[1].timeout",
        "12:5 stages[2].name",
        "13:15 stages[2].attempts",
        "15:13 stages[3].worker",
        "16:15 stages[3].replicas",
        "18:11 stages[3].gpus",
        "21:12 routes[0].path",
        "22:5 routes[1].path",
        "24:12 routes[3].path",
    ];
    assert_eq!(found, expected);
    // An unknown stage in a route is reported if all stages have names.
    let text = "stages:\n  - {name: a, worker: m:C, replicas: 0}\nroutes:\n  - {path: /x, stages: [gone]}\n";
    let keys: Vec<_> = problems(text)
        .iter()
        .map(|line| line.split(": ").nth(1).unwrap().to_owned())
        .collect();
    assert_eq!(keys, ["pipeline", "stages[0].replicas", "routes[0].stages[0]"]);
}

#[test]
fn errors_about_workers_have_a_position() {
    let manifest = Manifest::parse(SMALLEST, "p.yaml", Path::new("/srv")).unwrap();
    assert_eq!(manifest.worker_stages()[0].class, "Echo");
    let error = manifest.key_errors([("stages[0].worker".into(), "there is no module server".into())]);
    assert_eq!(
        error.to_string(),
        "p.yaml:4:13: stages[0].worker: there is no module server"
    );
    let error = manifest.key_errors([
        ("stages[0].worker".to_owned(), "no class".to_owned()),
        ("stages[0].name".to_owned(), "no name".to_owned()),
    ]);
    assert_eq!(
        error.to_string(),
        "p.yaml:3:11: stages[0].name: no name\np.yaml:4:13: stages[0].worker: no class"
    );
}

#[test]
fn the_examples_are_valid() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let mut checked = 0;
    for entry in std::fs::read_dir(&examples).unwrap() {
        let path = entry.unwrap().path().join("pipeline.yaml");
        if let Ok(text) = std::fs::read_to_string(&path) {
            Manifest::parse(&text, &path.to_string_lossy(), Path::new("/srv"))
                .unwrap_or_else(|error| panic!("{error}"));
            checked += 1;
        }
    }
    assert!(checked > 0, "no manifest in {}", examples.display());
}

proptest! {
    #[test]
    fn parser_does_not_panic_on_any_text(text in "(\\PC|\n){0,200}") {
        let _ = parse(&text);
    }

    #[test]
    fn parser_does_not_panic_on_an_edited_manifest(
        at in 0usize..SMALLEST.len(),
        text in "[-a-z:\\[\\]{}#&*!|>'\"% \n]{0,4}",
    ) {
        let mut edited = SMALLEST.to_owned();
        edited.insert_str(at, &text);
        if let Err(error) = parse(&edited) {
            prop_assert!(!error.problems.is_empty());
        }
    }
}

#[test]
fn requirements_are_a_file_or_a_list() {
    let with = |value: &str| format!("{SMALLEST}requirements: {value}\n");
    let parsed = Manifest::parse(&with("requirements.txt"), "p.yaml", Path::new("/srv")).unwrap();
    assert_eq!(parsed.requirements_file.as_deref(), Some("requirements.txt"));
    assert_eq!(parsed.spec.source.requirements, [""; 0]);
    let parsed = Manifest::parse(&with("[a, b==1]"), "p.yaml", Path::new("/srv")).unwrap();
    assert_eq!(
        (parsed.requirements_file, parsed.spec.source.requirements.len()),
        (None, 2)
    );
    for (value, problem) in [
        (
            r#"[a, "b\nc"]"#,
            "p.yaml:5:19: requirements[1]: expected one non-empty line",
        ),
        (
            "{a: 1}",
            "p.yaml:5:15: requirements: expected a file such as requirements.txt, or a list",
        ),
        ("7", "p.yaml:5:15: requirements: expected a string"),
    ] {
        let found = problems(&with(value));
        assert!(found.len() == 1 && found[0].starts_with(problem), "{found:?}");
    }
}

#[test]
fn args_keep_their_order_and_types() {
    let with_args = |args: &str| {
        parse(&format!(
            "pipeline: p\nstages: [{{name: a, worker: 'm:A', args: {args}}}]"
        ))
    };
    let spec = with_args("{z: [1, 1.0, 1e3, 0x10, '1', no, true, ~], a: {2: \"\\\"\"}}").unwrap();
    let expected = r#"{"z":[1,1.0,1000.0,16,"1","no",true,null],"a":{"2":"\""}}"#;
    assert_eq!(spec.stages[0].args.as_deref(), Some(expected));
    assert_eq!(with_args("{}").unwrap().stages[0].args, None);
    for (args, problem) in [
        ("[small]", "stages[0].args: expected a map such as"),
        ("{a: {b: 1, b: 2}}", "stages[0].args.a.b: duplicate key"),
    ] {
        let error = with_args(args).unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
    }
    let engine = parse("pipeline: p\nstages: [{name: a, engine: 'x {port}', args: {a: 1}}]");
    assert!(
        engine
            .unwrap_err()
            .to_string()
            .contains("stages[0].args: only applies to workers")
    );
}

#[test]
fn the_timeout_of_requests_follows_the_stages_unless_it_is_set() {
    for (pipeline, first, second, seconds) in [
        ("", "", "", 3),
        ("", "timeout: 1s", "timeout: 2s", 3),
        ("", "timeout: 3s", "timeout: 3s", 9),
        ("", "", "timeout: 30s", 33),
        ("", "", "timeout: 30s, max_concurrency: 2", 3),
        (
            "routes: [{path: /a, stages: a}, {path: /b, stages: b}]",
            "timeout: 5s",
            "timeout: 4s",
            8,
        ),
        ("timeout: 3s", "", "timeout: 30s", 3),
    ] {
        let stages = format!("[{{name: a, worker: 'm:A', {first}}}, {{name: b, worker: 'm:B', {second}}}]");
        let text = format!("pipeline: p\nstages: {stages}\n{pipeline}");
        let manifest = Manifest::parse(&text, "p.yaml", Path::new("/srv")).unwrap();
        assert_eq!(
            manifest.request_timeout(&manifest.spec).as_secs(),
            seconds,
            "{text}"
        );
    }
}
