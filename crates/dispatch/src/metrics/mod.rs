//! Metrics of the dispatchers and links of a process.

pub(crate) mod link;
pub(crate) mod stage;

use std::sync::Arc;

use mosec_telemetry::{MetricsRegistry, saturating_i64};

use self::link::LinkMetrics;
use self::stage::StageFamilies;
use crate::outage::Outages;

/// Metrics of all dispatchers of a process. Clones share them.
#[derive(Clone)]
pub struct DispatchMetrics {
    pub(crate) stages: Arc<StageFamilies>,
    pub(crate) links: LinkMetrics,
    pub(crate) outages: Outages,
}

/// A dispatcher or link, whose values are read when metrics are collected.
pub(crate) trait Snapshot<T>: Send + Sync {
    fn snapshot(&self) -> T;
}

impl DispatchMetrics {
    /// Registers the metrics.
    ///
    /// # Errors
    ///
    /// Returns an error if a metric with the same name is already registered.
    pub fn new(registry: &MetricsRegistry) -> prometheus::Result<Self> {
        let stages = Arc::new(StageFamilies::new(registry)?);
        let links = LinkMetrics::new(registry)?;
        let outages = Outages::default();
        let read = outages.clone();
        // The names of the nodes are in the log and in `mosectl status`.
        registry.gauge_read(
            "mosec_dispatch_unreachable_nodes",
            "Nodes to which this process cannot connect.",
            move || saturating_i64(read.list(usize::MAX).len()),
        )?;
        Ok(Self {
            stages,
            links,
            outages,
        })
    }
}

#[cfg(test)]
mod tests;
