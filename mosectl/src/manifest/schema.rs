//! Describes keys of manifests in JSON Schema. Editors use this, but the parser has its own checks.

use std::borrow::Borrow;

use serde_json::{Map, Value, json};

const TIME: &str = "#/$defs/time";
const SIZE: &str = "#/$defs/size";

/// Name, type and description of a key.
pub(super) struct Key {
    pub(super) name: &'static str,
    pub(super) schema: Value,
}

impl Key {
    pub(super) fn new(name: &'static str, schema: Value) -> Self {
        Self { name, schema }
    }

    pub(super) fn text(name: &'static str) -> Self {
        Self::new(name, json!({"type": "string"}))
    }

    pub(super) fn flag(name: &'static str) -> Self {
        Self::new(name, json!({"type": "boolean"}))
    }

    pub(super) fn choice(name: &'static str, words: &[&str]) -> Self {
        Self::new(name, json!({"enum": words}))
    }

    /// A whole number above zero.
    pub(super) fn count(name: &'static str) -> Self {
        Self::new(name, json!({"type": "integer", "minimum": 1}))
    }

    pub(super) fn time(name: &'static str) -> Self {
        Self::new(name, json!({"$ref": TIME}))
    }

    pub(super) fn size(name: &'static str) -> Self {
        Self::new(name, json!({"$ref": SIZE}))
    }

    pub(super) fn share(name: &'static str) -> Self {
        Self::new(name, json!({"$ref": "#/$defs/share"}))
    }

    pub(super) fn list(name: &'static str, items: Value) -> Self {
        Self::new(name, json!({"type": "array", "items": items}))
    }

    /// Adds a keyword of JSON Schema, such as `maximum` or `default`.
    pub(super) fn with(mut self, keyword: &str, value: impl Into<Value>) -> Self {
        self.schema[keyword] = value.into();
        self
    }

    pub(super) fn help(self, text: &str) -> Self {
        self.with("description", text)
    }

    pub(super) fn is_time(&self) -> bool {
        self.schema["$ref"] == TIME
    }

    pub(super) fn is_size(&self) -> bool {
        self.schema["$ref"] == SIZE
    }
}

impl Borrow<str> for Key {
    fn borrow(&self) -> &str {
        self.name
    }
}

/// Returns the schema of a map that has no other keys than these.
pub(super) fn map<'k>(keys: impl IntoIterator<Item = &'k Key>, required: &[&str]) -> Value {
    let property = |key: &Key| (key.name.to_owned(), key.schema.clone());
    let properties: Map<_, _> = keys.into_iter().map(property).collect();
    let mut schema = json!({"type": "object", "additionalProperties": false, "properties": properties});
    if !required.is_empty() {
        schema["required"] = json!(required);
    }
    schema
}

/// Returns the content of `$defs`: the types that several keys have.
pub(super) fn definitions(spread: Value) -> Value {
    const NUMBER: &str = r"([0-9][0-9_]*\.?[0-9_]*|\.[0-9]+)([eE][-+]?[0-9]+)?";
    let time = format!(r"^\s*(0|({NUMBER}\s*[µumshdwUMSHDW][a-zA-Z]*\s*)+)\s*$");
    let size = format!(r"^\s*{NUMBER}\s*([kmgtKMGT][iI]?)?[bB]?\s*$");
    json!({
        "time": {
            "description": "A time, such as 500ms, 1.5s, 2m or 1h30m. 0 needs no unit.",
            "oneOf": [{"const": 0}, {"type": "string", "pattern": time}],
        },
        "size": {
            "description": "A size, such as 512KiB or 10MiB. A number without a unit is bytes.",
            "oneOf": [{"type": "integer", "minimum": 0}, {"type": "string", "pattern": size}],
        },
        "share": {
            "description": "A share, such as 10% or 0.5%.",
            "type": "string",
            "pattern": r"^\s*[0-9]+(\.[0-9]+)?\s*%\s*$",
        },
        "texts": {"type": "object", "additionalProperties": {"type": ["string", "number", "boolean", "null"]}},
        "spread": spread,
    })
}
