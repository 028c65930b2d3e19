//! Reads the key `args` of a stage, and converts it to JSON.

use crate::read::{FromNode, Reader, join};
use crate::yaml::{Node, Scalar, ScalarKind, Value};

/// Arguments as the text of a JSON object, with the keys in the order of the manifest. `None` if there are none.
pub(super) struct Args(pub(super) Option<String>);

impl FromNode for Args {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::Map(entries) => Some(Self((!entries.is_empty()).then(|| to_json(reader, path, node)))),
            _ => reader.record_unexpected(path, node, "a map such as {model: small}"),
        }
    }
}

/// Records a problem for each value that JSON does not have, and writes `null` instead.
fn to_json(reader: &mut Reader, path: &str, node: &Node) -> String {
    match &node.value {
        Value::Null => "null".into(),
        Value::Scalar(scalar) => scalar_to_json(scalar, node.spelling.is_plain).unwrap_or_else(|| {
            reader.record_unexpected::<()>(path, node, "a finite number, or a string in quotes");
            "null".into()
        }),
        Value::List(items) => {
            let item = |(index, item)| to_json(reader, &format!("{path}[{index}]"), item);
            let items: Vec<_> = items.iter().enumerate().map(item).collect();
            format!("[{}]", items.join(","))
        }
        Value::Map(entries) => {
            reader.record_duplicates(path, entries);
            let entries = entries.iter().map(|(key, value)| {
                let value = to_json(reader, &join(path, &key.text), value);
                format!("{}:{value}", quote(&key.text))
            });
            format!("{{{}}}", entries.collect::<Vec<_>>().join(","))
        }
    }
}

fn scalar_to_json(Scalar { text, kind }: &Scalar, is_plain: bool) -> Option<String> {
    let digits = text.trim_start_matches(['+', '-']);
    match kind {
        ScalarKind::Text => Some(quote(text)),
        ScalarKind::Bool => Some(text.to_ascii_lowercase()),
        ScalarKind::Integer(number) => Some(number.to_string()),
        // The parser reports whole numbers as floats if they have a leading zero or exceed 64 bits.
        ScalarKind::Float if is_plain && digits.bytes().all(|byte| byte.is_ascii_digit()) => {
            Some(match digits.trim_start_matches('0') {
                "" => "0".into(),
                digits if text.starts_with('-') => format!("-{digits}"),
                digits => digits.into(),
            })
        }
        ScalarKind::Float => {
            let number = serde_json::Number::from_f64(text.replace('_', "").parse().ok()?)?;
            Some(number.to_string())
        }
    }
}

fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
