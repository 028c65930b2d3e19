//! Reports former histories of the control plane.
//!
//! A history is identified by the random id of the Raft log. A control plane that has lost its disks starts a new one,
//! while gateways and agents still follow the former one.

use std::fmt::Write as _;

use mosec_api::proto;
use mosec_cli::terminal::sanitize;
use serde::Serialize;

/// Former history of the control plane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct FormerHistoryReport {
    pub(crate) history: String,
    /// Number of processes that follow the history.
    pub(crate) followed_by: u32,
    /// Roles and names of some of these processes.
    pub(crate) processes: Vec<String>,
    /// Pipelines that these processes run.
    pub(crate) pipelines: Vec<String>,
}

impl From<proto::FormerHistory> for FormerHistoryReport {
    fn from(message: proto::FormerHistory) -> Self {
        Self {
            history: format_history_id(message.history),
            followed_by: message.followed_by,
            processes: message.processes,
            pipelines: message.pipelines,
        }
    }
}

impl FormerHistoryReport {
    /// Lists the pipelines of this history in one line.
    pub(crate) fn running_pipelines(&self) -> String {
        match &self.pipelines[..] {
            [] => "no running pipelines".into(),
            names => format!("running pipelines: {}", sanitize(&names.join(", "))),
        }
    }
}

/// Formats the id of a history.
pub(crate) fn format_history_id(history: u64) -> String {
    format!("{history:016x}")
}

/// Appends a message if processes still follow a former history. The message lists them and suggests what to do.
pub(super) fn append_explanation(
    text: &mut String,
    current: Option<&str>,
    histories: &[FormerHistoryReport],
) {
    let current = current.unwrap_or("none");
    for former in histories {
        let mut processes = sanitize(&former.processes.join(", "));
        let unnamed = (former.followed_by as usize).saturating_sub(former.processes.len());
        if unnamed > 0 {
            let _ = write!(processes, " and {unnamed} more");
        }
        let _ = writeln!(
            text,
            "\nThis control plane has lost its state: its history is {current}, but processes follow history {}.\n  \
             they keep serving: {processes}\n  {}\n  \
             restore a backup if you have one; otherwise run `mosectl cluster accept`, which keeps all running pipelines",
            former.history,
            former.running_pipelines(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::status::Report;
    use crate::report::status::tests::response;

    #[test]
    fn the_status_explains_a_lost_history() {
        let mut response = response();
        response.history = 0x2b;
        response.former = vec![proto::FormerHistory {
            history: 0x1a,
            followed_by: 3,
            processes: vec!["agent/a".into(), "gateway/x".into()],
            pipelines: vec!["echo".into(), "ocr".into()],
        }];
        let report = Report::try_from(response).unwrap();
        let mut text = String::new();
        append_explanation(&mut text, report.history.as_deref(), &report.former);
        for part in [
            "its history is 000000000000002b, but processes follow history 000000000000001a",
            "they keep serving: agent/a, gateway/x and 1 more",
            "running pipelines: echo, ocr",
            "`mosectl cluster accept`",
        ] {
            assert!(text.contains(part), "no {part:?} in {text}");
        }
    }
}
