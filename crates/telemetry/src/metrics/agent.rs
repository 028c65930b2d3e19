//! Metrics of agents that share a process, and therefore a page, with a gateway.

use std::collections::HashMap;

use prometheus::Registry;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

use crate::metrics::registry::MetricsRegistry;

/// Label with the name of the agent. The metrics of links already use `node` for their other end.
const LABEL: &str = "agent";

impl MetricsRegistry {
    /// Includes the current and future metrics of an agent in this process, with its name as a label.
    pub fn include_agent(&self, name: &str, agent: &Self) -> prometheus::Result<()> {
        let label = HashMap::from([(LABEL.to_owned(), name.to_owned())]);
        self.registry().register(Box::new(AgentMetrics {
            desc: Desc::new("mosec_agent".into(), "An agent.".into(), Vec::new(), label)?,
            registry: agent.registry().clone(),
        }))
    }
}

struct AgentMetrics {
    /// Identifies this collector, and contains its label. It is not a metric on the page.
    desc: Desc,
    registry: Registry,
}

impl Collector for AgentMetrics {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.desc]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut families = self.registry.gather();
        // The page already has the metrics of the process.
        families.retain(|family| !family.name().starts_with("process_"));
        for metric in families.iter_mut().flat_map(MetricFamily::mut_metric) {
            let labels = [&self.desc.const_label_pairs, metric.get_label()].concat();
            metric.set_label(labels);
        }
        families
    }
}
