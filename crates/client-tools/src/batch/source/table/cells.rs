//! Converts a cell to the type of its field. Numbers are only respelled, so they keep all their digits. Pure.

use mosec_files::formats::is_json;
use mosec_files::json_lines::on_one_line;
use serde_json::Value;

use crate::batch::schema::{Field, LIMITED_STRING};

const AMBIGUOUS: &str =
    "remove the separator if it marks thousands. If it marks decimals, add a 0 or use --decimal-mark";

/// Returns JSON, or `None` if the default of the field applies. An error is the remedy.
///
/// `mark` is the decimal mark of the column, if it is known.
pub(super) fn to_json(
    cell: &str,
    field: Option<&Field>,
    mark: Option<char>,
) -> Result<Option<String>, &'static str> {
    let takes = |kind: &str| field.map_or(kind == "string", |field| field.types.contains(kind));
    let text = cell.trim();
    let is_nested = (takes("array") && text.starts_with('[')) || (takes("object") && text.starts_with('{'));
    let is_choice = field.is_some_and(|field| field.choices.contains(cell));
    Ok(Some(
        if text.is_empty() && field.is_some_and(|field| !field.is_required) {
            return Ok(None);
        } else if text.is_empty() && takes("null") {
            "null".into()
        } else if takes("string") || is_choice {
            Value::from(cell).to_string()
        } else if is_nested && is_json(text) {
            on_one_line(text)
        } else if takes("integer")
            && let Some(number) = integer(text)
        {
            number
        } else if takes("number")
            && let Some(number) = decimal(text)
        {
            if may_be_thousands(text) && mark.is_none_or(|mark| !text.contains(mark)) {
                return Err(AMBIGUOUS);
            }
            number
        } else if takes("boolean")
            && let Some(truth) = boolean(text)
        {
            truth.to_string()
        } else if takes(LIMITED_STRING) && !(takes("integer") && ambiguous_mark(text).is_some()) {
            // The worker decides whether it accepts the text.
            Value::from(cell).to_string()
        } else {
            let remedies = [
                (
                    "number",
                    "write a number such as -1234.5, without a unit or a separator for thousands",
                ),
                (
                    "integer",
                    "write a whole number such as -1234, without a unit or a separator for thousands",
                ),
                ("boolean", "write true or false"),
                ("array", "write a list as JSON, such as [1, 2] or [\"a\"]"),
            ];
            let remedy = remedies.into_iter().find(|(kind, _)| takes(kind));
            return Err(
                remedy.map_or("write an object as JSON, such as {\"a\": 1}", |(_, remedy)| {
                    remedy
                }),
            );
        },
    ))
}

/// Returns the decimal mark of a number that has only one reading.
pub(super) fn decimal_mark(cell: &str) -> Option<char> {
    let text = cell.trim();
    decimal(text).filter(|_| !may_be_thousands(text))?;
    text.chars().find(|letter| matches!(letter, '.' | ','))
}

/// Returns the mark of a number such as 1.234, in which it may separate decimals or thousands.
pub(super) fn ambiguous_mark(cell: &str) -> Option<char> {
    let text = cell.trim();
    decimal(text).filter(|_| may_be_thousands(text))?;
    text.chars().find(|letter| matches!(letter, '.' | ','))
}

pub(super) fn is_number(cell: &str) -> bool {
    decimal(cell.trim()).is_some()
}

/// Returns the other kind of value that a cell may be, if its field accepts both this kind and any text.
pub(super) fn other_reading(cell: &str, field: &Field) -> Option<&'static str> {
    let takes = |kind: &str| field.types.contains(kind);
    if field.types.len() == 1 || !takes("string") {
        return None;
    }
    let text = cell.trim();
    if takes("array") && text.starts_with('[') && is_json(text) {
        Some("a list")
    } else if takes("object") && text.starts_with('{') && is_json(text) {
        Some("an object")
    } else if (takes("integer") && integer(text).is_some()) || (takes("number") && is_number(text)) {
        Some("a number")
    } else if takes("boolean") && boolean(text).is_some() {
        Some("a boolean")
    } else {
        None
    }
}

fn integer(text: &str) -> Option<String> {
    let number = decimal(text).filter(|_| !may_be_thousands(text))?;
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    // A spreadsheet that shows an exponent has dropped digits.
    (!whole.contains(['e', 'E']) && fraction.bytes().all(|digit| digit == b'0')).then(|| whole.into())
}

fn decimal(text: &str) -> Option<String> {
    let (sign, digits) = split_sign(text);
    if !digits.starts_with(|c| matches!(c, '0'..='9' | '.' | ',')) {
        return None;
    }
    let rest = digits.trim_start_matches('0').replace(',', ".");
    let zero = if rest.starts_with(|c: char| c.is_ascii_digit()) {
        ""
    } else {
        "0"
    };
    let number = format!("{sign}{zero}{rest}");
    is_json(&number).then_some(number)
}

fn may_be_thousands(text: &str) -> bool {
    split_sign(text)
        .1
        .split_once(['.', ','])
        .is_some_and(|(whole, rest)| {
            matches!(whole.len(), 1..=3)
                && !whole.starts_with('0')
                && rest.len() == 3
                && !rest.contains(['e', 'E'])
        })
}

fn split_sign(text: &str) -> (&str, &str) {
    match text.strip_prefix(['-', '\u{2212}']) {
        Some(digits) => ("-", digits),
        None => ("", text.strip_prefix('+').unwrap_or(text)),
    }
}

fn boolean(text: &str) -> Option<bool> {
    match &*text.to_lowercase() {
        "true" | "yes" | "1" => Some(true),
        "false" | "no" | "0" => Some(false),
        _ => None,
    }
}
