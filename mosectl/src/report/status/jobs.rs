//! The unfinished jobs in the status. Scripts parse this as JSON, so do not remove or rename fields.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use mosec_api::proto;
use mosec_cli::format::{dash, new_table};
use mosec_cli::terminal::sanitize;
use mosec_client_tools::advice::Jobs;
use mosec_types::PipelineSpec;
use serde::Serialize;

use super::RevisionReport;

/// The unfinished jobs of a route, including the lines of bulk work.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct BacklogReport {
    route: String,
    /// The first of the route's `models`.
    model: Option<String>,
    queued: u64,
    running: u64,
    /// The running ones that have failed and run again, if there are any.
    #[serde(skip_serializing_if = "Option::is_none")]
    repeating: Option<u64>,
}

impl From<proto::Backlog> for BacklogReport {
    fn from(backlog: proto::Backlog) -> Self {
        Self {
            route: backlog.path,
            model: Some(backlog.model).filter(|name| !name.is_empty()),
            queued: backlog.queued,
            running: backlog.running,
            repeating: Some(backlog.repeating).filter(|&count| count > 0),
        }
    }
}

impl BacklogReport {
    /// Returns the input of the advice, unless failed jobs may hold back the others.
    pub(super) fn for_advice<'a>(&self, spec: &'a PipelineSpec) -> Option<Jobs<'a>> {
        let mut routes = spec.routes.iter();
        let route =
            routes.find(|it| it.address() == self.route && it.models.first() == self.model.as_ref())?;
        self.repeating.is_none().then_some(Jobs {
            route,
            queued: self.queued,
            running: self.running,
        })
    }
}

pub(crate) fn append_jobs(text: &mut String, revisions: &[RevisionReport]) {
    let mut table = new_table(&["JOBS OF", "ROUTE", "MODEL", "QUEUED", "RUNNING"]);
    for revision in revisions {
        for jobs in &revision.jobs {
            table.add_row([
                revision.name.clone(),
                sanitize(&jobs.route),
                jobs.model.as_deref().map_or_else(dash, sanitize),
                jobs.queued.to_string(),
                jobs.running.to_string(),
            ]);
        }
    }
    if !table.is_empty() {
        let _ = writeln!(text, "\n{}", table.trim_fmt());
    }
    for RevisionReport { name, jobs, .. } in revisions {
        if let count @ 1.. = jobs.iter().filter_map(|it| it.repeating).sum::<u64>() {
            let _ = writeln!(
                text,
                "\nwarning: {count} of the running jobs of {name} failed and will run again: see `mosectl logs {name}`"
            );
        }
    }
    for problem in BTreeSet::from_iter(revisions.iter().filter_map(|it| it.job_problem.as_ref())) {
        let _ = writeln!(text, "\nwarning: {problem}");
    }
}
