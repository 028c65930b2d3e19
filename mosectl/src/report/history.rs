//! Formats the deployments of a pipeline for `mosectl history`.

use mosec_api::proto;
use mosec_cli::format::{dash, format_time, new_table, summarize_error};
use mosec_cli::terminal::sanitize;
use serde::Serialize;

use super::images::{self, ImageReport};

/// Deployment of a pipeline. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct DeploymentReport {
    pub(crate) revision: u64,
    /// `starting`, `canary`, `rolling`, `serving`, `failed`, `replaced` if it served until another revision replaced
    /// it, or `superseded` if a newer revision was deployed before it served.
    pub(crate) outcome: String,
    /// Revision that replaced or superseded this one.
    pub(crate) replaced_by: Option<u64>,
    /// Reason for the failure.
    pub(crate) reason: Option<String>,
    /// If a rollback created this revision: the earlier revision that it deployed again.
    pub(crate) rollback_of: Option<u64>,
    /// Name in the certificate of the user who deployed it, or null if unknown.
    pub(crate) by: Option<String>,
    /// Time in UTC, in RFC 3339 format.
    pub(crate) at: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) images: Vec<ImageReport>,
}

impl From<proto::RevisionRecord> for DeploymentReport {
    fn from(record: proto::RevisionRecord) -> Self {
        let non_empty = |text: String| (!text.is_empty()).then_some(text);
        Self {
            revision: record.revision,
            outcome: record.outcome,
            replaced_by: record.replaced_by,
            reason: non_empty(record.reason),
            rollback_of: record.rollback_of,
            by: non_empty(record.by),
            at: format_time(record.at_unix_ms),
            images: record.images.into_iter().map(Into::into).collect(),
        }
    }
}

/// Formats the records as a table, the newest last. A second table has their images.
pub(crate) fn render(records: &[DeploymentReport]) -> String {
    let mut table = new_table(&["REVISION", "OUTCOME", "DEPLOYED", "BY", "ROLLBACK OF", "REASON"]);
    for record in records {
        let outcome = match record.replaced_by {
            Some(by) => format!("{} by {by}", record.outcome),
            None => record.outcome.clone(),
        };
        table.add_row([
            record.revision.to_string(),
            sanitize(&outcome),
            record.at.clone(),
            record.by.as_deref().map_or_else(dash, sanitize),
            record.rollback_of.map_or_else(dash, |of| of.to_string()),
            record.reason.as_deref().map_or_else(dash, summarize_error),
        ]);
    }
    let mut text = format!("{}\n", table.trim_fmt());
    let revisions = records.iter().map(|it| ([it.revision.to_string()], &*it.images));
    let images = images::table(["REVISION"], revisions);
    if !images.is_empty() {
        text += &format!("\n{}\n", images.trim_fmt());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_is_a_table_row_and_a_json_object() {
        let record = proto::RevisionRecord {
            stages: Vec::new(),
            revision: 9,
            by: "ann".into(),
            at_unix_ms: 1_795_628_100_123,
            rollback_of: Some(4),
            outcome: "replaced".into(),
            replaced_by: Some(12),
            reason: String::new(),
            images: Vec::new(),
        };
        let unknown = proto::RevisionRecord {
            revision: 12,
            outcome: "failed".into(),
            reason: "not healthy within 9s: no node\nmore".into(),
            at_unix_ms: u64::MAX,
            ..Default::default()
        };
        let superseded = proto::RevisionRecord {
            revision: 11,
            outcome: "superseded".into(),
            replaced_by: Some(12),
            ..Default::default()
        };
        let records: Vec<_> = [record, superseded, unknown]
            .into_iter()
            .map(DeploymentReport::from)
            .collect();
        let lines = render(&records);
        let rows: Vec<Vec<&str>> = lines
            .lines()
            .map(|line| {
                line.split("  ")
                    .map(str::trim)
                    .filter(|cell| !cell.is_empty())
                    .collect()
            })
            .collect();
        assert_eq!(
            rows[0],
            ["REVISION", "OUTCOME", "DEPLOYED", "BY", "ROLLBACK OF", "REASON"]
        );
        assert_eq!(
            rows[1],
            ["9", "replaced by 12", "2026-11-25T17:35:00Z", "ann", "4", "-"]
        );
        assert_eq!(rows[2][..2], ["11", "superseded by 12"]);
        assert_eq!(rows[3][..2], ["12", "failed"]);
        assert!(lines.contains("not healthy within 9s: no node") && !lines.contains("more"));
        let json = serde_json::to_value(&records[0]).unwrap();
        assert_eq!(
            (&json["by"], &json["reason"]),
            (&"ann".into(), &serde_json::Value::Null)
        );
    }
}
