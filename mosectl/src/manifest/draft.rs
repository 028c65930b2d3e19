//! Reads the keys of a manifest, and converts them to a pipeline specification.

use std::path::Path;
use std::time::Duration;

use mosec_types::spec::{
    DEFAULT_CAPACITY, DEFAULT_ENGINE_ROUTE, DEFAULT_MAX_REQUEST_BYTES, DEFAULT_ROUTE, DEFAULT_TIMEOUT,
    MAX_SPEC_BYTES, MAX_STAGES, PythonSource, RouteSpec,
};
use mosec_types::{KeyPolicy, PipelineName, PipelineSpec, RolloutSpec, StageIndex};

use super::read::{FromNode, Names, Reader, Size, placeholder};
use super::stage::StageDraft;
use super::yaml::{Node, Value};
use super::{keys, with_plain_blanks};
use crate::nearest::nearest_word;

/// Keys of a manifest. A missing required key is reported and left as `None`, so that the other keys are still
/// checked.
pub(super) struct Draft {
    pipeline: Option<PipelineName>,
    source: Option<String>,
    python: Option<String>,
    requirements: Option<Requirements>,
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

enum Requirements {
    /// Path of a file in the source directory.
    File(String),
    Lines(Vec<String>),
}

struct Route {
    path: Option<String>,
    stages: Option<Vec<String>>,
    strip: Option<String>,
    methods: Option<Vec<String>>,
    public: Option<bool>,
    models: Option<Vec<String>>,
}

impl FromNode for Draft {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, &keys::pipeline())?;
        let pipeline = reader.required(&fields, "pipeline", "the pipeline's name");
        let stages = reader.required(&fields, "stages", "a list of stages");
        let source = reader.optional(&fields, "source");
        let python = reader.optional(&fields, "python");
        let requirements = reader.optional(&fields, "requirements");
        let needs_routes =
            |stages: &Vec<StageDraft>| stages.len() > 1 && stages.iter().any(StageDraft::has_engine);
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
            idle_timeout: reader.optional(&fields, "idle_timeout"),
            max_start_wait: reader.optional(&fields, "max_start_wait"),
            priority: reader.optional(&fields, "priority"),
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
            path: route,
            stages,
            strip,
            methods,
            public,
            models,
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
            None if stages.iter().any(StageDraft::has_engine) => vec![RouteSpec {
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
                    models: route.models.clone().unwrap_or_default(),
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
            anti_affinity.push(resolve_stages(reader, tree, &path, &stage.anti_affinity, &names));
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
            idle_timeout: self.idle_timeout,
            max_start_wait: self.max_start_wait,
            priority: self.priority.unwrap_or_default(),
            required_features: Default::default(),
            keys: self.keys.unwrap_or_default(),
            rollout: self.rollout.unwrap_or_default(),
        })
    }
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
