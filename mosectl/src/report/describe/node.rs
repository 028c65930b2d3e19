//! Description of a node: its resources and replicas.

use std::fmt::Write as _;

use mosec_api::{ConvertError, proto};
use mosec_cli::format::{dash, format_size, new_table, summarize_error};
use mosec_cli::terminal::sanitize;
use mosec_types::NodeId;
use serde::Serialize;

use super::latest_events;
use crate::report::Watchable;
use crate::report::audit::{self, AuditReport};
use crate::report::status::{NodeReport, ReplicaReport, Report, node_list};

/// Output of `mosectl describe node`. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct NodeDescription {
    pub(crate) node: NodeReport,
    pub(crate) replicas: Vec<PlacedReplica>,
    /// Latest audit records about the node, oldest first.
    pub(crate) events: Vec<AuditReport>,
    /// Memory of each GPU in bytes, in the same order as `node.gpus`.
    pub(crate) gpu_memory: Vec<u64>,
}

/// Replica that is placed on the node.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct PlacedReplica {
    pub(crate) pipeline: String,
    pub(crate) revision: u64,
    pub(crate) phase: &'static str,
    #[serde(flatten)]
    pub(crate) replica: ReplicaReport,
}

impl Watchable for NodeDescription {
    fn without_volatile_fields(&self) -> Self {
        Self {
            node: self.node.without_volatile_fields(),
            replicas: self.replicas.without_volatile_fields(),
            ..self.clone()
        }
    }
}

impl Watchable for PlacedReplica {
    fn without_volatile_fields(&self) -> Self {
        Self {
            replica: self.replica.without_volatile_fields(),
            ..self.clone()
        }
    }
}

impl NodeDescription {
    /// Returns `None` if the node does not exist.
    pub(crate) fn new(
        node: &NodeId,
        status: proto::StatusResponse,
        audit: Vec<proto::AuditRecord>,
    ) -> Result<Option<Self>, ConvertError> {
        let capacity = status.nodes.iter().find_map(|status| {
            let candidate = status.node.as_ref()?;
            (candidate.id == node.as_str()).then(|| candidate.capacity.clone().unwrap_or_default())
        });
        let capacity = mosec_types::Capacity::from(capacity.unwrap_or_default());
        let gpu_memory = capacity.offered_gpus().map(|(_, gpu)| gpu.memory).collect();
        let report = Report::try_from(status)?;
        let replicas = report.pipelines.iter().flat_map(|revision| {
            let here = revision.replicas.iter();
            let here = here.filter(|replica| replica.node == node.as_str());
            here.map(|replica| PlacedReplica {
                pipeline: revision.name.clone(),
                revision: revision.revision,
                phase: revision.phase,
                replica: replica.clone(),
            })
        });
        let replicas = replicas.collect();
        let found = report
            .nodes
            .into_iter()
            .find(|report| report.name == node.as_str());
        Ok(found.map(|found| Self {
            node: found,
            replicas,
            events: latest_events(audit, node.as_str()),
            gpu_memory,
        }))
    }

    pub(crate) fn render(&self) -> String {
        let node = &self.node;
        let mut text = format!("node {}  {}", node.name, node_list::describe_health(node));
        if let Some(millis) = node.last_contact_ms {
            let _ = write!(text, "  last contact {:.1}s ago", millis as f64 / 1000.0);
        }
        let _ = writeln!(
            text,
            "\naddress {}  incarnation {}",
            node.address, node.incarnation
        );
        if !node.labels.is_empty() {
            let labels = node.labels.iter().map(|(key, value)| format!(" {key}={value}"));
            let _ = writeln!(text, "labels {}", sanitize(labels.collect::<String>().trim()));
        }
        if node.cpus > 0.0 || node.memory > 0 {
            let _ = writeln!(text, "cpus {}  memory {}", node.cpus, format_size(node.memory));
        }
        // Links over TCP are listed with the problems.
        if node.quic_links > 0 && node.tcp_links == 0 {
            let _ = writeln!(text, "{}", node_list::describe_links(node));
        }
        if node.leaving > 0 {
            let _ = writeln!(text, "workers finishing their last requests: {}", node.leaving);
        }
        node_list::append_node_problems(&mut text, std::slice::from_ref(node));
        if !node.gpus.is_empty() {
            let _ = writeln!(text, "\n{}", self.gpu_table().trim_fmt());
        }
        let _ = writeln!(text, "\n{}", self.render_replicas());
        if !self.events.is_empty() {
            let _ = write!(text, "\n{}", audit::render(&self.events));
        }
        text
    }

    /// Returns a table of the GPUs and the replicas assigned to each.
    fn gpu_table(&self) -> comfy_table::Table {
        let mut table = new_table(&["GPU", "MODEL", "MEMORY", "REPLICAS"]);
        let gpus = self.node.gpu_numbers.iter().zip(&self.node.gpus);
        for ((number, model), &memory) in gpus.zip(&self.gpu_memory) {
            let uses = |placed: &&PlacedReplica| placed.replica.gpus.contains(number);
            let users = self.replicas.iter().filter(uses).map(|placed| {
                let ReplicaReport { stage, replica, .. } = &placed.replica;
                format!("{}/{stage}/{replica}", placed.pipeline)
            });
            let users: Vec<_> = users.collect();
            table.add_row([
                number.to_string(),
                sanitize(model),
                format_size(memory),
                if users.is_empty() { dash() } else { users.join(" ") },
            ]);
        }
        table
    }

    /// Formats the replicas as a table.
    fn render_replicas(&self) -> String {
        if self.replicas.is_empty() {
            return "no replicas".into();
        }
        let mut table = new_table(&[
            "PIPELINE",
            "REVISION",
            "PHASE",
            "STAGE",
            "REPLICA",
            "STATE",
            "PID",
            "CPU",
            "MEMORY",
            "RESTARTS",
            "LAST ERROR",
        ]);
        for placed in &self.replicas {
            let replica = &placed.replica;
            let [cpu, memory] = replica.usage();
            table.add_row([
                placed.pipeline.clone(),
                placed.revision.to_string(),
                placed.phase.to_owned(),
                replica.stage.clone(),
                replica.label(),
                replica.state_cell(),
                replica.pid.map_or_else(dash, |pid| pid.to_string()),
                cpu,
                memory,
                replica.restarts.to_string(),
                replica.last_error.as_deref().map_or_else(dash, summarize_error),
            ]);
        }
        table.trim_fmt()
    }
}
