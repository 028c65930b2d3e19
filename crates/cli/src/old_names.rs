//! Names of earlier releases. They keep working, but help and documentation do not show them.

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

/// Old and current fields of the JSON output. Both are printed.
const JSON_FIELDS: &[(&str, &str)] = &[
    ("silent_ms", "last_contact_ms"),
    ("may_be_lost", "failure_tolerance"),
    ("signs", "has_ca_key"),
    ("refusal", "rejection"),
    ("bounds", "thresholds"),
    ("node_labels", "node_selector"),
];
/// Fields of the JSON output whose keys users choose.
const USER_MAPS: &[&str] = &["labels", "node_selector"];

/// Returns `value` with the old names of its fields after the current ones.
pub fn with_old_fields(value: &(impl Serialize + ?Sized)) -> serde_json::Result<impl Serialize> {
    Ok(serde_json::from_str::<Json>(&serde_json::to_string(value)?)?.with_old_fields())
}

/// Like [`serde_json::Value`], but keeps the order of fields.
#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
enum Json {
    Object(IndexMap<String, Json>),
    List(Vec<Json>),
    Other(serde_json::Value),
}

impl Json {
    fn with_old_fields(self) -> Self {
        match self {
            Self::Object(current) => {
                let convert = |(name, value): (String, Self)| match USER_MAPS.contains(&name.as_str()) {
                    true => (name, value),
                    false => (name, value.with_old_fields()),
                };
                let mut fields: IndexMap<_, _> = current.into_iter().map(convert).collect();
                for (old, current) in JSON_FIELDS {
                    let value = fields.get(*current).cloned();
                    fields.extend(value.map(|value| ((*old).to_owned(), value)));
                }
                Self::Object(fields)
            }
            Self::List(items) => Self::List(items.into_iter().map(Self::with_old_fields).collect()),
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_has_both_names_except_in_maps_of_users() {
        let text =
            r#"[{"z":{"rejection":null},"labels":{"rejection":"a"},"last_contact_ms":18446744073709551615}]"#;
        let json: Json = serde_json::from_str(text).unwrap();
        assert_eq!(
            serde_json::to_string(&with_old_fields(&json).unwrap()).unwrap(),
            r#"[{"z":{"rejection":null,"refusal":null},"labels":{"rejection":"a"},"last_contact_ms":18446744073709551615,"silent_ms":18446744073709551615}]"#
        );
    }
}
