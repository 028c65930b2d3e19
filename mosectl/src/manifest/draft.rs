//! Reads the keys of a manifest, and converts them to a pipeline specification.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use mosec_types::resources::VISIBLE_DEVICES;
use mosec_types::spec::{
    Batching, DEFAULT_CAPACITY, DEFAULT_ENGINE_ROUTE, DEFAULT_MAX_REQUEST_BYTES, DEFAULT_ROUTE,
    DEFAULT_TIMEOUT, Delivery, EngineRules, EngineSpec, MAX_REPLICAS, MAX_SPEC_BYTES, MAX_STAGES,
    PythonSource, RouteSpec, Spread,
};
use mosec_types::{
    KeyPolicy, PipelineName, PipelineSpec, ResourceRequirements, RolloutSpec, StageIndex, StageSpec,
};

use super::args::Args;
use super::read::{Fields, FromNode, Names, Reader, Size};
use super::rollout::{Cpus, Gpus};
use super::with_plain_blanks;
use super::yaml::{Node, Value};
use crate::nearest::nearest_word;

pub(super) const KEYS: &[&str] = &[
    "pipeline",
    "source",
    "python",
    "requirements",
    "stages",
    "routes",
    "timeout",
    "capacity",
    "max_request_size",
    "drain_timeout",
    "keys",
    "rollout",
];
pub(super) const STAGE_KEYS: &[&str] = &[
    "name",
    "worker",
    "args",
    "engine",
    "replicas",
    "max_batch_size",
    "max_wait",
    "batching",
    "timeout",
    "env",
    "node_selector",
    "delivery",
    "attempts",
    "gpus",
    "gpu_memory",
    "cpus",
    "memory",
    "spread",
    "anti_affinity",
    "max_requests",
    "max_memory",
    "max_concurrency",
    "health",
    "start_timeout",
    "affinity",
    "strict_health",
    "trust_forwarded",
    "redirect_root",
];
/// Keys of a stage that only apply to engines.
const ENGINE_KEYS: &[&str] = &[
    "health",
    "affinity",
    "strict_health",
    "trust_forwarded",
    "redirect_root",
];
/// Keys of a stage that only apply to workers.
const BATCH_KEYS: &[&str] = &["max_batch_size", "max_wait", "batching"];
pub(super) const SPREAD_KEYS: &[&str] = &["by", "max"];
pub(super) const ROUTE_KEYS: &[&str] = &["path", "stages", "strip", "methods", "public"];

/// Keys of a manifest. A missing required key is reported and left as `None`, so that the other keys are still
/// checked.
pub(super) struct Draft {
    pipeline: Option<PipelineName>,
    source: Option<String>,
    python: Option<String>,
    requirements: Option<Requirements>,
    stages: Option<Vec<Stage>>,
    routes: Option<Vec<Route>>,
    timeout: Option<Duration>,
    capacity: Option<u32>,
    max_request_size: Option<Size>,
    drain_timeout: Option<Duration>,
    keys: Option<KeyPolicy>,
    rollout: Option<RolloutSpec>,
}

enum Requirements {
    /// Path of a file in the source directory.
    File(String),
    Lines(Vec<String>),
}

struct Stage {
    name: Option<String>,
    program: Option<Program>,
    args: Option<Args>,
    replicas: Option<u32>,
    max_batch_size: Option<u32>,
    max_concurrency: Option<u32>,
    max_wait: Option<Duration>,
    batching: Option<Batching>,
    timeout: Option<Duration>,
    env: Option<Env>,
    node_selector: Option<BTreeMap<String, String>>,
    delivery: Option<Delivery>,
    attempts: Option<u32>,
    needs: ResourceRequirements,
    /// Whether the stage has `gpus: 0`. Without the key, it sees all GPUs of its node.
    hides_gpus: bool,
    spread: Option<Spreads>,
    anti_affinity: Option<Vec<String>>,
    max_requests: Option<u32>,
    max_memory: Option<Size>,
    start_timeout: Option<Duration>,
}

/// One or more rules for spreading replicas.
struct Spreads(Vec<Spread>);

/// Program that the replicas of a stage run.
enum Program {
    Worker(WorkerClass),
    Engine(EngineSpec),
}

struct WorkerClass {
    module: String,
    class: String,
}

enum Env {
    /// The same variables for all replicas.
    Shared(BTreeMap<String, String>),
    PerReplica(Vec<BTreeMap<String, String>>),
}

struct Route {
    path: Option<String>,
    stages: Option<Vec<String>>,
    strip: Option<String>,
    methods: Option<Vec<String>>,
    public: Option<bool>,
}

impl FromNode for Draft {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, KEYS)?;
        let pipeline = reader.required(&fields, "pipeline", "the pipeline's name");
        let stages = reader.required(&fields, "stages", "a list of stages");
        let source = reader.optional(&fields, "source");
        let python = reader.optional(&fields, "python");
        let requirements = reader.optional(&fields, "requirements");
        let needs_routes = |stages: &Vec<Stage>| stages.len() > 1 && stages.iter().any(Stage::has_engine);
        let routes = if stages.as_ref().is_some_and(needs_routes) {
            let expected = "a list of routes, because an engine is the only stage of its route";
            reader.required(&fields, "routes", expected)
        } else {
            reader.optional(&fields, "routes")
        };
        let timeout = reader.optional(&fields, "timeout");
        let capacity = reader.optional(&fields, "capacity");
        let max_request_size = reader.optional(&fields, "max_request_size");
        let drain_timeout = reader.optional(&fields, "drain_timeout");
        let keys = reader.optional(&fields, "keys");
        let rollout = reader.optional(&fields, "rollout");
        Some(Self {
            pipeline,
            source,
            python,
            requirements,
            stages,
            routes,
            timeout,
            capacity,
            max_request_size,
            drain_timeout,
            keys,
            rollout,
        })
    }
}

impl FromNode for Requirements {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::List(_) => {
                let lines: Vec<String> = Vec::read(reader, path, node)?;
                let lines: Vec<_> = lines.iter().map(|line| with_plain_blanks(line)).collect();
                Some(Self::Lines(lines))
            }
            Value::Scalar(_) => String::read(reader, path, node).map(Self::File),
            other => {
                let found = other.describe();
                let expected =
                    "expected a file such as requirements.txt, or a list of requirements such as numpy>=2";
                reader.record(path, node.position, format!("{expected}, found {found}"));
                None
            }
        }
    }
}

impl FromNode for Stage {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, STAGE_KEYS)?;
        let name = reader.required(&fields, "name", "the stage's name");
        let program = Program::read(reader, &fields);
        let args = reader.optional(&fields, "args");
        let replicas = reader.optional(&fields, "replicas");
        let max_batch_size = reader.optional(&fields, "max_batch_size");
        let max_concurrency = reader.optional(&fields, "max_concurrency");
        let max_wait = reader.optional(&fields, "max_wait");
        let batching = reader.optional(&fields, "batching");
        let timeout = reader.optional(&fields, "timeout");
        let env = reader.optional(&fields, "env");
        let node_selector = reader.optional(&fields, "node_selector");
        let delivery = reader.optional(&fields, "delivery");
        let attempts = reader.optional(&fields, "attempts");
        let gpus = reader.optional(&fields, "gpus");
        let gpu_memory = reader.optional(&fields, "gpu_memory");
        let cpus = reader.optional(&fields, "cpus");
        let memory = reader.optional(&fields, "memory");
        let spread = reader.optional(&fields, "spread");
        let anti_affinity = reader
            .optional(&fields, "anti_affinity")
            .map(|Names(names)| names);
        let max_requests = reader.optional(&fields, "max_requests");
        let max_memory = reader.optional(&fields, "max_memory");
        let start_timeout = fields
            .contains("worker")
            .then(|| reader.optional(&fields, "start_timeout"))
            .flatten();
        let hides_gpus = matches!(gpus, Some(Gpus(0)));
        let needs = ResourceRequirements {
            gpus: gpus.map_or(0, |Gpus(parts)| parts),
            gpu_memory: gpu_memory.map_or(0, |Size(bytes)| bytes),
            cpus: cpus.map_or(0, |Cpus(parts)| parts),
            memory: memory.map_or(0, |Size(bytes)| bytes),
        };
        Some(Self {
            name,
            program,
            args,
            replicas,
            max_batch_size,
            max_concurrency,
            max_wait,
            batching,
            timeout,
            env,
            node_selector,
            delivery,
            attempts,
            needs,
            hides_gpus,
            spread,
            anti_affinity,
            max_requests,
            max_memory,
            start_timeout,
        })
    }
}

impl Program {
    /// Reads the keys `worker` and `engine`, and those that only apply to one of them.
    fn read(reader: &mut Reader, fields: &Fields<'_>) -> Option<Self> {
        let worker = reader.optional(fields, "worker").map(Self::Worker);
        let command: Option<String> = reader.optional(fields, "engine");
        let health = reader.optional(fields, "health");
        let affinity = reader.optional(fields, "affinity");
        let rules = EngineRules {
            strict_health: reader
                .optional(fields, "strict_health")
                .unwrap_or(fields.contains("health")),
            safe_retries: !fields.contains("delivery"),
            check_forwarded: !reader.optional(fields, "trust_forwarded").unwrap_or(false),
            redirect_root: reader.optional(fields, "redirect_root").unwrap_or(true),
        };
        match (fields.contains("worker"), fields.contains("engine")) {
            (true, true) => {
                reader.reject(
                    fields,
                    &["engine"],
                    "expected `worker` or `engine`, found both: remove one",
                );
                worker
            }
            (true, false) => {
                reader.reject(
                    fields,
                    ENGINE_KEYS,
                    "only applies to stages with `engine`: remove it",
                );
                worker
            }
            (false, true) => {
                let problem = "does not apply to engines, because they get single requests: remove it";
                reader.reject(fields, BATCH_KEYS, problem);
                let defaults = EngineSpec::new(command.unwrap_or_default());
                Some(Self::Engine(EngineSpec {
                    health: health.unwrap_or(defaults.health),
                    start_timeout: reader
                        .optional(fields, "start_timeout")
                        .unwrap_or(defaults.start_timeout),
                    command: defaults.command,
                    affinity,
                    rules,
                }))
            }
            (false, false) => {
                let expected = "module:Class, or the key `engine` with a command";
                reader.required(fields, "worker", expected).map(Self::Worker)
            }
        }
    }
}

impl FromNode for WorkerClass {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let text = String::read(reader, path, node)?;
        match text.split_once(':') {
            Some((module, class)) if !module.is_empty() && !class.is_empty() && !class.contains(':') => {
                Some(Self {
                    module: module.to_owned(),
                    class: class.to_owned(),
                })
            }
            _ => {
                let found = node.value.describe();
                reader.record(
                    path,
                    node.position,
                    format!("expected module:Class, such as server:Preprocess, found {found}"),
                );
                None
            }
        }
    }
}

impl FromNode for Env {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::Map(_) => BTreeMap::read(reader, path, node).map(Self::Shared),
            Value::List(_) => Vec::read(reader, path, node).map(Self::PerReplica),
            other => {
                let found = other.describe();
                let expected = "expected a map of variables, or a list with one map for each replica";
                reader.record(path, node.position, format!("{expected}, found {found}"));
                None
            }
        }
    }
}

impl FromNode for Spreads {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::Map(_) => Spread::read(reader, path, node).map(|spread| Self(vec![spread])),
            Value::List(_) => Vec::read(reader, path, node).map(Self),
            other => {
                let found = other.describe();
                let expected = "expected a map such as {by: zone}, or a list of them";
                reader.record(path, node.position, format!("{expected}, found {found}"));
                None
            }
        }
    }
}

impl FromNode for Spread {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, SPREAD_KEYS)?;
        let by = reader.required(
            &fields,
            "by",
            "a node label such as zone, or `node` for the node's name",
        );
        let max = reader.optional(&fields, "max");
        Some(Self { by: by?, max })
    }
}

impl FromNode for Route {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, ROUTE_KEYS)?;
        let route = reader.required(&fields, "path", "the path, such as /inference");
        let stages = reader.optional(&fields, "stages").map(|Names(names)| names);
        let strip = reader.optional(&fields, "strip");
        let methods = reader
            .optional(&fields, "methods")
            .map(|Names(names)| to_methods(&names));
        let public = reader.optional(&fields, "public");
        Some(Self {
            path: route,
            stages,
            strip,
            methods,
            public,
        })
    }
}

/// Returns the methods in `names`, such as `GET, post`, in upper case. Leaves out `HEAD` if `GET` includes it.
fn to_methods(names: &[String]) -> Vec<String> {
    let names = names.iter().flat_map(|name| name.split(','));
    let mut methods: Vec<_> = names.map(|name| name.trim().to_ascii_uppercase()).collect();
    if methods.iter().any(|method| method == "GET") {
        methods.retain(|method| method != "HEAD");
    }
    methods
}

impl Draft {
    /// Returns the requirements file, or `None` if the manifest lists the requirements itself.
    pub(super) fn requirements_file(&self) -> Option<&str> {
        match &self.requirements {
            Some(Requirements::File(file)) => Some(file),
            _ => None,
        }
    }

    /// Converts the draft to a specification. If problems were reported, the specification is only used to find further
    /// problems. Returns `None` if it would be so large that creating it takes long.
    pub(super) fn into_spec(self, reader: &mut Reader, tree: &Node, base_dir: &Path) -> Option<PipelineSpec> {
        let stages = self.stages.unwrap_or_default();
        if let Some((key, problem)) = find_excess(&stages, self.routes.as_deref().unwrap_or_default()) {
            reader.record(key.as_str(), tree.closest_node(&key).position, problem);
            return None;
        }
        let names: Vec<_> = stages.iter().map(|stage| stage.name.as_deref()).collect();
        let all_stages = || {
            (0u16..)
                .map(StageIndex)
                .zip(&names)
                .map(|(index, _)| index)
                .collect()
        };
        let routes = match &self.routes {
            // If there are other stages, the missing routes were already reported.
            None if stages.iter().any(Stage::has_engine) => vec![RouteSpec {
                path: DEFAULT_ENGINE_ROUTE.into(),
                stages: vec![StageIndex(0)],
                ..RouteSpec::default()
            }],
            None => vec![RouteSpec {
                path: DEFAULT_ROUTE.into(),
                stages: all_stages(),
                ..RouteSpec::default()
            }],
            Some(routes) => routes
                .iter()
                .enumerate()
                .map(|(index, route)| RouteSpec {
                    strip: route.strip.clone().unwrap_or_default(),
                    methods: route.methods.clone().unwrap_or_default(),
                    public: route.public.unwrap_or_default(),
                    path: route
                        .path
                        .clone()
                        .unwrap_or_else(|| format!("/{}", placeholder(index))),
                    stages: match &route.stages {
                        None => all_stages(),
                        Some(stages) => {
                            let path = format!("routes[{index}].stages");
                            resolve_stages(reader, tree, &path, stages, &names)
                        }
                    },
                })
                .collect(),
        };
        let mut anti_affinity = Vec::new();
        for (index, stage) in stages.iter().enumerate() {
            let path = format!("stages[{index}].anti_affinity");
            let others = stage.anti_affinity.as_deref().unwrap_or_default();
            anti_affinity.push(resolve_stages(reader, tree, &path, others, &names));
        }
        let stages = stages.into_iter().zip(anti_affinity).enumerate();
        let stages = stages
            .map(|(index, (stage, others))| stage.into_spec(index, others))
            .collect();
        let dir = self
            .source
            .map_or_else(|| base_dir.to_owned(), |source| base_dir.join(source));
        // A bare name is looked up on each node's PATH. Other paths are made absolute, because workers run elsewhere.
        let python = self.python.map(|python| match python.contains('/') {
            true => base_dir.join(python).to_string_lossy().into_owned(),
            false => python,
        });
        Some(PipelineSpec {
            name: self.pipeline.unwrap_or_else(placeholder_name),
            source: PythonSource {
                dir: dir.to_string_lossy().into_owned(),
                python,
                requirements: match self.requirements {
                    Some(Requirements::Lines(lines)) => lines,
                    _ => Vec::new(),
                },
                ..Default::default()
            },
            stages,
            routes,
            timeout: self.timeout.unwrap_or(DEFAULT_TIMEOUT),
            capacity: self.capacity.unwrap_or(DEFAULT_CAPACITY),
            max_request_bytes: self
                .max_request_size
                .map_or(DEFAULT_MAX_REQUEST_BYTES, |Size(bytes)| bytes),
            openapi: None,
            drain_timeout: self.drain_timeout,
            keys: self.keys.unwrap_or_default(),
            rollout: self.rollout.unwrap_or_default(),
        })
    }
}

/// Returns a key that exceeds a limit of specifications, and the problem. Only checks those that are multiplied by
/// another: routes by stages, and `env` by replicas.
fn find_excess(stages: &[Stage], routes: &[Route]) -> Option<(String, String)> {
    for (key, count) in [("stages", stages.len()), ("routes", routes.len())] {
        if count > MAX_STAGES {
            return Some((
                key.into(),
                format!("expected 1 to {MAX_STAGES} {key}, found {count}"),
            ));
        }
    }
    let mut bytes = 0;
    for (index, stage) in stages.iter().enumerate() {
        if let Some(Env::Shared(map)) = &stage.env {
            let each: usize = map.iter().map(|(name, value)| name.len() + value.len()).sum();
            bytes += each * stage.replicas.unwrap_or(1).min(MAX_REPLICAS) as usize;
        }
        if bytes > MAX_SPEC_BYTES {
            let problem = format!(
                "the variables of all replicas take {bytes} bytes, but the maximum for a pipeline is {MAX_SPEC_BYTES}: \
                 move large values into files of the code"
            );
            return Some((format!("stages[{index}].env"), problem));
        }
    }
    None
}

impl Stage {
    fn has_engine(&self) -> bool {
        matches!(self.program, Some(Program::Engine(_)))
    }

    /// `anti_affinity`: indices of the stages that this stage avoids.
    fn into_spec(self, index: usize, anti_affinity: Vec<StageIndex>) -> StageSpec {
        let replicas = self.replicas.unwrap_or(1);
        let name = self.name.unwrap_or_else(|| placeholder(index));
        let defaults = match self.program {
            Some(Program::Worker(WorkerClass { module, class })) => StageSpec::new(name, module, class),
            Some(Program::Engine(engine)) => StageSpec::with_engine(name, engine),
            None => StageSpec::new(name, placeholder(index), placeholder(index)),
        };
        // Limit the copies, because a number of replicas above the maximum is only rejected later.
        let for_each_replica = |map| vec![map; replicas.min(MAX_REPLICAS) as usize];
        let mut env = match self.env {
            None if self.hides_gpus => for_each_replica(BTreeMap::new()),
            None => Vec::new(),
            Some(Env::Shared(map)) => for_each_replica(map),
            Some(Env::PerReplica(maps)) => maps,
        };
        for variables in env.iter_mut().filter(|_| self.hides_gpus) {
            variables.entry(VISIBLE_DEVICES.into()).or_default();
        }
        StageSpec {
            args: self.args.and_then(|Args(args)| args),
            replicas,
            max_batch_size: self.max_batch_size.unwrap_or(defaults.max_batch_size),
            max_concurrency: self.max_concurrency.or(defaults.max_concurrency),
            max_wait: self.max_wait.unwrap_or(defaults.max_wait),
            batching: self.batching.unwrap_or_default(),
            timeout: self.timeout.unwrap_or(defaults.timeout),
            env,
            node_selector: self.node_selector.unwrap_or_default(),
            delivery: self.delivery.unwrap_or_default(),
            attempts: self.attempts.unwrap_or(defaults.attempts),
            needs: self.needs,
            spread: self.spread.map(|Spreads(spreads)| spreads).unwrap_or_default(),
            anti_affinity,
            max_requests: self.max_requests,
            max_memory: self.max_memory.map(|Size(bytes)| bytes),
            start_timeout: self.start_timeout,
            ..defaults
        }
    }
}

/// Returns a unique replacement for a missing name, so that it causes no further errors.
fn placeholder(index: usize) -> String {
    format!("\u{1}{index}")
}

fn placeholder_name() -> PipelineName {
    PipelineName::new("unnamed").expect("the name is valid")
}

/// Converts the stage names in `wanted` to indices. Reports unknown and repeated names. `path`: key of the list.
fn resolve_stages(
    reader: &mut Reader,
    tree: &Node,
    path: &str,
    wanted: &[String],
    names: &[Option<&str>],
) -> Vec<StageIndex> {
    let mut found = Vec::new();
    // If some names are missing, an unknown name may be one of them.
    let all_have_names = !names.is_empty() && names.iter().all(Option::is_some);
    for (index, wanted) in wanted.iter().enumerate() {
        if reader.is_full() {
            break;
        }
        match (0u16..).zip(names).find(|(_, name)| **name == Some(wanted)) {
            Some((stage, _)) if found.contains(&StageIndex(stage)) => {
                let key = format!("{path}[{index}]");
                reader.record(
                    key.as_str(),
                    tree.closest_node(&key).position,
                    format!("the stage {wanted:?} is listed twice"),
                );
            }
            Some((stage, _)) => found.push(StageIndex(stage)),
            None if !all_have_names => {}
            None => {
                let key = format!("{path}[{index}]");
                let known: Vec<_> = names.iter().flatten().copied().collect();
                let known = known.join(", ");
                let message = match nearest_word(wanted, names.iter().flatten().copied()) {
                    Some(name) => {
                        format!("no stage {wanted:?}, did you mean {name:?}? (the stages are {known})")
                    }
                    None => format!("no stage {wanted:?}, expected one of {known}"),
                };
                reader.record(key.as_str(), tree.closest_node(&key).position, message);
            }
        }
    }
    found
}
