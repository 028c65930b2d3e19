//! Formats the values and tables that several reports contain.

use chrono::{DateTime, SecondsFormat};
use comfy_table::{ContentArrangement, Table, presets};

use crate::terminal::sanitize;

/// Maximum length of an error in a table cell.
const CELL_CHARS: usize = 72;

/// Creates a table without borders.
pub fn new_table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(header);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table
}

/// Returns a number with the singular or the plural of a noun.
pub fn count(number: u64, noun: &str) -> String {
    match (number, noun) {
        (1, _) => format!("1 {noun}"),
        (_, "batch") => format!("{number} batches"),
        _ => format!("{number} {noun}s"),
    }
}

pub fn indent(text: &str) -> String {
    let lines: Vec<_> = sanitize(text)
        .trim_end()
        .lines()
        .map(|line| format!("    {line}").trim_end().to_owned())
        .collect();
    lines.join("\n")
}

/// Returns the start of an error's cause, for a table cell.
pub fn summarize_error(error: &str) -> String {
    summarize_error_in(error, CELL_CHARS)
}

/// Returns an error on one line of limited length, which begins with the cause.
pub fn summarize_error_in(error: &str, max_chars: usize) -> String {
    let line = exception_of(error).unwrap_or_else(|| cause_first(error));
    let line = sanitize(&line).replace('\t', " ");
    if line.chars().count() <= max_chars {
        return line;
    }
    line.chars().take(max_chars - 3).chain("...".chars()).collect()
}

/// Returns the text after the last frame of a traceback. It may have several lines, and the header may be cut off.
fn exception_of(error: &str) -> Option<String> {
    let (_, frame) = error
        .rsplit_once("  File \"")
        .or_else(|| error.rsplit_once("Traceback (most recent call last)"))?;
    // The lines of an exception group begin with a bar.
    let lines = frame
        .lines()
        .skip(1)
        .map(|line| line.trim_start().strip_prefix("| ").unwrap_or(line));
    let words = Vec::from_iter(
        lines
            .skip_while(|line| line.starts_with(' '))
            .flat_map(str::split_whitespace),
    );
    (!words.is_empty()).then(|| words.join(" "))
}

/// The reason of a failed start begins with the replica and its node, or with a URL, which would fill a cell.
fn cause_first(error: &str) -> String {
    let first = error.trim().lines().next().unwrap_or_default().trim_end();
    let after_deadline = error
        .lines()
        .find_map(|line| line.strip_prefix("last error of ")?.split_once(": "));
    let line = match (after_deadline, first.split_once(": ")) {
        (Some((_, cause)), _) => format!("{cause} ({first})"),
        (_, Some((place, cause))) if place.contains(" failed to start ") => format!("{cause} ({place})"),
        _ => first.to_owned(),
    };
    match line.split_once(": ") {
        Some((source, cause)) if source.starts_with("cannot get the model files of ") => {
            format!("{cause} ({source})")
        }
        _ => line,
    }
}

pub fn dash() -> String {
    "-".into()
}

/// Formats a time with seconds. Returns an empty string if it is out of range.
pub fn format_time(unix_ms: u64) -> String {
    format_time_as(unix_ms, SecondsFormat::Secs)
}

pub fn format_time_as(unix_ms: u64, precision: SecondsFormat) -> String {
    let date = i64::try_from(unix_ms)
        .ok()
        .and_then(DateTime::from_timestamp_millis);
    date.map_or_else(String::new, |date| date.to_rfc3339_opts(precision, true))
}

/// Formats a number of bytes in the largest suitable unit, such as `80GiB`.
pub fn format_size(bytes: u64) -> String {
    for (unit, name) in [(1u64 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")] {
        if bytes >= unit {
            let tenths = (bytes as f64 / unit as f64 * 10.0).round() / 10.0;
            return format!("{tenths}{name}");
        }
    }
    format!("{bytes}B")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_begins_with_the_cause() {
        let place = "stage transcribe replica 1 on node gpu-host-17 failed to start 3 times";
        for (error, start) in [
            ("late\nlast error of stage a: no GPU", "no GPU ("),
            (
                "cannot get the model files of https://a/b: status 404",
                "status 404 (",
            ),
            (
                "the engine exited with code 2",
                "the engine exited with code 2 (stage",
            ),
            (
                "...\n  File \"a.py\"\n    load()\nOSError: no model.\nSee the docs.\n",
                "OSError: no model. See the docs.",
            ),
            (
                "...\n    |   File \"a.py\"\n    |     load()\n    | KeyError: 1\n    +---",
                "KeyError: 1",
            ),
        ] {
            let summary = summarize_error(&format!("{place}: {error}"));
            assert!(summary.starts_with(start), "{summary}");
        }
    }
}
