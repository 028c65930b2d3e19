//! Finds likely mistakes in values that have no declared type, such as those of `args` and `env`.
//!
//! Messages contain only numbers and known words, because other values may be secret.

use mosec_types::units::parse_bool;

use super::{get, has_variable, text};
use crate::yaml::{Key, Node, Scalar, ScalarKind, Value};

/// Finds an argument whose type differs between versions of YAML, or from the type that it has in Python.
///
/// `key`: its key, or `None` for an item of a list.
pub(super) fn argument(key: Option<&Key>, node: &Node) -> Option<String> {
    match &node.value {
        Value::Null if !node.spelling.is_plain => Some(
            "has no value, so the worker gets None: write null, add a space after the \
             colon, or put quotes around a \
             text with `,` or `#`"
                .into(),
        ),
        Value::Map(entries)
            if entries.len() == 1 && get(node, "secret").or(get(node, "secret_file")).is_some() =>
        {
            Some(
                "secrets are only replaced in `env`, so the worker gets this map: move it \
             there, and read the variable"
                    .into(),
            )
        }
        Value::Map(entries) => {
            let has_type = |text: &str| text.parse::<i128>().is_ok() || text.parse::<bool>().is_ok();
            let (Key { text, .. }, _) = entries
                .iter()
                .find(|(key, _)| key.spelling.is_plain && has_type(&key.text))?;
            Some(format!(
                "all keys are texts, so the worker gets {text:?} instead of \
                 {text}: put the keys in quotes, or use a list"
            ))
        }
        Value::Scalar(Scalar { text, kind }) if node.spelling.is_plain => match kind {
            ScalarKind::Text => unquoted_text(text, key.is_none()),
            ScalarKind::Bool => None,
            _ => number(
                text,
                key.is_some_and(|key| key.text.ends_with("version") || key.text.ends_with("revision")),
            ),
        },
        Value::Scalar(scalar) if has_variable(&scalar.text) && !scalar.text.contains(' ') => {
            Some(VARIABLE.into())
        }
        _ => None,
    }
}

const VARIABLE: &str = "variables are not replaced, so the worker gets the text with the \
     `$`: write the value itself, or \
                        read the variable in the worker";

fn unquoted_text(text: &str, is_item: bool) -> Option<String> {
    let lower = text.to_ascii_lowercase();
    let flag = match lower.as_str() {
        // In a list, these are usually names, as in [x, y].
        "y" | "n" if !is_item => Some(lower == "y"),
        _ => parse_bool(text).ok(),
    };
    let unsigned = lower.trim_start_matches(['+', '-']);
    let has_only = |text: &str, others: &str| {
        text.contains(|c: char| c.is_ascii_digit())
            && text.chars().all(|c| c.is_ascii_digit() || others.contains(c))
    };
    let has_radix = ["0x", "0o", "0b"]
        .iter()
        .filter_map(|prefix| unsigned.strip_prefix(prefix))
        .any(|digits| has_only(digits, "abcdef_"));
    let fix = if let Some(flag) = flag {
        return Some(format!(
            "the worker gets the text {text:?}, and Python takes any word as true: write \
             {flag}, or {text:?} in quotes"
        ));
    } else if text == "None" || matches!(lower.as_str(), "null" | "nil") {
        "write null"
    } else if matches!(unsigned, "inf" | "infinity" | "nan" | ".nan") {
        "write a finite number"
    } else if text.starts_with('(') && has_only(text, "(), .-") {
        "write a list in square brackets"
    } else if text.contains(',') && has_only(text, ", .-") {
        "write a number without commas or a list in square brackets"
    } else if text.len() <= 20
        && (has_radix
            || text
                .replace(['_', ' '], "")
                .replace('−', "-")
                .parse::<f64>()
                .is_ok())
    {
        "write the number with plain decimal digits"
    } else {
        return has_variable(text).then(|| VARIABLE.into());
    };
    Some(format!(
        "the worker gets the text {text:?}: {fix}, or put the text in quotes"
    ))
}

/// Finds IDs, versions, hashes and phone numbers, which lose characters as numbers.
fn number(text: &str, is_version: bool) -> Option<String> {
    let digits = text.trim_start_matches(['+', '-']);
    let value: f64 = text.replace('_', "").parse().ok()?;
    let is_changed = match digits.split_once('.') {
        // 0.70 and 2.00 are usually numbers, but 3.10 is usually a version.
        Some((_, fraction)) => {
            fraction.len() > 1
                && fraction.ends_with('0')
                && !fraction.contains(['e', 'E'])
                && (is_version || (value > 1.0 && value.fract() > 0.0))
        }
        None if digits.contains(['e', 'E']) => digits.len() > 5 && !digits.contains(['+', '-']),
        None => {
            (text.starts_with('+') && digits.len() > 6)
                || digits.split('_').skip(1).any(|group| group.len() != 3)
        }
    };
    let has_leading_zero = matches!(digits.as_bytes(), [b'0', b'0'..=b'9', ..]);
    let shown = text
        .replace('_', "")
        .parse::<i128>()
        .map_or_else(|_| format!("{value:?}"), |whole| whole.to_string());
    (is_changed || has_leading_zero).then(|| {
        format!("the worker gets the number {shown} for {text}: write {shown}, or {text:?} in quotes")
    })
}

/// Finds a text that has lost or gained characters.
pub(super) fn changed_text(node: &Node) -> Option<String> {
    let Value::Scalar(Scalar {
        text,
        kind: ScalarKind::Text,
    }) = &node.value
    else {
        return None;
    };
    let is_windows_path = matches!(text.as_bytes(), [b'C'..=b'F', b':', b'\n' | b'\t' | b'\r', _, ..]);
    let message = if node.spelling.ends_at_hash {
        "the value ends before ` #`, which starts a comment: put the whole value in \
         quotes, or add a space after `#`"
    } else if node.spelling.is_plain && text.starts_with(['“', '„', '‘', '”']) {
        "typographic quotes are part of the value: use \" or ' instead"
    } else if is_windows_path || text.contains(['\x07', '\x08', '\x0b', '\x0c']) {
        "a backslash in double quotes has become a control character: use single quotes"
    } else {
        return None;
    };
    Some(message.into())
}

/// Finds a character that was probably copied from a web page.
pub(super) fn invisible(key: Option<&Key>, node: &Node) -> Option<String> {
    let code = u32::from(
        key.and_then(|key| key.spelling.invisible)
            .or(node.spelling.invisible)?,
    );
    Some(format!(
        "contains the invisible character U+{code:04X}: type it again, or write an escape in double quotes"
    ))
}

/// Finds a single word in a block, such as a token or a path.
pub(super) fn final_line_break(node: &Node) -> Option<String> {
    let line = text(node)?.strip_suffix('\n')?;
    let is_word = line.ends_with(char::is_alphanumeric) && !line.contains(char::is_whitespace);
    is_word.then(|| "the value ends with a line break: write `|-` or `>-` to remove it".into())
}
