//! Description of a pipeline: its specification, revisions, replicas and latest changes.

use std::fmt::Write as _;

use mosec_api::{ConvertError, proto};
use mosec_types::topology::Deployment;
use mosec_types::{PipelineName, PipelineSpec};
use serde::Serialize;
use serde_json::Value;

use super::{latest_events, spec};
use crate::report::audit::{self, AuditReport};
use crate::report::history::{self, DeploymentReport};
use crate::report::status::jobs::append_jobs;
use crate::report::status::load_table::append_load;
use crate::report::status::templates::template_table;
use crate::report::status::warnings::append_warnings;
use crate::report::status::{Report, RevisionReport, UnreachableReport, table};
use crate::report::{Watchable, rollout};

/// Description of a pipeline. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct PipelineDescription {
    pub(crate) name: String,
    /// Revision to which `spec` belongs: the serving one, or the newest if none is serving.
    pub(crate) revision: Option<u64>,
    /// Specification in the control plane, with only the names of environment variables, because values may be secret.
    pub(crate) spec: Option<Value>,
    pub(crate) revisions: Vec<RevisionReport>,
    /// Deployments of the pipeline, the newest last.
    pub(crate) history: Vec<DeploymentReport>,
    /// Latest audit records about the pipeline, the newest last.
    pub(crate) events: Vec<AuditReport>,
    /// The specification from which `spec` was created, for the text output.
    #[serde(skip)]
    parsed_spec: Option<PipelineSpec>,
}

impl Watchable for PipelineDescription {
    fn without_volatile_fields(&self) -> Self {
        Self {
            revisions: self.revisions.without_volatile_fields(),
            ..self.clone()
        }
    }
}

impl PipelineDescription {
    /// Returns `None` if the pipeline does not exist.
    pub(crate) fn new(
        pipeline: &PipelineName,
        status: proto::StatusResponse,
        history: Vec<proto::RevisionRecord>,
        audit: Vec<proto::AuditRecord>,
    ) -> Result<Option<Self>, ConvertError> {
        let deployments = status
            .deployments
            .iter()
            .filter_map(|status| status.deployment.clone());
        let deployments: Vec<_> = deployments.map(Deployment::try_from).collect::<Result<_, _>>()?;
        let report = Report::try_from(status)?;
        let revisions: Vec<_> = report.revisions_of(pipeline).into_iter().cloned().collect();
        let serving = revisions.iter().find(|revision| revision.phase == "serving");
        let Some(shown) = serving.or(revisions.last()).map(|revision| revision.revision) else {
            return Ok(None);
        };
        let deployment = deployments
            .into_iter()
            .find(|deployment| deployment.revision.0 == shown);
        let parsed_spec = deployment.map(|deployment| (*deployment.spec).clone());
        Ok(Some(Self {
            name: pipeline.to_string(),
            revision: Some(shown),
            spec: parsed_spec.as_ref().and_then(spec::without_secrets),
            revisions,
            history: history.into_iter().map(DeploymentReport::from).collect(),
            events: latest_events(audit, pipeline.as_str()),
            parsed_spec,
        }))
    }

    /// Returns the unreachable nodes of all revisions, without duplicates.
    fn unreachable(&self) -> Vec<&UnreachableReport> {
        let mut found = Vec::new();
        for report in self.revisions.iter().flat_map(|revision| &revision.unreachable) {
            if !found.contains(&report) {
                found.push(report);
            }
        }
        found
    }

    pub(crate) fn render(&self) -> String {
        let mut text = format!("pipeline {}", self.name);
        if let Some(spec) = &self.parsed_spec {
            let revision = self.revision.unwrap_or_default();
            let _ = writeln!(text, "  specification of revision {revision}");
            text += &spec::format_settings(spec);
            let shown = self.revisions.iter().find(|shown| shown.revision == revision);
            let stages = shown.map_or(&[][..], |shown| &shown.stages);
            let _ = writeln!(text, "\n{}", spec::stage_table(spec, stages).trim_fmt());
        } else {
            text.push('\n');
        }
        let _ = write!(text, "\n{}", rollout::render(&self.revisions));
        let counts_slow = |it: &RevisionReport| it.rollout.thresholds.max_p99.is_some();
        if self.revisions.iter().any(|it| it.traffic.requests > 0) && !self.revisions.iter().any(counts_slow)
        {
            text += "\nnote: SLOW stays 0, because the rollout sets no `max_p99`\n";
        }
        for processes in [
            table::replica_table(&self.revisions),
            template_table(&self.revisions),
        ] {
            if !processes.is_empty() {
                let _ = writeln!(text, "\n{}", processes.trim_fmt());
            }
        }
        append_jobs(&mut text, &self.revisions);
        append_load(&mut text, &self.revisions);
        for found in self.unreachable() {
            let _ = writeln!(text, "\n{}", found.to_line());
        }
        for revision in &self.revisions {
            table::append_failed_starts(&mut text, revision);
            append_warnings(&mut text, revision);
        }
        if !self.history.is_empty() {
            let _ = write!(text, "\n{}", history::render(&self.history));
        }
        if !self.events.is_empty() {
            let _ = write!(text, "\n{}", audit::render(&self.events));
        }
        text
    }
}
