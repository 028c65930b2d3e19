//! Reads the settings of a script, which are the keys of a manifest as JSON (ADR 62).

use std::path::Path;

use mosec_types::PipelineSpec;
use serde_json::Value as Json;

use crate::manifest::Manifest;
use crate::yaml::{Key, Node, Scalar, ScalarKind, Value};

/// Converts a manifest in JSON to a specification. Relative paths start at `/`.
///
/// # Errors
///
/// Returns a line for each mistake, which begins with its key.
pub fn read_settings(manifest: &Json) -> Result<PipelineSpec, Vec<String>> {
    match Manifest::from_tree(to_node(manifest), &[], "", Path::new("/")) {
        Ok(manifest) => Ok(manifest.spec),
        Err(error) => {
            let problems = error.problems.iter();
            Err(problems
                .map(|each| format!("{}: {}", each.key, each.message))
                .collect())
        }
    }
}

fn to_node(json: &Json) -> Node {
    let scalar = |text, kind| Value::Scalar(Scalar { text, kind });
    let key = |text: &String| Key {
        position: None,
        text: text.clone(),
        spelling: Default::default(),
    };
    let value = match json {
        Json::Null => Value::Null,
        Json::Bool(flag) => scalar(flag.to_string(), ScalarKind::Bool),
        Json::Number(number) => {
            let kind = number.as_i128().map_or(ScalarKind::Float, ScalarKind::Integer);
            scalar(number.to_string(), kind)
        }
        Json::String(text) => scalar(text.clone(), ScalarKind::Text),
        Json::Array(items) => Value::List(items.iter().map(to_node).collect()),
        Json::Object(map) => Value::Map(
            map.iter()
                .map(|(name, value)| (key(name), to_node(value)))
                .collect(),
        ),
    };
    Node {
        position: None,
        value,
        spelling: Default::default(),
    }
}
