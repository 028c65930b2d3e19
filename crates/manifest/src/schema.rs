//! Describes keys of manifests in JSON Schema. Editors use this, but the parser has its own checks.
//! `python-worker/tests/test_manifest_schema.py` compares the two.

use std::borrow::Borrow;

use serde_json::{Map, Value, json};

use crate::old_names;

pub(super) const HOST: &str = r"^([A-Za-z0-9_-]+\.)*[A-Za-z0-9_-]+\.?$";
pub(super) const NUMBER: &str = r"\+?([0-9][0-9_]*\.?[0-9_]*|\.[0-9]+)([eE][-+]?[0-9]+)?";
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
        Self::new(name, json!({"type": "string", "minLength": 1}))
    }

    pub(super) fn flag(name: &'static str) -> Self {
        Self::new(name, json!({"$ref": "#/$defs/flag"}))
    }

    pub(super) fn choice(name: &'static str, words: &[&str]) -> Self {
        Self::new(name, choice(words))
    }

    /// A whole number above zero.
    pub(super) fn count(name: &'static str) -> Self {
        Self::new(name, json!({"$ref": "#/$defs/count", "minimum": 1}))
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

    /// A list of different texts, or a single one without brackets.
    pub(super) fn names(name: &'static str, item: &Value) -> Self {
        Self::new(
            name,
            json!({"anyOf": [{"type": "array", "uniqueItems": true, "items": item}, item]}),
        )
    }

    /// Excludes zero from a time or size.
    pub(super) fn above_zero(self) -> Self {
        self.with("exclusiveMinimum", 0)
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
    // Editors accept these keys, but do not propose them.
    for (old, current) in old_names::MANIFEST_KEYS {
        if let Some(current) = properties.get(*current) {
            schema["patternProperties"][format!("^{old}$")] = current.clone();
        }
    }
    if !required.is_empty() {
        schema["required"] = json!(required);
    }
    schema
}

/// Returns the schema of one of these words. Editors propose their usual spelling.
pub(super) fn choice(words: &[&str]) -> Value {
    json!({"anyOf": [{"enum": words}, matching(&any_case(&words.join("|")).replace('_', "[-_ ]"))]})
}

/// Returns the schema of texts that match `pattern`, with optional blanks around it.
pub(super) fn matching(pattern: &str) -> Value {
    json!({"type": "string", "pattern": format!(r"^\s*({pattern})\s*$")})
}

/// Makes the letters of a pattern match both cases, because JSON Schema has no flag for this.
pub(super) fn any_case(pattern: &str) -> String {
    let both = |c: char| match c.is_ascii_alphabetic() {
        true => format!("[{}{}]", c.to_ascii_lowercase(), c.to_ascii_uppercase()),
        false => c.to_string(),
    };
    pattern.chars().map(both).collect()
}

/// Returns the schema of a map of variables or labels.
pub(super) fn variables(value: &Value) -> Value {
    json!({"type": "object", "propertyNames": {"pattern": "^[^=]+$"}, "additionalProperties": value})
}

/// Returns the content of `$defs`: the types that several keys have.
pub(super) fn definitions(spread: Value) -> Value {
    let units =
        any_case("us|µs|usec|ms|msecs?|((micro|milli)?second|sec|min|minute|hr|hour|day|week)s?|s|h|d|w");
    let time = matching(&format!(r"\+?0+(\.0*)?|({NUMBER}\s*(m|{units})\s*)+"));
    let size = matching(&format!(
        r"{NUMBER}\s*([kgtKMGT]|{})?",
        any_case("(k|m|g|t)(ib?|b)|b|bytes?")
    ));
    let flag = matching(&any_case("true|false|yes|no|on|off|1|0"));
    json!({
        "count": {"anyOf": [{"type": "integer", "maximum": u32::MAX}, matching(NUMBER)]},
        "flag": {"anyOf": [{"type": "boolean"}, {"type": "integer", "minimum": 0, "maximum": 1}, flag]},
        "time": {
            "description": "A time, such as 500ms, 1.5s, 2m or 1h30m. 0 needs no unit.",
            "oneOf": [{"const": 0}, time],
        },
        "size": {
            "description": "A size, such as 512KiB or 10MiB. A number without a unit is bytes.",
            "oneOf": [{"type": "integer", "minimum": 0}, size],
        },
        "share": {
            "description": "A share, such as 10% or 0.5%.",
            "type": "string",
            "pattern": format!(r"^\s*{NUMBER}\s*%\s*$"),
        },
        "texts": variables(&json!({"type": ["string", "number", "boolean"]})),
        "spread": spread,
    })
}
