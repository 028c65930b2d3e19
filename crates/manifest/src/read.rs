//! Reads typed values from a YAML tree and collects all problems.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mosec_types::spec::{Affinity, Batching, Delivery, Protocol, Sessions};
use mosec_types::{KeyPolicy, PipelineName, units};

use crate::old_names;
use crate::problem::Problem;
use crate::yaml::{Key, Node, Position, Scalar, ScalarKind, Value};

/// Number of problems after which no further ones are recorded. Limits the time for a file that is no manifest at all.
const MAX_PROBLEMS: usize = 200;

/// Returns the problem of `key` in a map that has the keys `known`.
type ExplainUnknown = fn(key: &str, known: &[&str]) -> String;

/// Collects problems while reading.
pub(super) struct Reader {
    pub(super) problems: Vec<Problem>,
    explain_unknown: ExplainUnknown,
}

/// Map whose keys have been checked.
pub(super) struct Fields<'n> {
    path: String,
    position: Position,
    entries: &'n [(Key, Node)],
}

/// Type that can be read from a node.
pub(super) trait FromNode: Sized {
    /// Returns `None` if a problem was recorded.
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self>;
}

impl Reader {
    pub(super) fn new(explain_unknown: ExplainUnknown) -> Self {
        Self {
            problems: Vec::new(),
            explain_unknown,
        }
    }

    /// Records a problem with a key.
    pub(super) fn record(&mut self, key: impl Into<String>, position: Position, message: impl Into<String>) {
        let problem = Problem {
            position,
            key: key.into(),
            message: message.into(),
        };
        // A key may be read twice, if others depend on its value.
        if !self.is_full() && !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.problems.len() >= MAX_PROBLEMS
    }

    /// Records that `node` has an unexpected value. Always returns `None`.
    pub(super) fn record_unexpected<T>(&mut self, path: &str, node: &Node, expected: &str) -> Option<T> {
        self.record(
            path,
            node.position,
            format!("expected {expected}, found {}", node.value.describe()),
        );
        None
    }

    /// Returns the entries of a map. Records a problem for each key that is not in `known`.
    pub(super) fn fields<'n>(
        &mut self,
        path: &str,
        node: &'n Node,
        known: &[impl Borrow<str>],
    ) -> Option<Fields<'n>> {
        let known: Vec<&str> = known.iter().map(Borrow::borrow).collect();
        let Value::Map(entries) = &node.value else {
            let expected = format!("a map with the keys {}", known.join(", "));
            return self.record_unexpected(path, node, &expected);
        };
        for (key, _) in entries
            .iter()
            .filter(|(key, _)| !known.iter().any(|name| key.is(name)))
        {
            if self.is_full() {
                return None;
            }
            let message = (self.explain_unknown)(&key.text, &known);
            self.record(join(path, &key.text), key.position, message);
        }
        self.record_duplicates(path, entries);
        for (old, current) in old_names::MANIFEST_KEYS {
            let find = |name: &str| entries.iter().find(|(key, _)| key.text == name);
            if let (Some((key, _)), Some(_)) = (find(old), find(current)) {
                self.record(
                    join(path, old),
                    key.position,
                    format!("same key as {current}: remove one"),
                );
            }
        }
        Some(Fields {
            path: path.to_owned(),
            position: node.position,
            entries,
        })
    }

    /// Records a problem for each repeated key. Further checks use its first occurrence.
    pub(super) fn record_duplicates(&mut self, path: &str, entries: &[(Key, Node)]) {
        let mut seen = BTreeSet::new();
        for (key, _) in entries {
            if !seen.insert(&key.text) {
                self.record(join(path, &key.text), key.position, "duplicate key");
            }
        }
    }

    /// Records a problem with each of these keys that exists.
    pub(super) fn reject(&mut self, fields: &Fields<'_>, keys: &[&str], problem: &str) {
        let rejected = |(key, _): &&(Key, Node)| keys.contains(&key.text.as_str());
        for (key, _) in fields.entries.iter().filter(rejected) {
            self.record(join(&fields.path, &key.text), key.position, problem);
        }
    }

    /// Reads a key that must exist. `expected` describes its value for the error if it is missing.
    pub(super) fn required<T: FromNode>(
        &mut self,
        fields: &Fields<'_>,
        key: &str,
        expected: &str,
    ) -> Option<T> {
        match fields.find(key) {
            Some((key, node)) => T::read(self, &join(&fields.path, &key.text), node),
            None => {
                self.record(
                    join(&fields.path, key),
                    fields.position,
                    format!("missing, expected {expected}"),
                );
                None
            }
        }
    }

    /// Reads a key. Returns `None` if it does not exist or a problem was recorded.
    pub(super) fn optional<T: FromNode>(&mut self, fields: &Fields<'_>, key: &str) -> Option<T> {
        let (key, node) = fields.find(key)?;
        T::read(self, &join(&fields.path, &key.text), node)
    }
}

impl Fields<'_> {
    pub(super) fn contains(&self, key: &str) -> bool {
        self.find(key).is_some()
    }

    fn find(&self, key: &str) -> Option<&(Key, Node)> {
        self.entries.iter().find(|(known, _)| known.is(key))
    }
}

pub(super) fn join(path: &str, key: &str) -> String {
    // Keys may contain any character, but an error message is one line.
    let key: String = key
        .chars()
        .take(60)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect();
    if path.is_empty() {
        key
    } else {
        format!("{path}.{key}")
    }
}

/// Returns a unique replacement for a missing name, so that it causes no further errors.
pub(super) fn placeholder(index: usize) -> String {
    format!("\u{1}{index}")
}

impl FromNode for String {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::Scalar(Scalar {
                text,
                kind: ScalarKind::Text,
            }) if !text.is_empty() => Some(text.clone()),
            Value::Scalar(Scalar {
                kind: ScalarKind::Text,
                ..
            }) => reader.record_unexpected(path, node, "a string"),
            Value::Scalar(_) => {
                reader.record_unexpected(path, node, "a string (use quotes if it looks like a number)")
            }
            _ => reader.record_unexpected(path, node, "a string"),
        }
    }
}

impl FromNode for u32 {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::Scalar(Scalar {
                kind: ScalarKind::Integer(number),
                ..
            }) => match u32::try_from(*number) {
                Ok(number) => Some(number),
                Err(_) => reader.record_unexpected(path, node, "a whole number from 0 to 4294967295"),
            },
            _ => read_with_unit(reader, path, node, "a whole number", units::parse_number),
        }
    }
}

impl FromNode for Duration {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        read_with_unit(
            reader,
            path,
            node,
            "a time such as 10ms, 1.5s, 2m or 1h",
            units::parse_duration,
        )
    }
}

/// Decimal number, stored as a multiple of `1 / WHOLE`. If `WHOLE` is 100, 0.5 is stored as 50.
pub(super) struct Parts<const WHOLE: u32>(pub(super) u32);

impl<const WHOLE: u32> FromNode for Parts<WHOLE> {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let parse = |text: &str| units::parse_parts(text, WHOLE.into());
        read_with_unit(reader, path, node, "a number such as 1 or 0.5", parse).map(Self)
    }
}

/// Percentage, stored in ten-thousandths: 1% is stored as 100.
pub(super) struct Share(pub(super) u32);

impl FromNode for Share {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        read_with_unit(
            reader,
            path,
            node,
            "a percentage such as 10% or 0.5%",
            units::parse_share,
        )
        .map(Self)
    }
}

impl FromNode for bool {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        read_choice(reader, path, node, units::parse_bool)
    }
}

/// Number of bytes.
pub(super) struct Size(pub(super) u64);

impl FromNode for Size {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        read_with_unit(
            reader,
            path,
            node,
            "a size such as 512KiB or 10MiB",
            units::parse_size,
        )
        .map(Self)
    }
}

/// Reads a value with `parse`. `expected` describes the value in the error for a list, a map or a boolean.
fn read_with_unit<T>(
    reader: &mut Reader,
    path: &str,
    node: &Node,
    expected: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Option<T> {
    match &node.value {
        Value::Scalar(scalar) if scalar.kind != ScalarKind::Bool => match parse(&scalar.text) {
            Ok(value) => Some(value),
            Err(problem) => {
                reader.record(
                    path,
                    node.position,
                    format!("{problem}, found {}", node.value.describe()),
                );
                None
            }
        },
        _ => reader.record_unexpected(path, node, expected),
    }
}

/// Reads one of several words with `parse`.
fn read_choice<T>(
    reader: &mut Reader,
    path: &str,
    node: &Node,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Option<T> {
    let text = match &node.value {
        Value::Scalar(scalar) => scalar.text.as_str(),
        _ => "",
    };
    let describe = |problem: &String| format!("{problem}, found {}", node.value.describe());
    parse(text)
        .inspect_err(|problem| reader.record(path, node.position, describe(problem)))
        .ok()
}

/// Reads a string and converts it.
fn read_converted<T: TryFrom<String, Error: ToString>>(
    reader: &mut Reader,
    path: &str,
    node: &Node,
) -> Option<T> {
    let converted = T::try_from(String::read(reader, path, node)?);
    converted
        .inspect_err(|error| reader.record(path, node.position, error.to_string()))
        .ok()
}

impl FromNode for PipelineName {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        read_converted(reader, path, node)
    }
}

impl FromNode for Affinity {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        read_converted(reader, path, node)
    }
}

impl FromNode for Sessions {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        if !matches!(
            node.value,
            Value::Scalar(Scalar {
                kind: ScalarKind::Text,
                ..
            })
        ) {
            return reader.record_unexpected(path, node, "cookie, header:NAME or field:NAME");
        }
        read_converted(reader, path, node)
    }
}

impl FromNode for Delivery {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        read_choice(reader, path, node, str::parse)
    }
}

impl FromNode for Protocol {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        read_choice(reader, path, node, str::parse)
    }
}

impl FromNode for KeyPolicy {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        read_choice(reader, path, node, str::parse)
    }
}

impl FromNode for Batching {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        read_choice(reader, path, node, str::parse)
    }
}

/// A list of strings, or a single one without brackets.
pub(super) struct Names(pub(super) Vec<String>);

impl FromNode for Names {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::Scalar(_) => String::read(reader, path, node).map(|name| Self(vec![name])),
            _ => Vec::read(reader, path, node).map(Self),
        }
    }
}

/// Environment variables or labels. Numbers and booleans are read as their text in the file.
impl FromNode for BTreeMap<String, String> {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let Value::Map(entries) = &node.value else {
            let is_assignment = matches!(&node.value, Value::Scalar(scalar) if scalar.text.contains('='));
            if is_assignment {
                // Leaves out the value, which may be secret.
                reader.record(
                    path,
                    node.position,
                    "expected a map such as {NAME: value}, found NAME=value",
                );
                return None;
            }
            return reader.record_unexpected(path, node, "a map of strings");
        };
        reader.record_duplicates(path, entries);
        let mut map = Self::new();
        for (key, value) in entries {
            let key_path = join(path, &key.text);
            match &value.value {
                // Environment variables cannot have such names.
                _ if key.text.is_empty() || key.text.contains(['=', '\0']) => {
                    reader.record(key_path, key.position, "expected a name without '='");
                }
                Value::Scalar(scalar) if !scalar.text.contains('\0') => {
                    map.insert(key.text.clone(), scalar.text.clone());
                }
                Value::Null => {
                    let problem = "expected a string, found nothing: write \"\" for an empty one, and put quotes around \
                                   `null` and texts with `,`, `#` or `!`";
                    reader.record(key_path, value.position, problem);
                }
                _ => reader
                    .record_unexpected::<()>(&key_path, value, "a string")
                    .unwrap_or_default(),
            }
        }
        Some(map)
    }
}

impl<T: FromNode> FromNode for Vec<T> {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let Value::List(items) = &node.value else {
            return reader.record_unexpected(path, node, "a list");
        };
        let read = |(index, item)| T::read(reader, &format!("{path}[{index}]"), item);
        // Read all items, even after an invalid one, to report all problems.
        let read: Vec<_> = items.iter().enumerate().map(read).collect();
        read.into_iter().collect()
    }
}
