//! Formats the sizes of pipelines that scale, and the decisions that have led to them.

use std::collections::BTreeMap;

use comfy_table::Table;
use mosec_api::proto;
use mosec_cli::format::{dash, format_time, new_table, summarize_error};
use mosec_cli::terminal::sanitize;
use mosec_types::topology::Activity;
use serde::Serialize;

use super::RevisionReport;

/// The pipeline of each revision that the user may see.
pub(crate) type PipelineNames<'a> = BTreeMap<u64, &'a str>;

/// Lists each revision with `idle_timeout`, and each of the stages with `max_replicas`.
pub(super) fn status_table(revisions: &[RevisionReport]) -> Table {
    let mut table = new_table(&["PIPELINE", "STAGE", "SCALING", "REASON"]);
    let names: PipelineNames<'_> = revisions.iter().map(|it| (it.revision, &*it.name)).collect();
    let one_line = |reason: &str| format_reason(reason, &names);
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
    #[serde(skip)]
    stages: Vec<String>,
}

impl DecisionReport {
    /// Formats the sizes, such as `decode=1,find=2`. A single stage needs no name.
    fn replicas_cell(&self) -> String {
        let size = |(index, count): (usize, &u32)| match self.stages.get(index) {
            Some(name) if self.stages.len() > 1 => format!("{}={count}", sanitize(name)),
            _ => count.to_string(),
        };
        Vec::from_iter(self.replicas.iter().enumerate().map(size)).join(",")
    }
}

impl From<proto::ScalingDecision> for DecisionReport {
    fn from(decision: proto::ScalingDecision) -> Self {
        Self {
            at: format_time(decision.at_unix_ms),
            revision: decision.revision,
            activity: decision.activity,
            replicas: decision.replicas,
            reason: decision.reason,
            stages: decision.stages,
        }
    }
}

/// Formats the decisions as a table, the newest last.
pub(crate) fn render_history(decisions: &[DecisionReport], names: &PipelineNames<'_>) -> String {
    if decisions.is_empty() {
        return "no decisions yet: they appear when `idle_timeout` or `max_replicas` changes the number of replicas\n".into();
    }
    let mut table = new_table(&["TIME", "REVISION", "ACTIVITY", "REPLICAS", "REASON"]);
    for decision in decisions {
        table.add_row([
            decision.at.clone(),
            decision.revision.to_string(),
            sanitize(&decision.activity),
            decision.replicas_cell(),
            format_reason(&decision.reason, names),
        ]);
    }
    format!("{}\n", table.trim_fmt())
}

/// Shortens tracebacks, and adds the pipeline to each revision. The leader names only revisions, because limited deployers
/// must not learn the names of other pipelines.
fn format_reason(reason: &str, names: &PipelineNames<'_>) -> String {
    if reason.contains('\n') {
        return summarize_error(reason);
    }
    let mut parts = reason.split("revision ");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let number = &part[..part.len() - rest.len()];
        text += &match number.parse().ok().and_then(|number| names.get(&number)) {
            Some(name) => format!("{name} (revision {number}){rest}"),
            None => format!("revision {part}"),
        };
    }
    sanitize(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sizes_of_several_stages_have_names() {
        for (stages, replicas, expected) in [
            (vec!["a".into(), "b".into()], vec![1, 2], " a=1,b=2 "),
            (vec!["a".into()], vec![3], " 3 "),
            (vec![], vec![1, 2], " 1,2 "),
        ] {
            let decision = proto::ScalingDecision {
                stages,
                replicas,
                reason: "load".into(),
                ..Default::default()
            };
            let text = render_history(&[decision.into()], &PipelineNames::new());
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn reasons_name_the_pipelines_that_the_user_may_see() {
        let names = [(5, "qwen"), (51, "gemma")].into();
        for (reason, expected) in [
            ("makes room for revision 5", "makes room for qwen (revision 5)"),
            (
                "after revision 51, revision 7",
                "after gemma (revision 51), revision 7",
            ),
            ("the serving revision to stop", "the serving revision to stop"),
        ] {
            assert_eq!(format_reason(reason, &names), expected);
        }
    }
}
