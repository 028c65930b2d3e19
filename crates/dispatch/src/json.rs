//! Reads and changes single fields of JSON with `serde_json`, and keeps all other bytes. Pure.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use memchr::{memchr2, memchr3, memmem};
use serde::de::{Deserialize, DeserializeOwned, Deserializer, Error, IgnoredAny, Visitor};

/// Numbers that Python writes and reads, although JSON does not have them.
const SPECIAL_NUMBERS: [&[u8]; 2] = [b"NaN", b"Infinity"];
/// Limits the memory of an [`Object`]. The requests of inference engines have about a hundred possible fields.
const MAX_FIELDS: usize = 1024;

/// Replaces `NaN` and `Infinity` by zeros, so that `serde_json` accepts the text. All positions stay the same.
pub fn to_standard(json: &[u8]) -> Cow<'_, [u8]> {
    let mut result = Cow::Borrowed(json);
    let mut at = 0;
    let mut is_text = false;
    if SPECIAL_NUMBERS
        .iter()
        .all(|word| memmem::find(json, word).is_none())
    {
        return result;
    }
    while let Some(distance) = json.get(at..).and_then(|rest| {
        if is_text {
            memchr2(b'"', b'\\', rest)
        } else {
            memchr3(b'"', b'N', b'I', rest)
        }
    }) {
        at += distance;
        if let Some(word) = SPECIAL_NUMBERS.iter().find(|word| json[at..].starts_with(word)) {
            result.to_mut()[at..at + word.len()].copy_from_slice(&b"0       "[..word.len()]);
        }
        is_text ^= json[at] == b'"';
        at += 1 + usize::from(json[at] == b'\\');
    }
    result
}

/// Removes a character and the whitespace around it from the start of `json`.
pub fn skip(json: &mut &[u8], character: u8) -> Option<()> {
    *json = json
        .trim_ascii_start()
        .strip_prefix(&[character])?
        .trim_ascii_start();
    Some(())
}

/// Removes a value from the start of `json`.
pub fn read<T: DeserializeOwned>(json: &mut &[u8]) -> Option<T> {
    let mut values = serde_json::Deserializer::from_slice(json).into_iter();
    let value = values.next()?.ok()?;
    *json = &json[values.byte_offset()..];
    Some(value)
}

/// The name of a field. Unlike a `String`, it may have half of a surrogate pair, which Python accepts.
pub struct Name(pub Vec<u8>);

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(Self(Vec::new()))
    }
}

impl Visitor<'_> for Name {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_bytes<E: Error>(self, name: &[u8]) -> Result<Self, E> {
        Ok(Self(name.into()))
    }
}

/// A part of a text, and its replacement.
pub type Edit = (Range<usize>, String);

/// Returns a text with these edits, which must not overlap.
pub fn apply(text: &[u8], edits: impl IntoIterator<Item = Edit>) -> Vec<u8> {
    let mut edits = Vec::from_iter(edits);
    edits.sort_by_key(|(range, _)| range.start);
    let mut parts = Vec::new();
    let mut at = 0;
    for (range, new) in &edits {
        parts.extend([&text[at..range.start], new.as_bytes()]);
        at = range.end;
    }
    parts.push(&text[at..]);
    parts.concat()
}

/// The positions of an object's fields. If a name occurs twice, the last one counts, as in Python.
pub struct Object<'a> {
    json: &'a [u8],
    /// Position of the first name, or of the closing brace.
    inside: usize,
    fields: Vec<Field>,
}

struct Field {
    name: Name,
    start: usize,
    /// Includes the spaces after the value, because [`to_standard`] may have written them.
    value: Range<usize>,
}

impl<'a> Object<'a> {
    /// Returns `None` if the text does not start with a complete object.
    pub fn parse(json: &'a [u8]) -> Option<Self> {
        let mark = "\u{feff}".as_bytes();
        Self::parse_at(json, if json.starts_with(mark) { mark.len() } else { 0 })
    }

    fn parse_at(json: &'a [u8], start: usize) -> Option<Self> {
        let position = |rest: &[u8]| json.len() - rest.len();
        let mut rest = &json[start..];
        skip(&mut rest, b'{')?;
        let inside = position(rest);
        let mut fields = Vec::new();
        while skip(&mut rest, b'}').is_none() {
            if !fields.is_empty() {
                skip(&mut rest, b',').filter(|()| fields.len() < MAX_FIELDS)?;
            }
            let start = position(rest);
            let name = read(&mut rest)?;
            skip(&mut rest, b':')?;
            let value_start = position(rest);
            read::<IgnoredAny>(&mut rest)?;
            let spaces = rest.iter().take_while(|&&byte| byte == b' ').count();
            fields.push(Field {
                name,
                start,
                value: value_start..position(rest) + spaces,
            });
        }
        Some(Self { json, inside, fields })
    }

    fn index(&self, name: &str) -> Option<usize> {
        self.fields
            .iter()
            .rposition(|field| field.name.0 == name.as_bytes())
    }

    /// Returns the JSON of a value.
    pub fn raw(&self, name: &str) -> Option<&'a [u8]> {
        Some(self.json[self.fields[self.index(name)?].value.clone()].trim_ascii_end())
    }

    /// Returns `None` if the field is missing or has another type.
    pub fn get<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_slice(self.raw(name)?).ok()
    }

    pub fn object(&self, name: &str) -> Option<Self> {
        Self::parse_at(self.json, self.fields[self.index(name)?].value.start)
    }

    /// Replaces or adds a field. `value` is JSON, and `name` must not need escapes.
    pub fn set(&self, name: &str, value: impl fmt::Display) -> Edit {
        match (self.index(name), self.fields.last()) {
            (Some(index), _) => (self.fields[index].value.clone(), value.to_string()),
            (None, Some(last)) => (last.value.end..last.value.end, format!(",\"{name}\":{value}")),
            (None, None) => (self.inside..self.inside, format!("\"{name}\":{value}")),
        }
    }

    pub fn remove(&self, name: &str) -> Option<Edit> {
        let index = self.index(name)?;
        let field = &self.fields[index];
        let range = match (self.fields[..index].last(), self.fields.get(index + 1)) {
            (_, Some(next)) => field.start..next.start,
            (Some(previous), None) => previous.value.end..field.value.end,
            (None, None) => field.start..field.value.end,
        };
        Some((range, String::new()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_numbers_are_replaced() {
        let standard = to_standard(br#"["NaN\"NaN\\",NaN,-Infinity,"Infinity\"#);
        assert_eq!(&*standard, br#"["NaN\"NaN\\",0  ,-0       ,"Infinity\"#);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(48), ..ProptestConfig::default() })]

        #[test]
        fn edits_equal_those_of_a_parsed_value(
            mut fields in prop::collection::btree_map("[a-c]", r#"("b":|NaN|[\\"{},]){0,5}"#, 0..4),
            is_pretty: bool,
        ) {
            let text = if is_pretty { format!("{:#}", json!(fields)) } else { json!(fields).to_string() };
            let object = Object::parse(text.as_bytes()).unwrap();
            let edited = |edit: Option<Edit>| serde_json::from_slice::<Value>(&apply(text.as_bytes(), edit)).unwrap();
            prop_assert_eq!(object.get::<String>("b"), fields.remove("b"));
            prop_assert_eq!(edited(object.remove("b")), json!(fields));
            fields.insert("b".into(), "new".into());
            prop_assert_eq!(edited(Some(object.set("b", json!("new")))), json!(fields));
            prop_assert!((0..text.len()).all(|cut| Object::parse(&text.as_bytes()[..cut]).is_none()));
        }
    }
}
