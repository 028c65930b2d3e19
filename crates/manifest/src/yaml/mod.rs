//! Parses YAML into a tree in which each node has its position in the file.
//!
//! This allows reporting many problems at once, each with its line, column and full key. A derived deserializer stops
//! at the first problem and does not know the full key.

mod spelling;
mod syntax;

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::options::DuplicateKeyPolicy;
use serde_saphyr::{Location, NonFiniteFloatPolicy, Spanned};

use self::spelling::{Spelling, Spellings, Warning};
use self::syntax::SyntaxError;
pub(super) use self::syntax::find_unusual_space;
use crate::old_names;

/// Maximum number of keys and values. More than the largest specification has.
const MAX_VALUES: usize = 50_000;

/// Line and column, both starting at 1. `None` if the parser does not know them.
pub(super) type Position = Option<(u64, u64)>;

/// Value with its position.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Node {
    pub(super) position: Position,
    pub(super) value: Value,
    pub(super) spelling: Spelling,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Null,
    Scalar(Scalar),
    List(Vec<Node>),
    /// Keys may be repeated.
    Map(Vec<(Key, Node)>),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Key {
    pub(super) position: Position,
    pub(super) text: String,
    pub(super) spelling: Spelling,
}

impl Key {
    /// Returns whether this key is `name`, or an earlier name of it.
    pub(super) fn is(&self, name: &str) -> bool {
        self.text == name || old_names::MANIFEST_KEYS.contains(&(&self.text, name))
    }
}

/// Single value: its text in the file, and its type according to YAML.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Scalar {
    pub(super) text: String,
    pub(super) kind: ScalarKind,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum ScalarKind {
    Text,
    Integer(i128),
    Float,
    Bool,
}

impl Node {
    /// Parses one document. Also returns warnings about text that YAML drops or joins.
    pub(super) fn parse(source: &str) -> Result<(Self, Vec<Warning>), SyntaxError> {
        let options = serde_saphyr::options! {
            with_snippet: false,
            // Only `true` and `false` are booleans. `yes`, `no`, `on` and `off` are strings.
            strict_booleans: true,
            // A hash such as 12e4567 is a valid variable. Keys that need a number reject it themselves.
            non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
            // Keep duplicate keys, so that they are reported together with other problems.
            duplicate_keys: DuplicateKeyPolicy::PassThrough,
            // Many stages may use one anchor. The limit for the number of values also applies to copies.
            budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false, max_nodes: MAX_VALUES },
        };
        // This skips empty documents, such as the one after a final `---`.
        let documents =
            serde_saphyr::from_str_multiple_with_options::<Spanned<Raw>, Vec<_>>(source, options)?;
        let spellings = Spellings::find(source);
        let mut documents = documents.into_iter().map(|raw| Self::build(raw, &spellings));
        let empty = Self {
            position: None,
            value: Value::Null,
            spelling: Spelling::default(),
        };
        match (documents.next(), documents.next()) {
            (first, None) => Ok((first.unwrap_or(empty), spellings.warnings)),
            (_, Some(second)) => Err(SyntaxError {
                position: second.position,
                message:
                    "expected one pipeline, found a second document after `---`: move it to its own file"
                        .into(),
            }),
        }
    }

    /// Returns the position of a key or value that contains `c`.
    pub(super) fn find_char(&self, c: char) -> Option<Position> {
        match &self.value {
            Value::Null => None,
            Value::Scalar(scalar) => scalar.text.contains(c).then_some(self.position),
            Value::List(items) => items.iter().find_map(|item| item.find_char(c)),
            Value::Map(entries) => entries.iter().find_map(|(key, value)| {
                let in_key = key.text.contains(c).then_some(key.position);
                in_key.or_else(|| value.find_char(c))
            }),
        }
    }

    /// Returns whether the map at `path` has this key.
    pub(super) fn has_key(&self, path: &str, name: &str) -> bool {
        matches!(&self.closest_node(path).value, Value::Map(entries) if entries.iter().any(|(key, _)| key.is(name)))
    }

    /// Returns the node at a path such as `stages[1].name`, or its closest existing ancestor.
    pub(super) fn closest_node(&self, path: &str) -> &Self {
        let mut node = self;
        for step in path.split(['.', '[', ']']).filter(|step| !step.is_empty()) {
            let next = match &node.value {
                Value::Map(entries) => entries
                    .iter()
                    .find(|(key, _)| key.is(step))
                    .map(|(_, value)| value),
                Value::List(items) => step.parse().ok().and_then(|index: usize| items.get(index)),
                Value::Null | Value::Scalar(_) => None,
            };
            match next {
                Some(next) => node = next,
                None => break,
            }
        }
        node
    }

    fn build(raw: Spanned<Raw>, spellings: &Spellings) -> Self {
        let written = |location: &Location| spellings.scalars.get(&to_position(location));
        let spelling = |location: &Location| {
            written(location)
                .map(|(_, spelling)| *spelling)
                .unwrap_or_default()
        };
        let value = match raw.value {
            Raw::Null => Value::Null,
            Raw::Text(text) => Value::Scalar(Scalar {
                text,
                kind: ScalarKind::Text,
            }),
            Raw::Other(kind, text) => {
                // An environment variable such as `0010` needs all its digits.
                let text = written(&raw.defined).map_or(text, |(text, _)| text.trim().to_owned());
                Value::Scalar(Scalar { text, kind })
            }
            Raw::List(items) => Value::List(
                items
                    .into_iter()
                    .map(|item| Self::build(item, spellings))
                    .collect(),
            ),
            Raw::Map(entries) => {
                let entry = |(key, value): (Spanned<String>, _)| {
                    (
                        Key {
                            position: to_position(&key.referenced),
                            text: key.value,
                            spelling: spelling(&key.defined),
                        },
                        Self::build(value, spellings),
                    )
                };
                Value::Map(entries.into_iter().map(entry).collect())
            }
        };
        Self {
            position: to_position(&raw.referenced),
            spelling: match value {
                // A map may have the position of its first key.
                Value::Map(_) => Spelling::default(),
                _ => spelling(&raw.defined),
            },
            value,
        }
    }
}

impl Value {
    /// Describes the value for an error message.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Null => "nothing".into(),
            Self::List(_) => "a list".into(),
            Self::Map(_) => "a map".into(),
            Self::Scalar(Scalar { text, kind }) => {
                let shown: String = text.chars().take(60).collect();
                match kind {
                    ScalarKind::Text => format!("{shown:?}"),
                    ScalarKind::Integer(_) | ScalarKind::Float => format!("the number {shown}"),
                    ScalarKind::Bool => format!("the boolean {shown}"),
                }
            }
        }
    }
}

fn to_position(location: &Location) -> Position {
    (location.line() > 0).then(|| (location.line(), location.column()))
}

/// Tree as returned by the parser.
enum Raw {
    Null,
    Text(String),
    Other(ScalarKind, String),
    List(Vec<Spanned<Raw>>),
    Map(Vec<(Spanned<String>, Spanned<Raw>)>),
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(RawVisitor)
    }
}

struct RawVisitor;

impl<'de> Visitor<'de> for RawVisitor {
    type Value = Raw;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Raw, E> {
        Ok(Raw::Null)
    }

    fn visit_none<E>(self) -> Result<Raw, E> {
        Ok(Raw::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Raw, D::Error> {
        Raw::deserialize(deserializer)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Raw, E> {
        Ok(Raw::Other(ScalarKind::Bool, value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Raw, E> {
        Ok(Raw::Other(ScalarKind::Integer(value.into()), value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Raw, E> {
        Ok(Raw::Other(ScalarKind::Integer(value.into()), value.to_string()))
    }

    fn visit_i128<E>(self, value: i128) -> Result<Raw, E> {
        Ok(Raw::Other(ScalarKind::Integer(value), value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Raw, E> {
        Ok(Raw::Other(ScalarKind::Float, value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Raw, E> {
        Ok(Raw::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Raw, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(Raw::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Raw, A::Error> {
        let mut map = Vec::new();
        while let Some(entry) = entries.next_entry()? {
            map.push(entry);
        }
        Ok(Raw::Map(map))
    }
}

/// Replaces tabs and other blanks by spaces, because specifications contain no control characters.
pub fn with_plain_blanks(line: &str) -> String {
    line.replace(|c: char| c.is_whitespace() && !matches!(c, '\n' | '\r'), " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_has_its_position_and_text() {
        let (tree, _) =
            Node::parse("a: 0010\nb:\n  - yes\n  - true # a comment\n  - 1.50\n  - ~\n  - 'x y'\n").unwrap();
        let at = |path: &str| {
            let node = tree.closest_node(path);
            (node.position.unwrap(), node.value.describe())
        };
        assert_eq!(at("a"), ((1, 4), "the number 0010".into()));
        assert_eq!(at("b"), ((3, 3), "a list".into()));
        assert_eq!(at("b[0]"), ((3, 5), "\"yes\"".into()));
        assert_eq!(at("b[1]"), ((4, 5), "the boolean true".into()));
        assert_eq!(at("b[2]"), ((5, 5), "the number 1.50".into()));
        assert_eq!(at("b[3]"), ((6, 5), "nothing".into()));
        assert_eq!(at("b[4]"), ((7, 5), "\"x y\"".into()));
        assert_eq!(at("b[9].c"), at("b"));
    }

    #[test]
    fn unusual_numbers_keep_the_types_of_earlier_releases() {
        for (written, expected) in [
            ("!str 5", "\"5\""),
            ("0X1F", "\"0X1F\""),
            ("99999999999999999999", "the number 99999999999999999999"),
        ] {
            let (tree, _) = Node::parse(written).unwrap();
            assert_eq!(tree.value.describe(), expected);
        }
    }

    #[test]
    fn anchors_and_merge_keys_are_resolved() {
        let (tree, _) = Node::parse("base: &base\n  n: 1\nuse:\n  <<: *base\n  m: 2\n").unwrap();
        assert_eq!(tree.closest_node("use.n").value.describe(), "the number 1");
        assert_eq!(tree.closest_node("use.m").value.describe(), "the number 2");
    }

    #[test]
    fn duplicate_keys_are_kept() {
        let keys = |source: &str| match Node::parse(source).unwrap().0.closest_node("use").value.clone() {
            Value::Map(entries) => entries.into_iter().map(|(key, _)| key.text).collect::<Vec<_>>(),
            other => panic!("{other:?}"),
        };
        assert_eq!(keys("use:\n  n: 1\n  n: 2\n"), ["n", "n"]);
        // If a map has a key itself and also merges it from an anchor, the key appears only once.
        assert_eq!(keys("base: &base {n: 1}\nuse:\n  <<: *base\n  n: 2\n"), ["n"]);
        assert_eq!(keys("base: &base {n: 1}\nuse:\n  n: 2\n  <<: *base\n"), ["n"]);
    }

    #[test]
    fn syntax_errors_have_a_position() {
        for (source, line) in [("a: [1, 2\nb: 3\n", 2), ("a: 'x\n", 1), ("a: &b [*b]\n", 1)] {
            let error = Node::parse(source).unwrap_err();
            assert!(
                error.position.is_some_and(|(found, _)| found >= line),
                "{source:?}: {error:?}"
            );
            assert!(
                !error.message.is_empty() && !error.message.contains('\n'),
                "{error:?}"
            );
        }
    }

    #[test]
    fn an_empty_file_is_null() {
        assert_eq!(Node::parse("# only a comment\n").unwrap().0.value, Value::Null);
    }
}
