//! Formats the values and tables that several reports contain.

use chrono::{DateTime, SecondsFormat};
use comfy_table::{ContentArrangement, Table, presets};

use crate::terminal::sanitize;

/// Maximum length of an error in a table cell.
const CELL_CHARS: usize = 72;

/// Creates a table without borders.
pub(crate) fn new_table(header: &[&str]) -> Table {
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

pub(crate) fn indent(text: &str) -> String {
    let lines: Vec<_> = sanitize(text)
        .trim_end()
        .lines()
        .map(|line| format!("    {line}").trim_end().to_owned())
        .collect();
    lines.join("\n")
}

/// Returns the most useful line of an error: the last line of a traceback, or else the first line.
pub(crate) fn summarize_error(error: &str) -> String {
    let mut lines = error.lines().map(str::trim).filter(|line| !line.is_empty());
    let line = match error.contains("Traceback (most recent call last)") {
        true => lines.next_back(),
        false => lines.next(),
    };
    let line = sanitize(line.unwrap_or_default()).replace('\t', " ");
    if line.chars().count() <= CELL_CHARS {
        return line;
    }
    line.chars().take(CELL_CHARS - 3).chain("...".chars()).collect()
}

pub(super) fn dash() -> String {
    "-".into()
}

/// Formats a time with seconds. Returns an empty string if it is out of range.
pub(crate) fn format_time(unix_ms: u64) -> String {
    format_time_as(unix_ms, SecondsFormat::Secs)
}

pub(crate) fn format_time_as(unix_ms: u64, precision: SecondsFormat) -> String {
    let date = i64::try_from(unix_ms)
        .ok()
        .and_then(DateTime::from_timestamp_millis);
    date.map_or_else(String::new, |date| date.to_rfc3339_opts(precision, true))
}

/// Formats a number of bytes in the largest suitable unit, such as `80GiB`.
pub(crate) fn format_size(bytes: u64) -> String {
    for (unit, name) in [(1u64 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")] {
        if bytes >= unit {
            let tenths = (bytes as f64 / unit as f64 * 10.0).round() / 10.0;
            return format!("{tenths}{name}");
        }
    }
    format!("{bytes}B")
}
