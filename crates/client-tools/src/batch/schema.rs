//! Finds the types of a route's requests and results in the OpenAPI document of its server. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Limits the work for a type that refers to itself.
const MAX_ALTERNATIVES: usize = 1000;
/// Takes the place of `string` for a type that accepts only some texts, such as `Literal["auto"]` or a date.
pub(super) const LIMITED_STRING: &str = "limited string";
/// Formats of strings that are not numbers, booleans or JSON.
const LIMITED_FORMATS: [&str; 5] = ["date", "date-time", "time", "duration", "uuid"];

/// The default describes a route without types.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Schema {
    pub(super) fields: BTreeMap<String, Field>,
    /// Whether the route rejects other fields.
    pub(super) is_closed: bool,
    /// The schemas for rows that name their model, if several models share the path.
    pub(super) by_model: BTreeMap<String, Schema>,
    /// The field of a form that takes a file.
    pub(super) upload: Option<String>,
    /// Whether the results are media, which the lines of a batch cannot contain.
    pub(super) returns_files: bool,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Field {
    /// The permitted types, with the names of JSON Schema. A field without a type has `string`.
    pub(super) types: BTreeSet<String>,
    /// The texts that its literals and enums permit. Older journals lack them.
    #[serde(default)]
    pub(super) choices: BTreeSet<String>,
    pub(super) is_required: bool,
}

impl Schema {
    pub(super) fn of_route(document: &Value, path: &str) -> Self {
        let operation = &document["paths"][path]["post"];
        let content = &operation["requestBody"]["content"];
        let body = content
            .get("multipart/form-data")
            .unwrap_or(&content["application/json"]);
        let results = Vec::from_iter(entries(&operation["responses"]["200"]["content"]));
        let mut schema = Self {
            returns_files: !results.is_empty() && results.iter().all(|(mime, _)| is_media(mime)),
            ..Self::default()
        };
        let mut objects = alternatives(document, &body["schema"]);
        objects.retain(|object| object["type"] != "null");
        for (name, property) in objects.iter().flat_map(|object| entries(&object["properties"])) {
            let field = schema.fields.entry(name.clone()).or_default();
            field.is_required = objects
                .iter()
                .all(|object| list(&object["required"]).iter().any(|it| it == name));
            for option in alternatives(document, property) {
                field.types.extend(types_of(option).into_iter().map(String::from));
                let texts = choices_of(option).filter_map(Value::as_str);
                field.choices.extend(texts.map(String::from));
                let is_file = option["format"] == "binary" || option["items"]["format"] == "binary";
                let is_best = field.is_required || schema.upload.is_none();
                if is_file && is_best && content.get("multipart/form-data").is_some() {
                    schema.upload = Some(name.clone());
                }
            }
        }
        schema.is_closed =
            !schema.fields.is_empty() && objects.iter().all(|it| it["additionalProperties"] == false);
        schema
    }

    /// `chosen` is the model of the requests that name none. Without it, the result has the fields of all models.
    pub(super) fn of_models(mut by_model: BTreeMap<String, Self>, chosen: Option<&str>) -> Self {
        let mut all = Self {
            returns_files: by_model.values().any(|it| it.returns_files),
            upload: by_model.values().find_map(|it| it.upload.clone()),
            ..Self::default()
        };
        for schema in by_model.values_mut() {
            // The gateway needs this column, even if the worker does not declare it.
            let model = schema.fields.entry("model".into()).or_default();
            model.types.insert("string".into());
            for (name, field) in &schema.fields {
                let known = all.fields.entry(name.clone()).or_default();
                known.types.extend(field.types.clone());
                known.choices.extend(field.choices.clone());
            }
        }
        let default = chosen.map_or(all, |name| by_model.get(name).cloned().unwrap_or_default());
        Self { by_model, ..default }
    }

    /// Returns the fields that each request must have. The URL may name the model.
    pub(super) fn required(&self) -> impl Iterator<Item = &str> {
        let fields = self.fields.iter().filter(|(_, field)| field.is_required);
        fields
            .map(|(name, _)| name.as_str())
            .filter(|name| *name != "model")
    }

    pub(super) fn rejects(&self, name: &str) -> bool {
        self.is_closed && !self.fields.contains_key(name)
    }

    /// Returns the name of the field for a column, which may have capitals, and spaces for underscores.
    pub(super) fn field_for(&self, column: &str) -> Option<&str> {
        let plain = |name: &str| name.trim().to_lowercase().replace(' ', "_");
        let (names, wanted) = (|| self.fields.keys().map(String::as_str), plain(column));
        names()
            .find(|name| *name == column)
            .or_else(|| names().find(|name| plain(name) == wanted))
    }
}

fn is_media(mime: &str) -> bool {
    let kinds = ["image/", "audio/", "video/", "application/zip"];
    kinds.iter().any(|kind| mime.starts_with(kind)) && !mime.contains("+xml")
}

/// Resolves references and unions.
fn alternatives<'a>(document: &'a Value, schema: &'a Value) -> Vec<&'a Value> {
    let (mut open, mut found) = (vec![schema], Vec::new());
    for _ in 0..MAX_ALTERNATIVES {
        let Some(schema) = open.pop() else { break };
        let before = open.len();
        open.extend(
            schema["$ref"]
                .as_str()
                .and_then(|to| document.pointer(to.strip_prefix('#')?)),
        );
        open.extend(
            ["anyOf", "oneOf", "allOf"]
                .iter()
                .flat_map(|key| list(&schema[key])),
        );
        if open.len() == before {
            found.push(schema);
        }
    }
    found
}

fn types_of(schema: &Value) -> Vec<&str> {
    let mut types = Vec::from_iter(list(&schema["type"]).iter().filter_map(Value::as_str));
    if types.is_empty() {
        types.extend(choices_of(schema).map(|choice| match choice {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(_) => "number",
            _ => "string",
        }));
    }
    let has_limited_format = LIMITED_FORMATS.iter().any(|format| schema["format"] == *format);
    let is_limited = has_limited_format || choices_of(schema).next().is_some();
    for kind in &mut types {
        if is_limited && *kind == "string" {
            *kind = LIMITED_STRING;
        }
    }
    if types.is_empty() { vec!["string"] } else { types }
}

fn choices_of(schema: &Value) -> impl Iterator<Item = &Value> {
    list(&schema["enum"]).iter().chain(schema.get("const"))
}

fn list(value: &Value) -> &[Value] {
    match value {
        Value::Array(values) => values,
        Value::Null => &[],
        single => std::slice::from_ref(single),
    }
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
