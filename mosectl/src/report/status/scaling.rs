//! Formats the sizes of pipelines that scale, and the decisions that have led to them.

use comfy_table::Table;
use mosec_types::topology::Activity;
use mosec_wire::control::proto;
use serde::Serialize;

use super::RevisionReport;
use crate::report::format::{dash, format_time, new_table, summarize_error};
use crate::terminal::sanitize;

/// Lists each revision with `idle_timeout`, and each of the stages with `max_replicas`.
pub(super) fn status_table(revisions: &[RevisionReport]) -> Table {
    let mut table = new_table(&["PIPELINE", "STAGE", "SCALING", "REASON"]);
    for revision in revisions {
        if let Some(activity) = revision.activity.map(Activity::name) {
            let reason = revision.activity_reason.as_deref().map_or_else(dash, one_line);
            table.add_row([revision.name.clone(), dash(), activity.into(), reason]);
        }
        for stage in &revision.stages {
            if let Some(reason) = &stage.size_reason {
                table.add_row([
                    revision.name.clone(),
                    sanitize(&stage.name),
                    stage.replicas.to_string(),
                    one_line(reason),
                ]);
            }
        }
    }
    table
}

/// A decision of the control plane. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Serialize)]
pub(crate) struct DecisionReport {
    /// Time in UTC, in RFC 3339 format.
    at: String,
    revision: u64,
    activity: String,
    /// For each stage.
    replicas: Vec<u32>,
    reason: String,
}

impl From<proto::ScalingDecision> for DecisionReport {
    fn from(decision: proto::ScalingDecision) -> Self {
        Self {
            at: format_time(decision.at_unix_ms),
            revision: decision.revision,
            activity: decision.activity,
            replicas: decision.replicas,
            reason: decision.reason,
        }
    }
}

/// Formats the decisions as a table, the newest last.
pub(crate) fn render_history(decisions: &[DecisionReport]) -> String {
    if decisions.is_empty() {
        return "no decisions: only pipelines with `idle_timeout` or `max_replicas` scale\n".into();
    }
    let mut table = new_table(&["TIME", "REVISION", "ACTIVITY", "REPLICAS", "REASON"]);
    for decision in decisions {
        let replicas: Vec<_> = decision.replicas.iter().map(u32::to_string).collect();
        table.add_row([
            decision.at.clone(),
            decision.revision.to_string(),
            sanitize(&decision.activity),
            replicas.join(","),
            one_line(&decision.reason),
        ]);
    }
    format!("{}\n", table.trim_fmt())
}

/// Shortens only tracebacks.
fn one_line(reason: &str) -> String {
    if reason.contains('\n') {
        summarize_error(reason)
    } else {
        sanitize(reason)
    }
}
