//! Gives each error one line, and groups equal ones. Pure.

use std::cmp::Reverse;

use mosec_types::text::{first_bytes, sanitize};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ids::IdKind;
use crate::JobOutcome;

const MAX_TEXT_BYTES: usize = 300;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorGroup {
    pub error: String,
    /// For batches, `count` is the number of lines.
    pub kind: IdKind,
    pub count: u64,
    /// The ID of one job or line.
    pub example: String,
}

/// Combines the groups with equal errors, and puts the largest first.
pub fn merge_errors(groups: &mut Vec<ErrorGroup>) {
    groups.sort_by(|a, b| (a.kind, &a.error).cmp(&(b.kind, &b.error)));
    groups.dedup_by(|next, first| {
        let is_same = (next.kind, &next.error) == (first.kind, &first.error);
        if is_same {
            first.count += next.count;
        }
        is_same
    });
    groups.sort_by_key(|group| Reverse(group.count));
}

pub(super) fn of_job(outcome: &JobOutcome) -> String {
    match outcome {
        JobOutcome::Response(response) => {
            let text = String::from_utf8_lossy(&response.message.body);
            let message =
                serde_json::from_str(&text).map_or_else(|_| text.to_string(), |json| message_in(&json));
            join(&format!("{} {message}", response.code), response.exception())
        }
        JobOutcome::Expired => "the job expired before it was finished".into(),
        JobOutcome::Cancelled | JobOutcome::Interrupted => {
            "the job was interrupted, and has no attempt left".into()
        }
    }
}

/// `line`: from an error file.
pub(super) fn of_line(line: &Value, exception: Option<&str>) -> String {
    let text = match &line["response"] {
        Value::Null => message_in(line),
        response => format!("{} {}", response["status_code"], message_in(&response["body"])),
    };
    join(&text, exception)
}

fn join(text: &str, exception: Option<&str>) -> String {
    one_line(&exception.map_or(text.into(), |exception| format!("{text}: {exception}")))
}

/// Makes text of users short, and safe for terminals.
pub fn one_line(text: &str) -> String {
    let text = sanitize(first_bytes(text, MAX_TEXT_BYTES));
    Vec::from_iter(text.split_whitespace()).join(" ")
}

/// Finds the message in the forms of common servers.
fn message_in(error: &Value) -> String {
    let inner = ["message", "error", "detail"].map(|name| &error[name]);
    match (inner.into_iter().find(|value| !value.is_null()), error) {
        (Some(inner), _) => message_in(inner),
        (None, Value::String(text)) => text.clone(),
        (None, other) => other.to_string(),
    }
}
