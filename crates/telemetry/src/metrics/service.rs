//! MOSEC's metrics, with the same names, help texts and buckets, so that its dashboards work unchanged.
//!
//! The gateway reports the metrics of the whole service. The processes that run workers report those of the stages.

use std::time::Duration;

use prometheus::{Histogram, HistogramOpts, IntGauge};

use crate::metrics::labeled::{Counters, Histograms};
use crate::metrics::registry::MetricsRegistry;

/// Number of latency buckets if services with different timeouts share the metrics. The largest bucket is 9 minutes.
const DEFAULT_BUCKETS: usize = 20;
/// Maximum number of latency buckets, for very long timeouts.
const MAX_BUCKETS: usize = 40;
/// Number of buckets for the time that batches wait for more requests. The largest bucket is 4 seconds.
const BATCH_TIME_BUCKETS: usize = 13;
/// Number of buckets for the batch size. The largest bucket is 512 requests.
const BATCH_SIZE_BUCKETS: usize = 10;

/// Name prefix and buckets of a service's metrics.
#[derive(Debug, Clone)]
pub struct ServiceMetricsConfig {
    /// Prefix of the names.
    pub namespace: String,
    /// The service's timeout, which determines the largest latency bucket. `None` if services with different
    /// timeouts share the metrics.
    pub timeout: Option<Duration>,
}

impl Default for ServiceMetricsConfig {
    fn default() -> Self {
        Self {
            namespace: "mosec_service".into(),
            timeout: None,
        }
    }
}

impl ServiceMetricsConfig {
    /// Registers the counter of completed requests.
    pub fn throughput(&self, metrics: &MetricsRegistry) -> prometheus::Result<Counters> {
        metrics.counters(
            &self.name("throughput_total"),
            "service inference endpoint throughput.",
            &["code", "endpoint"],
        )
    }

    /// Registers the gauge of requests in progress.
    pub fn remaining(&self, metrics: &MetricsRegistry) -> prometheus::Result<IntGauge> {
        metrics.gauge(
            &self.name("remaining_task"),
            "remaining tasks for the whole service.",
        )
    }

    /// Registers the histogram of request latencies.
    pub fn request_duration(&self, metrics: &MetricsRegistry) -> prometheus::Result<Histogram> {
        let opts = self.process_duration()?;
        metrics.histogram(
            opts.const_label("stage", "total")
                .const_label("connection", "total"),
        )
    }

    /// Registers the histograms of batch latencies. They belong to the same metric as
    /// [`request_duration`](Self::request_duration).
    pub fn batch_process_duration(&self, metrics: &MetricsRegistry) -> prometheus::Result<Histograms> {
        metrics.histograms(self.process_duration()?, &STAGE_LABELS)
    }

    fn process_duration(&self) -> prometheus::Result<HistogramOpts> {
        let buckets = latency_buckets(self.timeout.map_or(DEFAULT_BUCKETS, bucket_count))?;
        Ok(self
            .opts(
                "process_duration_second",
                "process duration for each connection in each stage.",
            )
            .buckets(buckets))
    }

    /// Registers the histograms of batch sizes.
    pub fn batch_size(&self, metrics: &MetricsRegistry) -> prometheus::Result<Histograms> {
        let buckets = prometheus::exponential_buckets(1.0, 2.0, BATCH_SIZE_BUCKETS)?;
        let opts = self.opts("batch_size", "batch size for each connection in each stage.");
        metrics.histograms(opts.buckets(buckets), &STAGE_LABELS)
    }

    /// Registers the histograms of the time that batches waited for more requests.
    pub fn batch_duration(&self, metrics: &MetricsRegistry) -> prometheus::Result<Histograms> {
        let opts = self.opts(
            "batch_duration_second",
            "dynamic batching duration for each connection in each stage.",
        );
        metrics.histograms(opts.buckets(latency_buckets(BATCH_TIME_BUCKETS)?), &STAGE_LABELS)
    }

    fn opts(&self, name: &str, help: &str) -> HistogramOpts {
        HistogramOpts::new(self.name(name), help)
    }

    fn name(&self, name: &str) -> String {
        format!("{}_{name}", self.namespace)
    }
}

/// Labels of a stage's metrics: the stage's name, and the worker's number as `connection`.
const STAGE_LABELS: [&str; 2] = ["stage", "connection"];

/// Returns bucket bounds in seconds. They start at 1 ms, and each is twice as large as the previous one.
fn latency_buckets(count: usize) -> prometheus::Result<Vec<f64>> {
    prometheus::exponential_buckets(0.001, 2.0, count)
}

/// Returns the number of [`latency_buckets`] needed to include `timeout`.
fn bucket_count(timeout: Duration) -> usize {
    let millis = timeout.as_millis().max(1) as f64;
    // The number of milliseconds has at most 128 bits, so its logarithm fits into `usize`.
    (millis.log2().ceil() as usize + 1).min(MAX_BUCKETS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_bucket_includes_the_timeout() {
        for (millis, count, last) in [
            (1, 1, 0.001),
            (2, 2, 0.002),
            (3000, 13, 4.096),
            (4096, 13, 4.096),
            (4097, 14, 8.192),
            (8000, 14, 8.192),
        ] {
            let timeout = Duration::from_millis(millis);
            assert_eq!(bucket_count(timeout), count, "{millis}");
            let bounds = latency_buckets(count).unwrap();
            assert!((bounds[count - 1] - last).abs() < 1e-9, "{millis}");
        }
        assert_eq!(bucket_count(Duration::MAX), MAX_BUCKETS);
        assert_eq!(bucket_count(Duration::ZERO), 1);
    }
}
