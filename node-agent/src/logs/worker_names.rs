//! Adds the names of a worker to its lines in the output of the agent. Pure.

use std::collections::BTreeMap;

use mosec_api::proto::OutputStream;
use mosec_types::{NodeId, PipelineName};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::store::LogKey;

/// Maximum size of a message after escaping. With the names, a line stays below 16 KiB, at which container runtimes split it.
const MESSAGE_BYTES: usize = 15 * 1024;
const FIELD_NAMES: [&str; 5] = ["pipeline", "revision", "stage", "replica", "node"];
/// The field that only the ranks of a stage with `nodes` get. Other workers may use it themselves.
const RANK_FIELD: &str = "rank";

/// The form of a worker's lines in the output of the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    /// Each line is a JSON object.
    Json,
    /// JSON objects stay JSON, and other lines are text.
    Mixed,
    /// Each line is text. Workers write JSON even for a terminal, because their output is a pipe.
    Text,
}

/// The names of a worker.
#[derive(Debug)]
pub(super) struct WorkerNames {
    pub(super) replica: LogKey,
    /// Only for a stage with `nodes`.
    pub(super) rank: Option<u32>,
    /// Start of a line of text, such as `ocr/read/1@gpu-3 r12 | `.
    prefix: String,
    /// Members of a JSON object, without its braces.
    members: String,
}

impl WorkerNames {
    pub(super) fn new(
        (key, id): LogKey,
        rank: Option<u32>,
        pipeline: &PipelineName,
        stage: &str,
        node: &NodeId,
    ) -> Self {
        let revision = key.revision;
        let values = [
            pipeline.to_string(),
            revision.to_string(),
            stage.to_owned(),
            id.to_string(),
            node.to_string(),
        ];
        let member = |(name, value)| format!("\"{name}\":{}", Value::String(value));
        let rank_field = rank.map(|rank| (RANK_FIELD, rank.to_string()));
        let members = Vec::from_iter(FIELD_NAMES.into_iter().zip(values).chain(rank_field).map(member));
        let rank_label = rank.map_or(String::new(), |rank| format!(" rank {rank}"));
        Self {
            replica: (key, id),
            rank,
            prefix: format!("{pipeline}/{stage}/{id}@{node} r{revision}{rank_label} | "),
            members: members.join(","),
        }
    }

    /// Appends a line of the worker to `out`, as one or more complete lines.
    pub(super) fn write(&self, out: &mut String, style: Style, stream: OutputStream, now: &str, line: &str) {
        if style == Style::Text {
            let record = mosec_telemetry::json_log_to_text(line);
            for line in record.as_deref().unwrap_or(line).split('\n') {
                out.extend([&self.prefix, line, "\n"]);
            }
        } else if let Some(object) = self.add_to_object(line) {
            out.extend([&object, "\n"]);
        } else if style == Style::Json {
            self.write_as_message(out, stream, now, line);
        } else {
            out.extend([&self.prefix, line, "\n"]);
        }
    }

    /// Inserts the names into `fields` of a JSON object. All other bytes stay, so no number or order changes.
    ///
    /// Returns `None` for other lines, if `fields` already has one of the names, and for the `target` of the access log. A
    /// worker thus cannot pose as another, or as a gateway.
    fn add_to_object(&self, line: &str) -> Option<String> {
        let line = line.trim_ascii();
        let mut rest = line.strip_prefix('{')?;
        serde_json::from_str::<IgnoredAny>(line).ok()?;
        let mut end_of_fields = None;
        let mut separator = "";
        while !rest.trim_ascii_start().starts_with('}') {
            let key: String = next_value(&mut rest)?;
            rest = rest.trim_ascii_start().strip_prefix(':')?;
            if key == "fields" {
                let fields: BTreeMap<String, IgnoredAny> = next_value(&mut rest)?;
                let mut names = FIELD_NAMES.into_iter().chain(self.rank.map(|_| RANK_FIELD));
                if end_of_fields.is_some() || names.any(|name| fields.contains_key(name)) {
                    return None;
                }
                let separator = if fields.is_empty() { "" } else { "," };
                end_of_fields = Some((line.len() - rest.len() - 1, separator));
            } else if key == "target" {
                next_value::<Value>(&mut rest).filter(|target| target != "access")?;
            } else {
                next_value::<IgnoredAny>(&mut rest)?;
            }
            rest = rest.trim_ascii_start().trim_start_matches(',');
            separator = ",";
        }
        let members = &self.members;
        Some(match end_of_fields {
            Some((end, separator)) => format!("{}{separator}{members}{}", &line[..end], &line[end..]),
            None => format!("{}{separator}\"fields\":{{{members}}}}}", &line[..line.len() - 1]),
        })
    }

    /// Writes text as the message of a record, or of several if it is long. They have no level, because it is unknown.
    fn write_as_message(&self, out: &mut String, stream: OutputStream, now: &str, mut text: &str) {
        let target = match stream {
            OutputStream::Stderr => "worker::stderr",
            _ => "worker::stdout",
        };
        loop {
            let (part, rest) = text.split_at(message_length(text));
            let message = Value::from(part);
            let members = &self.members;
            let continues = if rest.is_empty() {
                ""
            } else {
                r#","continues":"true""#
            };
            *out += &format!(
                r#"{{"timestamp":"{now}","target":"{target}","fields":{{"message":{message},{members}{continues}}}}}"#
            );
            out.push('\n');
            if rest.is_empty() {
                return;
            }
            text = rest;
        }
    }
}

/// Parses the first JSON value of `text`, and removes it.
fn next_value<T: DeserializeOwned>(text: &mut &str) -> Option<T> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    let value = values.next()?.ok()?;
    *text = &text[values.byte_offset()..];
    Some(value)
}

/// Returns the length of the start of `text` that fits into [`MESSAGE_BYTES`].
fn message_length(text: &str) -> usize {
    let mut bytes = 0;
    let exceeds_limit = |character: char| {
        bytes += match character {
            '"' | '\\' => 2,
            ..' ' => r"\u0000".len(),
            _ => character.len_utf8(),
        };
        bytes > MESSAGE_BYTES
    };
    text.find(exceeds_limit).unwrap_or(text.len())
}

#[cfg(test)]
mod tests {
    use mosec_types::ReplicaId;
    use proptest::prelude::*;

    use super::*;

    const NAMES: &str = r#""pipeline":"ocr","revision":"12","stage":"read","replica":"1","node":"gpu-3""#;
    const RECORD: &str = r#"{"timestamp": "T ", "level": "ERROR", "fields": {"message": "failed", "exc_info": "Traceback\n  x"}, "target": "user::a.py:f"}"#;

    fn output(style: Style, line: &str) -> String {
        output_of_rank(None, style, line)
    }

    fn output_of_rank(rank: Option<u32>, style: Style, line: &str) -> String {
        let replica = (crate::tests::key(12, 0), ReplicaId(1));
        let (pipeline, node) = (PipelineName::new("ocr").unwrap(), NodeId::new("gpu-3").unwrap());
        let mut out = String::new();
        WorkerNames::new(replica, rank, &pipeline, "read", &node).write(
            &mut out,
            style,
            OutputStream::Stderr,
            "T",
            line,
        );
        out
    }

    #[test]
    fn json_objects_get_the_names_and_keep_all_their_bytes() {
        for (line, expected) in [
            ("{}", r#"{"fields":{NAMES}}"#),
            (
                r#" { "fields" : { } , "a":1} "#,
                r#"{ "fields" : { NAMES} , "a":1}"#,
            ),
            (
                r#"{"z": 123456789012345678901234, "stage": 0.10, "a": "\udc80"}"#,
                r#"{"z": 123456789012345678901234, "stage": 0.10, "a": "\udc80","fields":{NAMES}}"#,
            ),
            (
                r#"{"a":{"fields":{}},"b":"\"fields\":{}","fields":{"c":[{}]},"d":null}"#,
                r#"{"a":{"fields":{}},"b":"\"fields\":{}","fields":{"c":[{}],NAMES},"d":null}"#,
            ),
            (RECORD, &RECORD.replace(r#"x"}"#, r#"x",NAMES}"#)),
        ] {
            for style in [Style::Json, Style::Mixed] {
                assert_eq!(output(style, line), expected.replace("NAMES", NAMES) + "\n");
            }
        }
    }

    #[test]
    fn other_lines_and_objects_with_names_of_their_own_are_messages() {
        for line in [
            "",
            "  File \"a.py\"",
            "{'a': 1}",
            "[1]",
            "{} {}",
            r#"{"a": NaN}"#,
            r#"{"fields": 1}"#,
            r#"{"target": "access"}"#,
            r#"{"fields": {"pipeline": "other"}}"#,
            r#"{"fields": {}, "fields": {}}"#,
        ] {
            let message = Value::from(line);
            let fields = format!(r#"{{"message":{message},{NAMES}}}"#);
            let expected = format!(r#"{{"timestamp":"T","target":"worker::stderr","fields":{fields}}}"#);
            assert_eq!(output(Style::Json, line), expected + "\n");
            for style in [Style::Mixed, Style::Text] {
                assert_eq!(output(style, line), format!("ocr/read/1@gpu-3 r12 | {line}\n"));
            }
        }
    }

    #[test]
    fn only_a_rank_gets_the_field_rank_and_cannot_set_it() {
        let own = r#"{"fields":{"rank":7}}"#;
        let expected = format!(r#"{{"fields":{{"rank":7,{NAMES}}}}}"#);
        assert_eq!(output(Style::Mixed, own), expected + "\n");
        let expected = format!("ocr/read/1@gpu-3 r12 rank 2 | {own}\n");
        assert_eq!(output_of_rank(Some(2), Style::Mixed, own), expected);
        let expected = format!(r#"{{"fields":{{{NAMES},"rank":"2"}}}}"#);
        assert_eq!(output_of_rank(Some(2), Style::Mixed, "{}"), expected + "\n");
    }

    #[test]
    fn a_terminal_gets_records_as_text_with_the_names_on_each_line() {
        let lines = ["T  ERROR user::a.py:f failed", "Traceback", "  x"];
        let expected = lines.map(|line| format!("ocr/read/1@gpu-3 r12 | {line}\n"));
        assert_eq!(output(Style::Text, RECORD), expected.concat());
    }

    proptest! {
        #[test]
        fn long_text_is_split_into_lines_below_16_kib(unit in "[a\"\\\\\x00\x1b\té😀]{1,8}", count in 1usize..6000) {
            let (text, mut joined) = (unit.repeat(count), String::new());
            for line in output(Style::Json, &text).lines() {
                prop_assert!(line.len() < 16 * 1024);
                let record: Value = serde_json::from_str(line).unwrap();
                joined += record["fields"]["message"].as_str().unwrap();
                prop_assert_eq!(record["fields"]["continues"] == "true", joined != text);
            }
            prop_assert_eq!(joined, text);
        }

        #[test]
        fn any_line_becomes_json_with_the_names(line in r#"\{( ?"(a|fields|node)" ?: ?(1|"é"|\{\}|\{"(a|node)":2\}|\[) ?,?){0,3}\}"#) {
            let record: Value = serde_json::from_str(&output(Style::Json, &line)).unwrap();
            prop_assert_eq!(&record["fields"]["node"], "gpu-3");
        }
    }
}
