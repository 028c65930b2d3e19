//! Reads `env` of a stage: plain variables, and those that refer to secrets.

use std::collections::BTreeMap;

use mosec_types::SecretName;
use mosec_types::spec::SecretUse;
use serde_json::json;

use crate::read::{FromNode, Reader, join};
use crate::schema::variables;
use crate::yaml::{Node, Scalar, ScalarKind, Value};

const SECRET_KEYS: [&str; 2] = ["secret", "secret_file"];

/// The value of `env`.
pub(super) struct Env {
    pub(super) plain: PlainEnv,
    pub(super) secrets: BTreeMap<String, SecretUse>,
}

pub(super) enum PlainEnv {
    /// The same variables for all replicas.
    Shared(BTreeMap<String, String>),
    PerReplica(Vec<BTreeMap<String, String>>),
}

/// One map of variables.
struct Variables {
    plain: BTreeMap<String, String>,
    secrets: BTreeMap<String, SecretUse>,
}

/// Returns the JSON Schema of one map of variables.
pub(super) fn schema() -> serde_json::Value {
    let name = secret_name();
    let reference = json!({
        "description": "A secret of `mosectl secret set`. With secret_file, the variable has the path of a file with its value.",
        "type": "object",
        "additionalProperties": false,
        "properties": {"secret": name, "secret_file": name},
        "minProperties": 1,
        "maxProperties": 1,
    });
    let text = json!({"type": ["string", "number", "boolean"]});
    variables(&json!({"oneOf": [text, reference]}))
}

/// Returns the schema of the name of a secret.
pub(super) fn secret_name() -> serde_json::Value {
    json!({"type": ["string", "integer", "boolean"], "minimum": 0, "pattern": "^[a-z0-9][a-z0-9_-]{0,62}$"})
}

impl FromNode for Env {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::Map(_) => {
                let Variables { plain, secrets } = Variables::read(reader, path, node)?;
                let plain = PlainEnv::Shared(plain);
                Some(Self { plain, secrets })
            }
            Value::List(items) => {
                let maps = Vec::<Variables>::read(reader, path, node)?;
                let secrets = maps.first().map(|map| map.secrets.clone()).unwrap_or_default();
                if let Some(index) = maps.iter().position(|map| map.secrets != secrets) {
                    let problem = "expected the same secrets as for the first replica: repeat them in each map, or use two stages";
                    reader.record(format!("{path}[{index}]"), items[index].position, problem);
                }
                let plain = PlainEnv::PerReplica(maps.into_iter().map(|map| map.plain).collect());
                Some(Self { plain, secrets })
            }
            _ => {
                let expected = "a map of variables, or a list with one map for each replica";
                reader.record_unexpected(path, node, expected)
            }
        }
    }
}

impl FromNode for Variables {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let (mut rest, mut secrets) = (node.clone(), BTreeMap::new());
        if let Value::Map(entries) = &mut rest.value {
            let is_reference = |(_, value): &&mut (_, Node)| matches!(value.value, Value::Map(_));
            for (key, value) in entries.iter_mut().filter(is_reference) {
                let used = SecretUse::read(reader, &join(path, &key.text), value);
                secrets.extend(used.map(|used| (key.text.clone(), used)));
                // The key stays, so that it gets the same checks as the others.
                let (text, kind) = (String::new(), ScalarKind::Text);
                value.value = Value::Scalar(Scalar { text, kind });
            }
        }
        let mut plain = BTreeMap::<String, String>::read(reader, path, &rest)?;
        secrets.retain(|variable, _| plain.remove(variable).is_some());
        Some(Self { plain, secrets })
    }
}

impl FromNode for SecretUse {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, &SECRET_KEYS)?;
        let [is_value, as_file] = SECRET_KEYS.map(|key| fields.contains(key));
        if is_value == as_file {
            let problem = "expected a text, {secret: NAME} or {secret_file: NAME}, found another map";
            reader.record(path, node.position, problem);
            return None;
        }
        let name = reader.optional(&fields, SECRET_KEYS[usize::from(as_file)])?;
        Some(Self { name, as_file })
    }
}

impl FromNode for SecretName {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let name = match &node.value {
            Value::Scalar(scalar) => scalar.text.parse().ok(),
            _ => None,
        };
        if name.is_none() {
            // Leaves out the text, which may be the value by mistake.
            let problem =
                "expected the name of a secret, not its value: use 1 to 63 of a-z, 0-9, '-' and '_'";
            reader.record(path, node.position, problem);
        }
        name
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mosec_types::StageSpec;

    use crate::manifest::Manifest;

    fn stage(keys: &str) -> Result<StageSpec, String> {
        let text = format!("pipeline: p\nroutes: [{{path: /x}}]\nstages:\n  - {{name: a, {keys}}}\n");
        let manifest = Manifest::parse(&text, "p.yaml", Path::new("/srv"));
        Ok(manifest.map_err(|error| error.to_string())?.spec.stages.remove(0))
    }

    #[test]
    fn workers_and_engines_refer_to_secrets_in_maps_and_lists() {
        let map = "{A: 1, TOKEN: {secret: hf}, KEY: {secret_file: gcp}}";
        for program in ["worker: 'm:A'", "engine: 'serve {port}'"] {
            for env in [map.to_owned(), format!("[{map}, {map}]")] {
                let stage = stage(&format!("{program}, replicas: 2, env: {env}")).unwrap();
                let secrets = stage.secrets.iter().map(|(name, used)| format!("{name}={used}"));
                assert_eq!(
                    Vec::from_iter(secrets),
                    ["KEY=secret_file:gcp", "TOKEN=secret:hf"]
                );
                assert_eq!(
                    serde_json::json!(stage.env),
                    serde_json::json!([{"A": "1"}, {"A": "1"}])
                );
            }
        }
    }

    #[test]
    fn mistakes_are_reported_at_their_place_and_without_values() {
        for (env, expected) in [
            (
                "{A: {secret: hf_Value}}",
                "env.A.secret: expected the name of a secret",
            ),
            ("{A: {secret: }}", "env.A.secret: expected the name of a secret"),
            ("{A: {secrets: hf}}", "did you mean \"secret\"?"),
            (
                "{A: {secret: a, secret_file: a}}",
                "env.A: expected a text, {secret: NAME} or",
            ),
            ("{A: {}}", "env.A: expected a text, {secret: NAME} or"),
            ("{A: {secret: a}, A: hf_Value}", "env.A: duplicate key"),
            ("{A=B: {secret: a}}", "expected a name without '='"),
            (
                "[{A: {secret: a}}, {A: {secret: b}}]",
                "env[1]: expected the same secrets",
            ),
            (
                "[{A: {secret: a}}, {A: hf_Value}]",
                "env[1]: expected the same secrets",
            ),
            ("{TMPDIR: {secret: a}}", "env.TMPDIR: cannot be a secret"),
            ("{NETRC: {secret: a}}", "env.NETRC: must contain a path"),
        ] {
            let error = stage(&format!("worker: 'm:A', replicas: 2, env: {env}")).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("hf_Value"),
                "{env}: {error}"
            );
        }
    }
}
