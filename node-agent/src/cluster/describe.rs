//! Descriptions of the metrics of an agent.

use mosec_dispatch::DispatchMetrics;
use mosec_telemetry::{MetricDescription, MetricsRegistry};
use mosec_types::NodeId;
use tokio::sync::watch;

use crate::cluster::health::register_lease;
use crate::config::Config;
use crate::gpus::GpuMetrics;
use crate::host::usage::UsageMetrics;
use crate::metrics::AgentMetrics;

/// Returns descriptions of the metrics of an agent, except for those that every process has.
pub fn describe_metrics() -> prometheus::Result<Vec<MetricDescription>> {
    let registry = MetricsRegistry::default();
    register_lease(&registry, watch::Sender::new(None).subscribe())?;
    DispatchMetrics::new(&registry)?;
    let node = NodeId::new("any").map_err(|error| prometheus::Error::Msg(error.to_string()))?;
    AgentMetrics::new(&registry, &Config::new(node))?;
    GpuMetrics::new(&registry)?;
    UsageMetrics::new(&registry)?;
    Ok(registry.described())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptions_of_metrics_are_sentences() {
        let described = describe_metrics().unwrap();
        // The texts of MOSEC's metrics must not change.
        let is_new = |metric: &&MetricDescription| !metric.name.starts_with("mosec_service_");
        for metric in described.iter().filter(is_new) {
            let starts_like_a_sentence = metric.help.starts_with(char::is_uppercase);
            assert!(starts_like_a_sentence && metric.help.ends_with('.'), "{metric:?}");
        }
        for name in [
            "mosec_agent_lease_held",
            "mosec_agent_gpu_power_watts",
            "mosec_service_batch_size",
        ] {
            assert!(described.iter().any(|metric| metric.name == name), "{name}");
        }
    }
}
