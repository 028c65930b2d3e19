//! Startup, logging, metrics, traces and the admin endpoint for all processes.

mod admin;
mod clock;
mod host;
mod log;
mod metrics;
mod startup;
pub mod traces;

pub use admin::Admin;
pub use clock::now_unix_ms;
pub use host::HostProbe;
pub use log::format::{json_log_to_text, log_timestamp};
pub use log::pieces::atomic_pieces;
pub use log::throttle::Throttle;
pub use log::{LogFormat, init_logging, logs_are_json};
pub use metrics::buckets::{narrow_buckets, wide_buckets};
pub use metrics::certificate::register_identity;
pub use metrics::gauge_guard::GaugeGuard;
pub use metrics::labeled::{Counters, Gauges, Histograms, LabeledMetric, SupportsLabels};
pub use metrics::process::{describe_process_metrics, register_process};
pub use metrics::registry::{Kind, MetricDescription, MetricsRegistry, ReadMetric, saturating_i64};
pub use metrics::render::{METRICS_TYPE, render};
pub use metrics::replica::{ReplicaMetrics, ReplicaTotals, Source};
pub use metrics::service::ServiceMetricsConfig;
pub use startup::command::{NoRestart, Program, create_runtime};
pub use startup::old_names::OldName;
pub use startup::open_files::raise_open_file_limit;
pub use startup::signals::stop_on_signal;
pub use startup::umask::{keep_files_private, original_umask};

/// Allocator of all programs. The allocator of glibc would return the memory of large bodies to the system, and request
/// it again, page by page, for the next request.
pub use mimalloc::MiMalloc as Allocator;
