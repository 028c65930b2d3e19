//! Indents JSON that another encoder has written.

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::json::{INDENT, keep_room};

/// Formats JSON without blanks like `json.dumps(value, indent=2)`. Returns it unchanged if the result would exceed the
/// limit for responses, because the indentation of nested values can be a thousand times their size.
#[pyfunction]
pub(crate) fn indent_json<'py>(compact: Bound<'py, PyBytes>) -> Bound<'py, PyBytes> {
    match indent(compact.as_bytes()) {
        Some(indented) => PyBytes::new(compact.py(), &indented),
        None => compact,
    }
}

fn indent(json: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(json.len());
    let (mut depth, mut is_in_string, mut is_escaped) = (0usize, false, false);
    let mut bytes = json.iter().copied().peekable();
    let new_line = |out: &mut Vec<u8>, depth: usize| {
        out.push(b'\n');
        out.resize(out.len() + INDENT * depth, b' ');
    };
    while let Some(byte) = bytes.next() {
        match byte {
            _ if is_in_string => {
                is_in_string = byte != b'"' || is_escaped;
                is_escaped = byte == b'\\' && !is_escaped;
                out.push(byte);
            }
            b'[' | b'{' => {
                out.push(byte);
                if let Some(end) = bytes.next_if(|next| matches!(next, b']' | b'}')) {
                    out.push(end);
                } else {
                    depth += 1;
                    new_line(&mut out, depth);
                }
            }
            b']' | b'}' => {
                depth = depth.checked_sub(1)?;
                new_line(&mut out, depth);
                out.push(byte);
            }
            b',' => {
                out.push(byte);
                new_line(&mut out, depth);
            }
            b':' => out.extend_from_slice(b": "),
            // `msgspec.Raw` keeps the blanks of its text.
            b' ' | b'\t' | b'\r' | b'\n' => {}
            _ => {
                is_in_string = byte == b'"';
                out.push(byte);
            }
        }
        keep_room(&mut out)?;
    }
    Some(out)
}
