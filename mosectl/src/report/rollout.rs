//! Formats the revisions of a pipeline for `mosectl rollout status`.

use mosec_cli::format::{dash, indent, new_table, summarize_error};
use mosec_cli::terminal::sanitize;

use super::status::table::without_corrected;
use super::status::{RevisionReport, StageReport};

/// Formats the revisions as a table, followed by the conditions for which they wait.
pub(crate) fn render(revisions: &[RevisionReport]) -> String {
    let mut table = new_table(&[
        "REVISION", "PHASE", "WEIGHT", "READY", "REQUESTS", "ERRORS", "SLOW", "REASON",
    ]);
    for revision in without_corrected(revisions) {
        let traffic = revision.traffic_in_rollout.as_ref().unwrap_or(&revision.traffic);
        table.add_row([
            revision.revision.to_string(),
            revision.phase.to_owned(),
            format!("{}%", revision.weight),
            revision.progress(),
            traffic.requests.to_string(),
            traffic.errors.to_string(),
            traffic.slow.to_string(),
            revision.reason_cell(),
        ]);
    }
    let mut text = format!("{}\n", table.trim_fmt());
    let has_canary = revisions.iter().any(|it| it.phase == "canary");
    for revision in revisions {
        if has_canary && revision.phase == "serving" && revision.traffic_in_rollout.is_none() {
            text += "\nnote: the counts of the serving revision include requests from before the canary\n";
        }
        if let Some(waits_for) = &revision.waits_for {
            text += &format!(
                "\nrevision {} waits for {}\n",
                revision.revision,
                sanitize(waits_for)
            );
        }
        for line in &revision.unplaced {
            text += &format!("\nrevision {}: {}\n", revision.revision, sanitize(line));
        }
    }
    if let Some((revision, reason)) = revisions
        .last()
        .and_then(|last| Some((last.revision, last.reason.as_ref()?)))
    {
        text += &format!("\nrevision {revision} failed:\n{}\n", indent(reason));
    }
    text
}

impl RevisionReport {
    /// Returns why it has failed, or its activity if that explains missing replicas.
    pub(crate) fn reason_cell(&self) -> String {
        let inactive = self.activity.filter(|it| !it.is_active()).map(|it| it.name());
        self.reason
            .as_deref()
            .or(inactive)
            .map_or_else(dash, summarize_error)
    }

    /// Formats the number of ready replicas of each stage with the current and final number, such as
    /// `decode 1/2 (of 4)`.
    pub(crate) fn progress(&self) -> String {
        let stage = |stage: &StageReport| {
            let StageReport {
                name,
                ready,
                replicas,
                goal,
                ..
            } = stage;
            // Autoscaling may have added replicas, also to the previous revision.
            if replicas >= goal {
                format!("{name} {ready}/{replicas}")
            } else {
                format!("{name} {ready}/{replicas} (of {goal})")
            }
        };
        self.stages.iter().map(stage).collect::<Vec<_>>().join("  ")
    }
}
