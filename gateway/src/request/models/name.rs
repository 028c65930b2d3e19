//! Finds the name of the model in a request. Pure, and linear in the size of the body.

use std::fmt;

use mosec_dispatch::json::{Name, to_standard};
use mosec_files::text;
use mosec_types::spec::MAX_MODEL_BYTES;
use mosec_types::text::first_bytes;
use percent_encoding::percent_decode_str;
use serde::de::{Deserializer as _, IgnoredAny, MapAccess, Visitor};

use super::form;

const FIELD: &str = "model";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NameError {
    #[error(
        "the request names no model: set the field `model` in its JSON object or form, or add ?model=NAME"
    )]
    Missing,
    #[error(
        "cannot read `model` in the body ({0}): send an uncompressed JSON object with a text as `model`, or add ?model=NAME"
    )]
    Unreadable(String),
    /// The gateway and the engine could choose different ones.
    #[error("the request names the models {0:?} and {1:?}: send `model` once")]
    Ambiguous(String, String),
}

/// Returns the model in the body, or else in the query. The body comes first, because engines read only the body.
pub(super) fn find(content_type: &str, body: &[u8], query: &str) -> Result<String, NameError> {
    let mut names = Names::default();
    let mut problem = NameError::Missing;
    if let Some(boundary) = form::boundary(content_type) {
        form::values(body, boundary, FIELD).for_each(|value| names.add(&String::from_utf8_lossy(value)));
    } else if !body.is_empty() {
        // Any other type may be JSON: `curl -d` calls it a form. After the name, errors are left to the model.
        let decoded = text::needs_decoding(body).then(|| text::decode_lossy(body));
        let json = decoded.as_ref().map_or(body, String::as_bytes);
        let mut parse = |json: &[u8]| serde_json::Deserializer::from_slice(json).deserialize_map(&mut names);
        if let Err(error) = parse(json).or_else(|_| parse(&to_standard(json))) {
            problem = NameError::Unreadable(shorten(&error.to_string()));
        }
    }
    if names.first.is_none() {
        let values = query
            .split('&')
            .filter_map(|pair| pair.strip_prefix(FIELD)?.strip_prefix('='));
        values.for_each(|value| names.add(&percent_decode_str(value).decode_utf8_lossy()));
    }
    match (names.first, names.other) {
        (Some(first), Some(other)) => Err(NameError::Ambiguous(first, other)),
        (first, _) => first.ok_or(problem),
    }
}

/// Limits the length of a client's text. A shortened text is not the name of a model, because it has a space.
pub(super) fn shorten(text: &str) -> String {
    match text.len() {
        ..=MAX_MODEL_BYTES => text.to_owned(),
        _ => format!("{} ...", first_bytes(text, MAX_MODEL_BYTES)),
    }
}

/// The first name in a request, and one that differs from it.
#[derive(Default)]
struct Names {
    first: Option<String>,
    other: Option<String>,
}

impl Names {
    fn add(&mut self, name: &str) {
        let name = Some(shorten(name));
        if self.first.is_none() {
            self.first = name;
        } else if self.first != name {
            self.other = name;
        }
    }
}

impl<'de> Visitor<'de> for &mut Names {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(Name(field)) = fields.next_key()? {
            if field == FIELD.as_bytes() {
                self.add(&fields.next_value::<String>()?);
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_top_level_field_comes_before_the_query() {
        let deep = format!(
            r#"{{"x":{}{},"model":"a/b"}}"#,
            "[".repeat(100_000),
            "]".repeat(100_000)
        );
        for (body, query) in [
            (r#"{"model":"a/b"}"#, "model=c"),
            (r#"{"mod\u0065l" : "a\/b", "model": "a/b"}"#, ""),
            (r#"{"x":"\ud83d","model":"a/b","y":NaN}"#, ""),
            ("\u{feff} {\"model\":\"a/b\"}", ""),
            (
                r#"{"x":[NaN,-Infinity,1e999],"\ud83d":Infinity,"model":"a/b"}"#,
                "",
            ),
            (&deep, ""),
            ("", "base_model=c&models=d&model=a%2Fb"),
            ("RIFF", "model=a/b"),
        ] {
            assert_eq!(
                find("", body.as_bytes(), query).as_deref(),
                Ok("a/b"),
                "{body:.80}"
            );
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (body, expected) in [
            ("", "names no model"),
            (r#"{"x":{"model":"a"}}"#, "names no model"),
            (
                r#"{"model":7}"#,
                "integer `7`, expected a string at line 1 column 10",
            ),
            (r#"["a"]"#, "expected an object"),
            (
                r#"{"model":"a","x":NaN,"model":"b"}"#,
                r#"the models "a" and "b""#,
            ),
        ] {
            let error = find("", body.as_bytes(), "").unwrap_err().to_string();
            assert!(error.contains(expected), "{body}: {error}");
        }
    }

    #[test]
    fn a_long_name_does_not_select_the_model_that_it_starts_with() {
        let longest = "é".repeat(MAX_MODEL_BYTES / 2);
        assert_eq!(shorten(&longest), longest);
        assert_eq!(shorten(&longest.repeat(9)), longest + " ...");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(48), ..ProptestConfig::default() })]

        #[test]
        fn other_fields_and_cuts_never_change_the_name(name in ".{0,20}", text in r#"("model":"x"|[\\"{},]|.){0,9}"#, cut in 0..400usize) {
            let other = json!([{"model": text}, text]);
            let body = format!(r#"{{"a":{other},"model":{},"z":{other}}}"#, json!(name)).into_bytes();
            prop_assert_eq!(find("", &body, ""), Ok(name.clone()));
            if let Ok(found) = find("", &body[..cut.min(body.len())], "") {
                prop_assert_eq!(found, name);
            }
        }
    }
}
