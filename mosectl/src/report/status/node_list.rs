//! Formats the nodes for `mosectl node list`.

use std::fmt::Write as _;

use mosec_cli::format::{dash, new_table};
use mosec_cli::terminal::sanitize;

use super::{NodeReport, UnreachableReport};

/// Formats the nodes as a table.
pub(crate) fn render(nodes: &[NodeReport]) -> String {
    if nodes.is_empty() {
        return "no nodes\n".into();
    }
    let mut table = new_table(&[
        "NODE", "HEALTH", "REPLICAS", "GPUS", "CPUS", "MEMORY", "BUILD", "ADDRESS", "LABELS",
    ]);
    for node in nodes {
        let labels: Vec<_> = node
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        table.add_row([
            node.name.clone(),
            describe_health(node),
            node.replicas.to_string(),
            format_gpus(&node.gpus),
            if node.cpus > 0.0 {
                node.cpus.to_string()
            } else {
                dash()
            },
            if node.memory > 0 {
                format!("{:.1}GiB", node.memory as f64 / (1u64 << 30) as f64)
            } else {
                dash()
            },
            node.build.as_deref().map_or_else(dash, sanitize),
            node.address.clone(),
            if labels.is_empty() {
                dash()
            } else {
                sanitize(&labels.join(" "))
            },
        ]);
    }
    let mut text = format!("{}\n", table.trim_fmt());
    append_node_problems(&mut text, nodes);
    text
}

/// Appends a line for each unusable GPU, each node without UDP, and each process that cannot reach a node.
pub(crate) fn append_node_problems(text: &mut String, nodes: &[NodeReport]) {
    let mut lines = Vec::new();
    for node in nodes {
        for gpu in &node.unusable_gpus {
            let (number, reason) = (gpu.number, sanitize(&gpu.reason));
            lines.push(format!(
                "GPU {number} of node {} is unusable: {reason}",
                node.name
            ));
        }
        if node.tcp_links > 0 {
            lines.push(format!(
                "node {} is reached without UDP: {}",
                node.name,
                describe_links(node)
            ));
        }
        lines.extend(node.unreachable.iter().map(UnreachableReport::to_line));
        let named = u32::try_from(node.unreachable.len()).unwrap_or(u32::MAX);
        let more = node.unreachable_from.saturating_sub(named);
        if more > 0 {
            let processes = if more == 1 { "process" } else { "processes" };
            lines.push(format!(
                "node {} is unreachable from {more} more {processes}",
                node.name
            ));
        }
    }
    if !lines.is_empty() {
        let _ = writeln!(text, "\n{}", lines.join("\n"));
    }
}

pub(crate) fn describe_links(node: &NodeReport) -> String {
    format!("links {} QUIC, {} TCP", node.quic_links, node.tcp_links)
}

/// Describes whether a node is healthy, reachable and drained.
pub(crate) fn describe_health(node: &NodeReport) -> String {
    let mut text = node.health.to_owned();
    if !node.unreachable.is_empty() {
        text.push_str(", unreachable");
    }
    match node.unusable_gpus.len() {
        0 => {}
        1 => text.push_str(", 1 GPU unusable"),
        count => text.push_str(&format!(", {count} GPUs unusable")),
    }
    match (node.draining, node.replicas + node.leaving) {
        (false, _) => text,
        (true, 0) => text + ", drained",
        (true, _) => text + ", draining",
    }
}

/// Lists the GPU models with their counts, such as `2 x H100`.
fn format_gpus(models: &[String]) -> String {
    let mut counted: Vec<(&str, usize)> = Vec::new();
    for model in models {
        match counted.iter_mut().find(|(known, _)| known == model) {
            Some((_, count)) => *count += 1,
            None => counted.push((model, 1)),
        }
    }
    if counted.is_empty() {
        return dash();
    }
    let each: Vec<_> = counted
        .iter()
        .map(|(model, count)| format!("{count} x {model}"))
        .collect();
    sanitize(&each.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_are_counted_by_model() {
        assert_eq!(format_gpus(&[]), "-");
        let models = ["H100", "L4", "H100"].map(str::to_owned);
        assert_eq!(format_gpus(&models), "2 x H100, 1 x L4");
    }
}
