//! The templates of stages with `preload`.

use comfy_table::Table;
use mosec_cli::format::{dash, format_size, new_table};
use mosec_cli::terminal::sanitize;
use mosec_types::topology::{Deployment, NodeHealth};
use serde::Serialize;

use super::{ReportedNode, RevisionReport};

/// The process from which a node forks the workers of a stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct TemplateReport {
    stage: String,
    node: String,
    pid: Option<u32>,
    /// Private memory in bytes, which it shares with its workers.
    memory: Option<u64>,
    /// Why the workers start without it.
    refusal: Option<String>,
}

pub(super) fn reports(deployment: &Deployment, nodes: &[ReportedNode]) -> Vec<TemplateReport> {
    let up = nodes
        .iter()
        .filter(|node| node.report.health == NodeHealth::Up.name());
    up.flat_map(|node| {
        node.templates.iter().filter_map(|template| {
            let key = template
                .stage?
                .to_key()
                .filter(|key| key.revision == deployment.revision)?;
            Some(TemplateReport {
                stage: deployment.spec.stage(key.stage)?.name.clone(),
                node: node.report.name.clone(),
                pid: template.pid,
                memory: template.memory_bytes,
                refusal: template.refusal.clone(),
            })
        })
    })
    .collect()
}

pub(crate) fn template_table(revisions: &[RevisionReport]) -> Table {
    let mut table = new_table(&[
        "TEMPLATE OF",
        "REVISION",
        "STAGE",
        "NODE",
        "PID",
        "MEMORY",
        "REFUSED",
    ]);
    for revision in revisions {
        for template in &revision.templates {
            table.add_row([
                revision.name.clone(),
                revision.revision.to_string(),
                sanitize(&template.stage),
                template.node.clone(),
                template.pid.map_or_else(dash, |pid| pid.to_string()),
                template.memory.map_or_else(dash, format_size),
                template.refusal.as_deref().map_or_else(dash, sanitize),
            ]);
        }
    }
    table
}
