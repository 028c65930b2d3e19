//! Reads the keys of a stage. [`table`] lists them.

mod args;
mod env;
mod model_files;
pub mod setting;
pub mod table;

use std::collections::BTreeMap;

use mosec_types::resources::VISIBLE_DEVICES;
use mosec_types::spec::{DEFAULT_CALLER_CONCURRENCY, EngineSpec, ImageSpec, MAX_REPLICAS, Spread};
use mosec_types::{StageIndex, StageSpec};
use serde_json::json;

use self::env::PlainEnv;
use crate::read::{Fields, FromNode, Reader, placeholder};
use crate::schema;
use crate::yaml::{Node, Value};

/// A stage with the keys that [`Self::into_spec`] still has to apply.
pub(super) struct StageDraft {
    spec: StageSpec,
    pub(super) name: Option<String>,
    pub(super) anti_affinity: Vec<String>,
    /// The name of the stage for each handle.
    pub(super) calls: BTreeMap<String, String>,
    env: Option<PlainEnv>,
    /// Whether the stage has `gpus: 0`. Without the key, it sees all GPUs of its node.
    hides_gpus: bool,
}

/// One or more rules for spreading replicas.
struct Spreads(Vec<Spread>);

struct WorkerClass {
    module: String,
    class: String,
}

impl FromNode for StageDraft {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, &table::ALL)?;
        let mut draft = Self {
            name: reader.required(&fields, "name", "the stage's name"),
            spec: read_program(reader, &fields),
            anti_affinity: Vec::new(),
            calls: BTreeMap::new(),
            env: None,
            hides_gpus: false,
        };
        for setting in table::ALL.iter() {
            (setting.read)(reader, &fields, &mut draft);
        }
        Some(draft)
    }
}

/// Returns a stage with the defaults for its `worker`, `engine` or `image`. Rejects keys that only apply to the others.
fn read_program(reader: &mut Reader, fields: &Fields<'_>) -> StageSpec {
    let only_for = |program| {
        let settings = table::ALL
            .iter()
            .filter(|setting| setting.requires == Some(program));
        Vec::from_iter(settings.map(|setting| setting.key.name))
    };
    let command: Option<String> = reader.optional(fields, "engine");
    let image = reader.optional::<String>(fields, "image").map(ImageSpec::new);
    if !fields.contains("image") {
        let problem = "only applies to stages with `image`: remove it";
        reader.reject(fields, &only_for("image"), problem);
    }
    let is_engine = fields.contains("engine") || fields.contains("image");
    match (fields.contains("worker"), is_engine) {
        (true, true) => {
            let problem = "expected `worker` or `engine`, found both: remove one";
            reader.reject(fields, &["engine"], problem);
            let problem =
                "cannot contain a `worker`: remove one, and list the packages of a worker in `requirements`";
            reader.reject(fields, &["image"], problem);
        }
        (true, false) => {
            let problem = "only applies to stages with `engine`: remove it";
            reader.reject(fields, &only_for("engine"), problem);
        }
        (false, true) => {
            let problem = "does not apply to engines, because they get single requests: remove it";
            reader.reject(fields, &only_for("worker"), problem);
            if !fields.contains("max_concurrency") {
                let problem = "needs the capacity of the engine: set `max_concurrency` to the requests that one replica serves well";
                reader.reject(fields, &["max_replicas", "queue_timeout"], problem);
                if reader.optional(fields, "fair_keys") == Some(true) {
                    reader.reject(fields, &["fair_keys"], problem);
                }
            }
            let engine = EngineSpec {
                image,
                ..EngineSpec::new(command.unwrap_or_default())
            };
            return StageSpec::with_engine("", engine);
        }
        (false, false) => {}
    }
    match reader.required(
        fields,
        "worker",
        "module:Class, or the key `engine` with a command",
    ) {
        Some(WorkerClass { module, class }) => StageSpec::new("", module, class),
        None => StageSpec::new("", placeholder(0), placeholder(0)),
    }
}

impl StageDraft {
    pub(super) fn has_engine(&self) -> bool {
        self.spec.engine.is_some()
    }

    /// Returns the size of the variables after [`Self::into_spec`] has copied them for each replica.
    pub(super) fn shared_env_bytes(&self) -> usize {
        let Some(PlainEnv::Shared(map)) = &self.env else {
            return 0;
        };
        let each: usize = map.iter().map(|(name, value)| name.len() + value.len()).sum();
        each * self.spec.replicas.min(MAX_REPLICAS) as usize
    }

    /// `anti_affinity` and `calls` have the indices of the stages that these keys name.
    pub(super) fn into_spec(
        self,
        index: usize,
        anti_affinity: Vec<StageIndex>,
        calls: BTreeMap<String, StageIndex>,
    ) -> StageSpec {
        // Limit the copies, because a number of replicas above the maximum is only rejected later.
        let for_each_replica = |map| vec![map; self.spec.replicas.min(MAX_REPLICAS) as usize];
        let mut env = match self.env {
            None if self.hides_gpus => for_each_replica(BTreeMap::new()),
            None => Vec::new(),
            Some(PlainEnv::Shared(map)) => for_each_replica(map),
            Some(PlainEnv::PerReplica(maps)) => maps,
        };
        for variables in env.iter_mut().filter(|_| self.hides_gpus) {
            variables.entry(VISIBLE_DEVICES.into()).or_default();
        }
        let default_concurrency = (!calls.is_empty()).then_some(DEFAULT_CALLER_CONCURRENCY);
        StageSpec {
            name: self.name.unwrap_or_else(|| placeholder(index)),
            env,
            anti_affinity,
            calls,
            max_concurrency: self.spec.max_concurrency.or(default_concurrency),
            ..self.spec
        }
    }
}

/// Returns the JSON Schema of a stage.
pub(super) fn schema() -> serde_json::Value {
    let mut stage = schema::map(table::ALL.iter().map(|setting| &setting.key), &["name"]);
    let is_engine = json!({"anyOf": [{"required": ["engine"]}, {"required": ["image"]}]});
    stage["oneOf"] = json!([{"required": ["worker"]}, is_engine]);
    stage["if"] = json!({"required": ["image"]});
    stage["else"] = json!({"patternProperties": {"^engine$": {"pattern": r"\{(socket|port)\}"}}});
    for setting in table::ALL.iter() {
        match setting.requires {
            Some("engine") => stage["dependentSchemas"][setting.name()] = is_engine.clone(),
            Some(key) => stage["dependentRequired"][setting.name()] = json!([key]),
            None => {}
        }
    }
    stage["dependentRequired"]["other_nodes"] = json!(["nodes"]);
    stage["dependentRequired"]["target_load"] = json!(["max_replicas"]);
    stage
}

/// Returns the keys whose value is a size.
pub(super) fn size_keys() -> impl Iterator<Item = &'static str> {
    let keys = table::ALL.iter().map(|setting| &setting.key);
    keys.filter(|key| key.is_size()).map(|key| key.name)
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
        let fields = reader.fields(path, node, &table::spread())?;
        let by = reader.required(
            &fields,
            "by",
            "a node label such as zone, or `node` for the node's name",
        );
        let max = reader.optional(&fields, "max");
        Some(Self { by: by?, max })
    }
}

#[cfg(test)]
mod tests;
