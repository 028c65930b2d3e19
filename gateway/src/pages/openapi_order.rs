//! Reads and writes an OpenAPI document so that the fields of its schemas keep their order, which [`Value`] would sort.

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Between [`read`] and [`write()`], each `properties` has the list of its names under this key.
const ORDER: &str = "\0order";

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Ordered {
    Object(IndexMap<String, Ordered>),
    Array(Vec<Ordered>),
    Scalar(Value),
}

pub(super) fn read(text: &str) -> serde_json::Result<Value> {
    Ok(to_value(serde_json::from_str(text)?, false))
}

pub(super) fn write(document: Value) -> String {
    // Only keys that are not strings could cause an error.
    serde_json::to_string_pretty(&to_ordered(document)).unwrap_or_default()
}

fn to_value(ordered: Ordered, keeps_order: bool) -> Value {
    match ordered {
        Ordered::Object(fields) => {
            let order = keeps_order.then(|| (ORDER.to_owned(), Value::from_iter(fields.keys().cloned())));
            let fields = fields.into_iter().map(|(name, field)| {
                let value = to_value(field, name == "properties");
                (name, value)
            });
            fields.chain(order).collect()
        }
        Ordered::Array(items) => items.into_iter().map(|it| to_value(it, false)).collect(),
        Ordered::Scalar(value) => value,
    }
}

fn to_ordered(value: Value) -> Ordered {
    match value {
        Value::Object(mut fields) => {
            let order = fields.remove(ORDER).unwrap_or_default();
            let names = order.as_array().into_iter().flatten();
            let listed = Vec::from_iter(names.filter_map(|name| fields.remove_entry(name.as_str()?)));
            let all = listed.into_iter().chain(fields);
            Ordered::Object(all.map(|(name, it)| (name, to_ordered(it))).collect())
        }
        Value::Array(items) => Ordered::Array(items.into_iter().map(to_ordered).collect()),
        scalar => Ordered::Scalar(scalar),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_keep_their_order_and_values() {
        let text = r#"{"anyOf":[{"properties":{"z":{"enum":[18446744073709551615,0.5,null,[]]},"properties":{},"a":true}}]}"#;
        assert_eq!(write(read(text).unwrap()).replace([' ', '\n'], ""), text);
    }
}
