//! Metrics of jobs, and the mark that keeps their attempts out of the latency and the failures of clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mosec_telemetry::{Counters, Gauges, Histograms, MetricsRegistry, wide_buckets};
use prometheus::{Histogram, HistogramOpts, IntCounter, IntGauge};

/// Whether this process has run a job. If not, [`is_attempt`] does not even look for the mark.
static HAS_ATTEMPTS: AtomicBool = AtomicBool::new(false);

tokio::task_local! {
    /// Whether the job has failed before.
    static ATTEMPT: bool;
}

/// Runs a future in which [`is_attempt`] is true.
pub(crate) fn as_attempt<F: Future>(is_repeat: bool, future: F) -> impl Future<Output = F::Output> {
    HAS_ATTEMPTS.store(true, Ordering::Relaxed);
    ATTEMPT.scope(is_repeat, future)
}

/// Returns whether the current request is an attempt of a job.
#[inline]
pub(super) fn is_attempt() -> bool {
    HAS_ATTEMPTS.load(Ordering::Relaxed) && ATTEMPT.try_with(|_| ()).is_ok()
}

/// Returns whether the current request repeats a job after a server error.
pub(super) fn is_repeat() -> bool {
    ATTEMPT.try_with(|&is_repeat| is_repeat).unwrap_or(false)
}

pub(crate) struct JobFamilies {
    unfinished: Gauges,
    oldest: Gauges,
    pub(crate) submitted: Counters,
    attempts: Counters,
    wait: Histograms,
    run: Histograms,
    pub(crate) store_down: IntGauge,
    pub(crate) store_bytes: IntGauge,
    pub(crate) store_limit: IntGauge,
    pub(crate) webhooks: Counters,
}

/// The metrics of one path of a pipeline. Dropping this removes them.
pub(crate) struct JobMetrics {
    pub(crate) queued: IntGauge,
    pub(crate) running: IntGauge,
    pub(crate) oldest: IntGauge,
    pub(crate) succeeded: IntCounter,
    pub(crate) failed: IntCounter,
    pub(crate) retried: IntCounter,
    pub(crate) returned: IntCounter,
    pub(crate) cancelled: IntCounter,
    pub(crate) wait: Histogram,
    pub(crate) run: Histogram,
    _owner: Arc<()>,
}

impl JobFamilies {
    pub(super) fn new(registry: &MetricsRegistry) -> prometheus::Result<Self> {
        let labels = ["pipeline", "route"];
        let histograms = |name: &str, help: &str| {
            // A commit takes 10 ms.
            registry.histograms(
                HistogramOpts::new(name, help).buckets(wide_buckets(0.01)),
                &labels,
            )
        };
        Ok(Self {
            unfinished: registry.gauges(
                "mosec_gateway_jobs",
                "Unfinished jobs and lines of bulk work. `status` is queued or running. Each gateway reports the whole store.",
                &["pipeline", "route", "status"],
            )?,
            oldest: registry.gauges("mosec_gateway_oldest_job_seconds", "Age of the oldest unfinished job in the store.", &labels)?,
            submitted: registry.counters(
                "mosec_gateway_jobs_submitted_total",
                "Jobs that this gateway has accepted, without bulk work.",
                &labels,
            )?,
            attempts: registry.counters(
                "mosec_gateway_job_attempts_total",
                "Attempts of jobs. `result` is succeeded, failed, retried (after a server error), returned (the pipeline was \
                 unavailable, or the gateway stopped) or cancelled (also if the job expired or was taken over).",
                &["pipeline", "route", "result"],
            )?,
            wait: histograms("mosec_gateway_job_wait_seconds", "Time from the submission of a finished job until a gateway last took it from the store.")?,
            run: histograms("mosec_gateway_job_run_seconds", "Duration of the attempt that finished a job.")?,
            store_down: registry.gauge("mosec_gateway_job_store_down", "Whether the gateway needs its job store and cannot use it.")?,
            store_bytes: registry.gauge("mosec_gateway_job_store_bytes", "Size of the jobs, results and files in the store.")?,
            store_limit: registry.gauge(
                "mosec_gateway_job_store_limit_bytes",
                "Value of `--job-store-mib`, or 0 until the store is opened.",
            )?,
            webhooks: registry.counters(
                "mosec_gateway_webhooks_total",
                "Calls of webhooks. `result` is delivered or failed.",
                &["result"],
            )?,
        })
    }

    pub(crate) fn of(&self, pipeline: &str, path: &str) -> JobMetrics {
        let owner = Arc::new(());
        let weak = Arc::downgrade(&owner);
        let labels = [pipeline, path];
        let attempts = |result| self.attempts.owned_by(&weak, &[pipeline, path, result]);
        self.submitted.owned_by(&weak, &labels);
        JobMetrics {
            queued: self.unfinished.owned_by(&weak, &[pipeline, path, "queued"]),
            running: self.unfinished.owned_by(&weak, &[pipeline, path, "running"]),
            oldest: self.oldest.owned_by(&weak, &labels),
            succeeded: attempts("succeeded"),
            failed: attempts("failed"),
            retried: attempts("retried"),
            returned: attempts("returned"),
            cancelled: attempts("cancelled"),
            wait: self.wait.owned_by(&weak, &labels),
            run: self.run.owned_by(&weak, &labels),
            _owner: owner,
        }
    }
}
