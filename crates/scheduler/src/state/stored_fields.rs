//! Fails if commands or the state get a field without a format, or if a released format changes.
//!
//! Each line of `stored_fields.txt` has the path of a field, its type, and a format that contains it: 2 for all that
//! the first releases have, and otherwise the format that added it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde::de::value::{Error, StrDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Error as _, Visitor};

use super::{Formats, Model, Proposal};
use crate::state::model::tokens::Token;

const LISTED: &str = include_str!("stored_fields.txt");

/// `#[serde(flatten)]` hides the fields of this type from [`Probe`], so the compiler reports new ones. They need a format, too.
const _: fn(Token) = |Token {
                          new: _,
                          created: _,
                          used_by: _,
                          earlier_uses: _,
                          revoked: _,
                      }| {};

/// Returns the format and the rest of each line.
fn parse(text: &str) -> BTreeSet<(u8, &str)> {
    let lines = text.lines().map(|line| line.split_once(' ').unwrap());
    lines
        .map(|(format, field)| (format.parse().unwrap(), field))
        .collect()
}

#[test]
fn each_stored_field_is_listed_with_a_format_of_this_build() {
    let found = [fields_of::<Proposal>("entry"), fields_of::<Model>("state")].concat();
    let found: BTreeSet<_> = found.iter().map(String::as_str).collect();
    let listed: BTreeSet<_> = parse(LISTED).into_iter().map(|(_, field)| field).collect();
    let lines = |fields: BTreeSet<&str>| Vec::from_iter(fields).join("\n");
    let lost = lines(&listed - &found);
    let added = lines(&found - &listed);
    assert!(
        lost.is_empty(),
        "stored data with these fields no longer opens:\n{lost}"
    );
    assert!(
        added.is_empty(),
        "these fields have no format: add them to stored_fields.txt, and follow the steps in format.rs\n{added}"
    );
    for (format, field) in parse(LISTED) {
        assert!(
            format <= Formats::BUILD.max.0,
            "this build does not support the format {format} of {field}"
        );
    }
}

#[test]
fn released_formats_are_unchanged() {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/releases/data");
    let paths = fs::read_dir(releases)
        .unwrap()
        .map(|entry| entry.unwrap().path().join("stored_fields.txt"));
    let texts: Vec<_> = paths.filter_map(|path| fs::read_to_string(path).ok()).collect();
    assert!(!texts.is_empty());
    for text in &texts {
        let released = parse(text);
        let newest = released.last().unwrap().0;
        let mut listed = parse(LISTED);
        listed.retain(|(format, _)| *format <= newest);
        let changes: Vec<_> = listed.symmetric_difference(&released).collect();
        assert!(
            changes.is_empty(),
            "format {newest} is released: use a later one for {changes:?}"
        );
    }
}

/// Returns the path and type of each value that `T` can contain, including aliases.
///
/// Deserializes `T` once for each path, and stops at its end. So no valid values are needed, except for keys of maps.
fn fields_of<T: DeserializeOwned>(name: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut pending = vec![Vec::new()];
    while let Some(path) = pending.pop() {
        let mut found = None;
        let result = T::deserialize(Probe {
            path: &path,
            found: &mut found,
        });
        match found.unwrap_or_else(|| panic!("{path:?} was not reached: {:?}", result.err())) {
            Found::Value(kind) => fields.push(format!("{name}.{} {kind}", path.join("."))),
            Found::Parts(names) => pending.extend(names.iter().map(|name| [&path[..], &[*name]].concat())),
        }
    }
    fields
}

/// The end of a path.
enum Found {
    Value(&'static str),
    /// The names of fields or variants, or `*` for the items of a list or map.
    Parts(&'static [&'static str]),
}

/// Input that contains only one path.
struct Probe<'a> {
    path: &'a [&'static str],
    found: &'a mut Option<Found>,
}

impl Probe<'_> {
    fn stop<T>(self, found: Found) -> Result<T, Error> {
        *self.found = Some(found);
        Err(Error::custom("end of the path"))
    }

    /// Calls `visit`, or reports `names` if the path ends here.
    fn enter<T>(
        self,
        names: &'static [&'static str],
        visit: impl FnOnce(Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.path.is_empty() {
            self.stop(Found::Parts(names))
        } else {
            visit(self)
        }
    }

    fn inner(&mut self) -> Probe<'_> {
        Probe {
            path: &self.path[1..],
            found: self.found,
        }
    }
}

macro_rules! values {
    ($($method:ident $kind:literal)*) => {
        $(fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
            self.stop(Found::Value($kind))
        })*
    };
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    values! {
        deserialize_any "other" deserialize_bool "bool" deserialize_str "text" deserialize_string "text"
        deserialize_u8 "u8" deserialize_u16 "u16" deserialize_u32 "u32" deserialize_u64 "u64"
    }
    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.enter(&["*"], |probe| visitor.visit_seq(probe))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.enter(&["*"], |probe| visitor.visit_map(probe))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.enter(fields, |probe| visitor.visit_map(probe))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.enter(variants, |probe| visitor.visit_enum(probe))
    }
}

impl<'de> de::SeqAccess<'de> for Probe<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        seed.deserialize(self.inner()).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Probe<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        // As a key in JSON, "1" is both a valid name and a number.
        let key = if self.path[0] == "*" { "1" } else { self.path[0] };
        let map = serde_json::json!({key: null}).deserialize_map(FirstKey(seed));
        map.map_err(Error::custom)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.inner())
    }
}

struct FirstKey<S>(S);

impl<'de, S: DeserializeSeed<'de>> Visitor<'de> for FirstKey<S> {
    type Value = Option<S::Value>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        map.next_key_seed(self.0)
    }
}

impl<'de> de::EnumAccess<'de> for Probe<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Result<(S::Value, Self), Error> {
        let variant = seed.deserialize(StrDeserializer::new(self.path[0]))?;
        self.path = &self.path[1..];
        Ok((variant, self))
    }
}

impl<'de> de::VariantAccess<'de> for Probe<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.stop(Found::Value("variant"))
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_any(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_struct("", fields, visitor)
    }
}
