//! Formats of log lines: JSON with MOSEC's keys, or readable text.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt::{self, Debug};

use serde::Deserialize;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Writes one JSON object per line, in MOSEC's format. All values are strings.
///
/// Example:
/// `{"timestamp": ..., "level": "INFO", "target": "mosec_gateway::server:58", "fields": {"message": ...}}`
pub(crate) struct JsonLines;

/// Writes readable text. Values with several lines, such as tracebacks, follow on their own lines.
///
/// Example: `2026-01-31T12:00:00.000000Z   INFO mosec_gateway::server:58 message key="value"`
pub(crate) struct TextLines;

/// Converts a JSON log line of a process or a worker to text. Returns `None` for any other line.
pub fn json_log_to_text(line: &str) -> Option<String> {
    if !line.starts_with('{') {
        return None;
    }
    let record: Record = serde_json::from_str(line).ok()?;
    let Record {
        timestamp,
        level,
        target,
        fields,
    } = record;
    let mut out = String::new();
    write_text(&mut out, (timestamp.trim_end(), &level, &target), fields).ok()?;
    Some(out)
}

/// Returns the current time in the format of log lines.
pub fn log_timestamp() -> String {
    let mut time = String::new();
    // Writing to a string cannot fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut time));
    time
}

/// A JSON log line.
#[derive(Deserialize)]
struct Record {
    timestamp: String,
    level: String,
    target: String,
    fields: BTreeMap<String, String>,
}

impl<S, N> FormatEvent<S, N> for JsonLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let metadata = event.metadata();
        let mut fields = Fields::default();
        event.record(&mut fields);
        out.write_str("{\"timestamp\":\"")?;
        SystemTime.format_time(&mut out)?;
        write!(out, "\",\"level\":\"{}\",\"target\":", metadata.level())?;
        write_json(&mut out, &source_location(metadata))?;
        out.write_str(",\"fields\":{")?;
        for (index, (key, value)) in fields.0.iter().enumerate() {
            if index > 0 {
                out.write_char(',')?;
            }
            write_json(&mut out, key)?;
            out.write_char(':')?;
            write_json(&mut out, value)?;
        }
        out.write_str("}}\n")
    }
}

impl<S, N> FormatEvent<S, N> for TextLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let metadata = event.metadata();
        let mut fields = Fields::default();
        event.record(&mut fields);
        let time = log_timestamp();
        let level = metadata.level().as_str();
        let level = match out.has_ansi_escapes() {
            true => format!("\x1b[{}m{level:>5}\x1b[0m", color(*metadata.level())),
            false => format!("{level:>5}"),
        };
        write_text(&mut out, (&time, &level, &source_location(metadata)), fields.0)?;
        out.write_char('\n')
    }
}

/// Writes a record as text, without a newline at the end.
fn write_text(
    out: &mut impl fmt::Write,
    (time, level, location): (&str, &str, &str),
    mut fields: BTreeMap<impl Borrow<str> + Ord, String>,
) -> fmt::Result {
    let message = fields.remove("message").unwrap_or_default();
    write!(out, "{time}  {level:>5} {location} {message}")?;
    let is_multiline = |value: &str| value.trim_end().contains('\n');
    for (key, value) in fields.iter().filter(|(_, value)| !is_multiline(value)) {
        write!(out, " {}={value:?}", key.borrow())?;
    }
    for value in fields.values().filter(|value| is_multiline(value)) {
        write!(out, "\n{}", value.trim_end())?;
    }
    Ok(())
}

/// Returns the ANSI color of a level. The logger of Python workers uses the same colors.
fn color(level: Level) -> u8 {
    match level {
        Level::ERROR => 31,
        Level::WARN => 33,
        Level::INFO => 32,
        _ => 34,
    }
}

/// Returns the target and line number, as in MOSEC's logs.
fn source_location(metadata: &Metadata<'_>) -> String {
    match metadata.line() {
        Some(line) => format!("{}:{line}", metadata.target()),
        None => metadata.target().to_owned(),
    }
}

fn write_json(out: &mut Writer<'_>, text: &str) -> fmt::Result {
    let quoted = serde_json::to_string(text).map_err(|_| fmt::Error)?;
    out.write_str(&quoted)
}

/// The fields of an event, sorted by key.
#[derive(Default)]
struct Fields(BTreeMap<&'static str, String>);

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.insert(field.name(), format!("{value:?}"));
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.0.insert(field.name(), value.to_string());
    }
}

#[cfg(test)]
mod tests {

    use std::sync::Mutex;

    use super::*;

    fn log_output<F>(format: F, log: impl FnOnce()) -> String
    where
        F: FormatEvent<tracing_subscriber::Registry, tracing_subscriber::fmt::format::DefaultFields>
            + Send
            + Sync
            + 'static,
    {
        use tracing_subscriber::layer::SubscriberExt as _;
        // The pipe holds much more than these tests write.
        let (reader, writer) = std::io::pipe().unwrap();
        let layer = tracing_subscriber::fmt::layer()
            .event_format(format)
            .with_ansi(false)
            .with_writer(Mutex::new(writer));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), log);
        std::io::read_to_string(reader).unwrap()
    }

    fn log_event() {
        let count = 7;
        tracing::warn!(target: "mosec", count, name = "a \"b\"\n", shown = %1.5, "it is \\ running");
    }

    #[test]
    fn json_has_the_keys_of_mosec_and_only_strings_as_values() {
        let text = log_output(JsonLines, log_event);
        let line: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(text.matches('\n').count(), 1);
        assert!(line["target"].as_str().unwrap().starts_with("mosec:"));
        assert_eq!(line["level"], "WARN");
        let time = line["timestamp"].as_str().unwrap();
        assert!(
            time.len() == "2026-11-22T11:43:58.064737Z".len() && time.ends_with('Z'),
            "{time}"
        );
        let fields = serde_json::json!({
            "count": "7", "message": "it is \\ running", "name": "a \"b\"\n", "shown": "1.5"
        });
        assert_eq!(line["fields"], fields);
        assert_eq!(line.as_object().unwrap().len(), 4);
    }

    #[test]
    fn text_has_the_message_before_the_other_fields() {
        let text = log_output(TextLines, log_event);
        let (_, rest) = text.split_once("Z   WARN mosec:").unwrap();
        let (_, rest) = rest.split_once(' ').unwrap();
        assert_eq!(
            rest,
            "it is \\ running count=\"7\" name=\"a \\\"b\\\"\\n\" shown=\"1.5\"\n"
        );
    }

    #[test]
    fn tracebacks_are_one_line_of_json_and_several_lines_of_text() {
        let fail = || {
            let error = "Traceback (most recent call last):\n  File \"a.py\"\nValueError: x\n";
            tracing::error!(target: "mosec", error, replica = 1, "worker cannot start");
        };
        let json = log_output(JsonLines, fail);
        assert_eq!(json.matches('\n').count(), 1);
        for text in [
            log_output(TextLines, fail),
            json_log_to_text(&json).unwrap() + "\n",
        ] {
            let (_, rest) = text.split_once("worker").unwrap();
            assert_eq!(
                rest,
                " cannot start replica=\"1\"\nTraceback (most recent call last):\n  File \"a.py\"\nValueError: x\n"
            );
        }
    }

    #[test]
    fn only_log_lines_are_converted() {
        for line in [
            "",
            "loading",
            "{",
            "{}",
            "{\"fields\": {\"message\": \"x\"}}",
            "[1]",
        ] {
            assert_eq!(json_log_to_text(line), None, "{line}");
        }
        let python_line = r#"{"timestamp": "2026-01-31T12:00:00.000000Z ", "level": "INFO", "fields": {"message": "hi"}, "target": "user::a.py:f"}"#;
        assert_eq!(
            json_log_to_text(python_line).unwrap(),
            "2026-01-31T12:00:00.000000Z   INFO user::a.py:f hi"
        );
    }
}
