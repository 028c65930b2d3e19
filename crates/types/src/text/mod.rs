//! Prepares text for messages and reports.

pub mod invisible;

use std::error::Error;
use std::iter;

/// Returns at most the first `bytes` of `text`, without splitting a character.
pub fn first_bytes(text: &str, bytes: usize) -> &str {
    let mut ends = (0..=bytes.min(text.len())).rev();
    ends.find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Returns at most the last `bytes` of `text`, without splitting a character.
pub fn last_bytes(text: &str, bytes: usize) -> &str {
    let mut starts = text.len().saturating_sub(bytes)..text.len();
    starts.find_map(|start| text.get(start..)).unwrap_or_default()
}

/// Replaces control characters with spaces, except line breaks and tabs.
///
/// In text from other processes, they could move the cursor or change the state of a terminal.
pub fn sanitize(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\n' && c != '\t', " ")
}

/// Returns the messages of an error and all its causes.
pub fn with_causes(error: &dyn Error) -> String {
    let causes = iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Joins the first eight names, and counts the others.
pub fn list_some(names: &[String]) -> String {
    const MAX_LISTED: usize = 8;
    match names.split_at_checked(MAX_LISTED) {
        Some((listed, rest @ [_, ..])) => format!("{} and {} more", listed.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// Rounds a time to the largest unit of which it has about two or more.
pub fn describe_time(millis: u64) -> String {
    let units = [(86_400_000, "day"), (3_600_000, "hour"), (60_000, "minute")];
    let suitable = units.into_iter().find(|&(unit, _)| millis >= unit * 19 / 10);
    let (unit, name) = suitable.unwrap_or((1000, "second"));
    match millis.saturating_add(unit / 2) / unit {
        1 => format!("1 {name}"),
        number => format!("{number} {name}s"),
    }
}
