//! Formats the audit log for `mosectl audit`.

use mosec_api::proto;
use mosec_cli::format::{dash, format_time, new_table, summarize_error};
use mosec_cli::terminal::sanitize;
use serde::Serialize;

/// Record of the audit log. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct AuditReport {
    /// Index of the log entry. For a deployment, this is the revision.
    pub(crate) entry: u64,
    /// Time in UTC, in RFC 3339 format.
    pub(crate) at: String,
    /// Name in the caller's certificate, or null if unknown.
    pub(crate) by: Option<String>,
    pub(crate) action: String,
    /// Reason for the rejection, or null if the action was carried out.
    pub(crate) rejection: Option<String>,
}

impl From<proto::AuditRecord> for AuditReport {
    fn from(record: proto::AuditRecord) -> Self {
        let non_empty = |text: String| (!text.is_empty()).then_some(text);
        Self {
            entry: record.index,
            at: format_time(record.at_unix_ms),
            by: non_empty(record.by),
            action: record.action,
            rejection: non_empty(record.refusal),
        }
    }
}

/// Formats the records as a table, the newest last.
pub(crate) fn render(records: &[AuditReport]) -> String {
    let mut table = new_table(&["ENTRY", "AT", "BY", "ACTION", "REJECTED"]);
    for record in records {
        table.add_row([
            record.entry.to_string(),
            record.at.clone(),
            record.by.as_deref().map_or_else(dash, sanitize),
            sanitize(&record.action),
            record.rejection.as_deref().map_or_else(dash, summarize_error),
        ]);
    }
    format!("{}\n", table.trim_fmt())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_a_table_row_and_a_json_object() {
        let record = proto::AuditRecord {
            index: 9,
            at_unix_ms: 1_795_628_100_123,
            by: "ann".into(),
            action: "delete echo".into(),
            refusal: "there is no pipeline echo".into(),
        };
        let records = [AuditReport::from(record)];
        let text = render(&records);
        let row: Vec<_> = text
            .lines()
            .nth(1)
            .unwrap()
            .split("  ")
            .filter(|cell| !cell.is_empty())
            .collect();
        assert_eq!(
            row,
            [
                "9",
                "2026-11-25T17:35:00Z",
                "ann",
                "delete echo",
                "there is no pipeline echo"
            ]
        );
        let json = serde_json::to_value(&records[0]).unwrap();
        assert_eq!((&json["entry"], &json["by"]), (&9.into(), &"ann".into()));
    }
}
