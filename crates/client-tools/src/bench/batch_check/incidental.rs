//! Distinguishes IDs, counters and times from the results of a random model. Pure.

use std::collections::HashSet;

use serde_json::Value;

use super::differences::{Field, keys_of, visit_leaves};

/// The last words of names, such as `created_at` and `tookMs`.
const TIME_WORDS: [&str; 16] = [
    "at",
    "created",
    "date",
    "duration",
    "elapsed",
    "latency",
    "ms",
    "ns",
    "seconds",
    "time",
    "timestamp",
    "timing",
    "timings",
    "took",
    "ts",
    "us",
];
const ID_WORDS: [&str; 2] = ["id", "uuid"];

/// Returns whether a field that varies is no result. `answers`: those that ran alone, in the order of time.
pub(super) fn is_incidental(field: &Field, answers: &[&Value]) -> bool {
    let Some(name) = field.last() else {
        return false;
    };
    if field
        .iter()
        .any(|key| TIME_WORDS.contains(&last_word(key).as_str()))
    {
        return true;
    }
    let values: Option<Vec<_>> = answers.iter().map(|answer| first_value(field, answer)).collect();
    let Some(values) = values else {
        return false;
    };
    if HashSet::<_>::from_iter(&values).len() < values.len() {
        return false;
    }
    if ID_WORDS.contains(&last_word(name).as_str()) {
        return true;
    }
    if values.iter().all(|value| value.is_i64()) {
        return values.is_sorted_by_key(|value| value.as_i64());
    }
    values.iter().all(|value| value.as_str().is_some_and(is_id_text))
}

/// Returns whether a text looks like a UUID, a hash or a timestamp.
fn is_id_text(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_:.+-".contains(&byte);
    (16..=64).contains(&text.len())
        && text.bytes().all(is_allowed)
        && text.bytes().any(|byte| byte.is_ascii_digit())
}

fn last_word(key: &str) -> String {
    let mut parts = key.rsplit(|character: char| !character.is_ascii_alphanumeric());
    let part = parts.next().unwrap_or_default();
    let mut pairs = part.as_bytes().windows(2);
    let before_capital = pairs.rposition(|pair| pair[0].is_ascii_lowercase() && pair[1].is_ascii_uppercase());
    part[before_capital.map_or(0, |position| position + 1)..].to_ascii_lowercase()
}

fn first_value<'a>(field: &Field, answer: &'a Value) -> Option<&'a Value> {
    let mut first = None;
    visit_leaves(answer, &mut Vec::new(), &mut |place, leaf| {
        if first.is_none() && keys_of(place).eq(field) {
            first = Some(leaf);
        }
    });
    first.filter(|value| !value.is_null())
}
