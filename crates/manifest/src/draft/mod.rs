//! Reads the keys of a manifest, and converts them to a pipeline specification.

mod jobs;
mod rollout;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use mosec_types::spec::{
    DEFAULT_CAPACITY, DEFAULT_ENGINE_ROUTE, DEFAULT_MAX_REQUEST_BYTES, DEFAULT_ROUTE, DEFAULT_TIMEOUT,
    JobSpec, MAX_SPEC_BYTES, MAX_STAGES, Protocol, PythonSource, RouteSpec, conda, normalize_host,
};
use mosec_types::{KeyPolicy, PipelineName, PipelineSpec, RolloutSpec, StageIndex};

use crate::draft::jobs::Jobs;
use crate::hints::nearest::nearest_word;
use crate::keys;
use crate::read::{FromNode, Names, Reader, Size, join, placeholder};
use crate::stage::StageDraft;
use crate::timeout::{extend_timeouts_for_jobs, extend_timeouts_of_callers};
use crate::yaml::{Node, Value, with_plain_blanks};

/// Keys of a manifest. A missing required key is reported and left as `None`, so that the other keys are still
/// checked.
pub(crate) struct Draft {
    pipeline: Option<PipelineName>,
    source: Option<String>,
    script: Option<String>,
    script_args: Vec<Argument>,
    python: Option<String>,
    requirements: Option<Requirements>,
    conda: Option<Requirements>,
    stages: Option<Vec<StageDraft>>,
    routes: Option<Vec<Route>>,
    timeout: Option<Duration>,
    capacity: Option<u32>,
    max_request_size: Option<Size>,
    drain_timeout: Option<Duration>,
    idle_timeout: Option<Duration>,
    max_start_wait: Option<Duration>,
    priority: Option<u32>,
    keys: Option<KeyPolicy>,
    rollout: Option<RolloutSpec>,
}

/// Argument of a script. Numbers and booleans are read as their text in the file.
struct Argument(String);

enum Requirements {
    /// Path of a file in the source directory.
    File(String),
    Lines(Vec<String>),
}

struct Route {
    host: Option<String>,
    path: Option<String>,
    stages: Option<Vec<String>>,
    strip: Option<String>,
    methods: Option<Vec<String>>,
    public: Option<bool>,
    models: Option<Vec<String>>,
    jobs: Option<JobSpec>,
    protocol: Option<Protocol>,
    timeout: Option<Duration>,
}

impl FromNode for Draft {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, &keys::pipeline())?;
        let pipeline = reader.required(&fields, "pipeline", "the pipeline's name");
        let stages = reader.required(&fields, "stages", "a list of stages");
        let source = reader.optional(&fields, "source");
        if !fields.contains("script") {
            reader.reject(
                &fields,
                &["script_args"],
                "only applies with `script`: add it, or remove this key",
            );
        }
        let python = reader.optional(&fields, "python");
        let requirements = reader.optional(&fields, "requirements");
        let needs_routes = |stages: &Vec<StageDraft>| {
            let route = default_stages(reader, stages);
            route.len() > 1 && has_engine(stages, &route)
        };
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
            script: reader.optional(&fields, "script"),
            script_args: reader.optional(&fields, "script_args").unwrap_or_default(),
            python,
            requirements,
            conda: reader.optional(&fields, "conda"),
            stages,
            routes,
            timeout,
            capacity,
            max_request_size,
            drain_timeout,
            idle_timeout: reader.optional(&fields, "idle_timeout"),
            max_start_wait: reader.optional(&fields, "max_start_wait"),
            priority: reader.optional(&fields, "priority"),
            keys,
            rollout,
        })
    }
}

impl FromNode for Argument {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::Scalar(scalar) => Some(Self(scalar.text.clone())),
            _ => reader.record_unexpected(path, node, "a string"),
        }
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
                let expected = match path {
                    "conda" => {
                        "expected a file such as environment.yml, or a list of packages such as ffmpeg"
                    }
                    _ => {
                        "expected a file such as requirements.txt, or a list of requirements such as numpy>=2"
                    }
                };
                reader.record(path, node.position, format!("{expected}, found {found}"));
                None
            }
        }
    }
}

impl FromNode for Route {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, &keys::route())?;
        let route = reader.required(&fields, "path", "the path, such as /inference");
        let stages = reader.optional(&fields, "stages").map(|Names(names)| names);
        let strip = reader.optional(&fields, "strip");
        let methods = reader
            .optional(&fields, "methods")
            .map(|Names(names)| to_methods(&names));
        let public = reader.optional(&fields, "public");
        let models = reader.optional(&fields, "models").map(|Names(names)| names);
        Some(Self {
            host: reader.optional(&fields, "host"),
            path: route,
            stages,
            strip,
            methods,
            public,
            models,
            protocol: reader.optional(&fields, "protocol"),
            jobs: reader.optional(&fields, "jobs").and_then(|Jobs(jobs)| jobs),
            timeout: reader.optional(&fields, "timeout"),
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
    pub(crate) fn requirements_file(&self) -> Option<&str> {
        match &self.requirements {
            Some(Requirements::File(file)) => Some(file),
            _ => None,
        }
    }

    /// Converts the draft to a specification. If problems were reported, the specification is only used to find further
    /// problems. Returns `None` if it would be so large that creating it takes long.
    pub(crate) fn into_spec(self, reader: &mut Reader, tree: &Node, base_dir: &Path) -> Option<PipelineSpec> {
        let stages = self.stages.unwrap_or_default();
        if let Some((key, problem)) = find_excess(&stages, self.routes.as_deref().unwrap_or_default()) {
            reader.record(key.as_str(), tree.closest_node(&key).position, problem);
            return None;
        }
        let names: Vec<_> = stages.iter().map(|stage| stage.name.as_deref()).collect();
        let uncalled = default_stages(reader, &stages);
        let routes = match &self.routes {
            // If there are other stages, the missing routes were already reported.
            None if has_engine(&stages, &uncalled) => vec![RouteSpec {
                path: DEFAULT_ENGINE_ROUTE.into(),
                stages: uncalled[..1].to_vec(),
                ..RouteSpec::default()
            }],
            None => vec![RouteSpec {
                path: DEFAULT_ROUTE.into(),
                stages: uncalled,
                ..RouteSpec::default()
            }],
            Some(routes) => routes
                .iter()
                .enumerate()
                .map(|(index, route)| RouteSpec {
                    host: route.host.as_deref().map(|name| normalize_host(name).into()),
                    strip: route.strip.clone().unwrap_or_default(),
                    methods: route.methods.clone().unwrap_or_default(),
                    public: route.public.unwrap_or_default(),
                    models: route.models.clone().unwrap_or_default(),
                    jobs: route.jobs,
                    protocol: route.protocol,
                    timeout: route.timeout,
                    path: route
                        .path
                        .clone()
                        .unwrap_or_else(|| format!("/{}", placeholder(index))),
                    stages: match &route.stages {
                        None => uncalled.clone(),
                        Some(stages) => {
                            let path = format!("routes[{index}].stages");
                            resolve_stages(reader, tree, &path, stages, &names)
                        }
                    },
                })
                .collect(),
        };
        let mut references = Vec::new();
        for (index, stage) in stages.iter().enumerate() {
            let path = format!("stages[{index}].anti_affinity");
            let avoided = resolve_stages(reader, tree, &path, &stage.anti_affinity, &names);
            let calls = stage.calls.iter().filter_map(|(handle, callee)| {
                let key = join(&format!("stages[{index}].calls"), handle);
                Some((handle.clone(), resolve_stage(reader, tree, &key, callee, &names)?))
            });
            references.push((avoided, BTreeMap::from_iter(calls)));
        }
        let stages = stages.into_iter().zip(references).enumerate();
        let stages: Vec<_> = stages
            .map(|(index, (stage, (avoided, calls)))| stage.into_spec(index, avoided, calls))
            .collect();
        let dir = self
            .source
            .map_or_else(|| base_dir.to_owned(), |source| base_dir.join(source));
        // A bare name is looked up on each node's PATH. Other paths are made absolute, because workers run elsewhere.
        let python = self.python.map(|python| match python.contains('/') {
            true => base_dir.join(python).to_string_lossy().into_owned(),
            false => python,
        });
        let mut spec = PipelineSpec {
            name: self.pipeline.unwrap_or_else(placeholder_name),
            source: PythonSource {
                dir: dir.to_string_lossy().into_owned(),
                main: self.script,
                argv: self.script_args.into_iter().map(|Argument(text)| text).collect(),
                python,
                requirements: match self.requirements {
                    Some(Requirements::Lines(lines)) => lines,
                    _ => Vec::new(),
                },
                conda: match self.conda {
                    Some(Requirements::Lines(lines)) => lines,
                    Some(Requirements::File(file)) => vec![format!("{}{file}", conda::FILE)],
                    None => Vec::new(),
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
            idle_timeout: self.idle_timeout,
            max_start_wait: self.max_start_wait,
            priority: self.priority.unwrap_or_default(),
            required_features: Default::default(),
            keys: self.keys.unwrap_or_default(),
            rollout: self.rollout.unwrap_or_default(),
        };
        extend_timeouts_for_jobs(&mut spec, tree);
        extend_timeouts_of_callers(&mut spec.stages, tree);
        Some(spec)
    }
}

/// Returns the stages of a route that lists none: all stages that are not called.
///
/// After a mistake in `calls`, these are unknown. Only the first stage is returned then, which causes no further errors.
fn default_stages(reader: &Reader, stages: &[StageDraft]) -> Vec<StageIndex> {
    let names = BTreeSet::from_iter(stages.iter().filter_map(|stage| stage.name.as_ref()));
    let called = BTreeSet::from_iter(stages.iter().flat_map(|stage| stage.calls.values()));
    let all = (0..=u16::MAX).map(StageIndex).zip(stages);
    let uncalled = all.filter(|(_, stage)| stage.name.as_ref().is_none_or(|name| !called.contains(name)));
    let uncalled = Vec::from_iter(uncalled.map(|(index, _)| index));
    let has_mistake = reader
        .problems
        .iter()
        .any(|problem| problem.key.contains("].calls"))
        || !called.is_subset(&names)
        || (uncalled.is_empty() && !stages.is_empty());
    if has_mistake {
        vec![StageIndex(0)]
    } else {
        uncalled
    }
}

fn has_engine(stages: &[StageDraft], route: &[StageIndex]) -> bool {
    let mut stages = route.iter().filter_map(|index| stages.get(usize::from(index.0)));
    stages.any(StageDraft::has_engine)
}

/// Returns a key that exceeds a limit of specifications, and the problem. Only checks those that are multiplied by
/// another: routes by stages, and `env` by replicas.
fn find_excess(stages: &[StageDraft], routes: &[Route]) -> Option<(String, String)> {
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
        bytes += stage.shared_env_bytes();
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
    for (index, wanted) in wanted.iter().enumerate() {
        let key = format!("{path}[{index}]");
        match resolve_stage(reader, tree, &key, wanted, names) {
            Some(stage) if found.contains(&stage) => {
                let problem = format!("the stage {wanted:?} is listed twice");
                reader.record(key.as_str(), tree.closest_node(&key).position, problem);
            }
            stage => found.extend(stage),
        }
    }
    found
}

/// Converts the stage name at `key` to an index. Reports an unknown name.
fn resolve_stage(
    reader: &mut Reader,
    tree: &Node,
    key: &str,
    wanted: &str,
    names: &[Option<&str>],
) -> Option<StageIndex> {
    if reader.is_full() {
        return None;
    }
    if let Some((index, _)) = (0u16..).zip(names).find(|(_, name)| **name == Some(wanted)) {
        return Some(StageIndex(index));
    }
    // If some names are missing, an unknown name may be one of them.
    let names: Option<Vec<_>> = names.iter().copied().collect();
    let names = names.filter(|names| !names.is_empty())?;
    let known = names.join(", ");
    let message = match nearest_word(wanted, names.iter().copied()) {
        Some(name) => format!("no stage {wanted:?}, did you mean {name:?}? (the stages are {known})"),
        None => format!("no stage {wanted:?}, expected one of {known}"),
    };
    reader.record(key, tree.closest_node(key).position, message);
    None
}
