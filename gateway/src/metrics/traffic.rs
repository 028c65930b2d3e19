//! Hot path. Counts requests and failures of a revision. The control plane uses them to evaluate rollouts.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mosec_types::traffic::Counts;
use mosec_types::{ErrorCode, PipelineSpec};

/// Request counts of one revision, since it was first in the topology.
#[derive(Default)]
pub(crate) struct Traffic {
    requests: AtomicU64,
    errors: AtomicU64,
    slow: AtomicU64,
    abandoned: AtomicU64,
    /// The `errors` without those of jobs, but with those of older revisions' sessions.
    pub(super) errors_of_clients: AtomicU64,
    /// The requests to other gateways, without jobs.
    pub(crate) other_clients: parking_lot::Mutex<Counts>,
}

impl Traffic {
    /// Counts a request with a response. `latency` is the time from the head of the request to the response,
    /// or to the first part of a stream.
    ///
    /// Requests that were rejected because of overload or shutdown are ignored. They say nothing about the
    /// revision, and would reduce its error rate. So are further failures of one job, which would raise it.
    pub(crate) fn record(&self, pipeline: &PipelineSpec, code: ErrorCode, latency: Duration) {
        if is_overload_or_shutdown(code) || !code.is_ok() && super::jobs::is_repeat() {
            return;
        }
        self.requests.fetch_add(1, Ordering::Relaxed);
        if is_service_failure(code) {
            self.errors.fetch_add(1, Ordering::Relaxed);
            self.errors_of_clients
                .fetch_add(u64::from(!super::jobs::is_attempt()), Ordering::Relaxed);
        }
        let max_latency = pipeline.rollout.thresholds.max_p99;
        if max_latency.is_some_and(|max| latency > max) && !super::jobs::is_attempt() {
            self.slow.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a request that another revision has served. It must neither revert nor promote this one.
    #[cold]
    pub(crate) fn record_outside_rollout(&self, code: ErrorCode) {
        if is_service_failure(code) && !super::jobs::is_attempt() {
            self.errors_of_clients.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a call with a deadline whose client has given up after `waited`.
    #[cold]
    pub(crate) fn record_abandoned(&self, pipeline: &PipelineSpec, waited: Duration) {
        self.abandoned.fetch_add(1, Ordering::Relaxed);
        if pipeline
            .rollout
            .thresholds
            .max_p99
            .is_some_and(|max| waited > max)
        {
            self.record(pipeline, ErrorCode::Cancelled, waited);
        }
    }

    pub(crate) fn counts(&self) -> Counts {
        Counts {
            requests: self.requests.load(Ordering::Relaxed),
            errors: self.errors.load(Ordering::Relaxed),
            slow: self.slow.load(Ordering::Relaxed),
            abandoned: self.abandoned.load(Ordering::Relaxed),
        }
    }
}

/// Returns the result that has the same effect on a rollout as this status of an engine or a worker.
pub(crate) fn code_of_status(status: u16) -> ErrorCode {
    match status {
        ..400 => ErrorCode::Ok,
        408 => ErrorCode::ForwardTimeout,
        429 => ErrorCode::QueueFull,
        500.. => ErrorCode::Inference,
        _ => ErrorCode::BadRequest,
    }
}

fn is_overload_or_shutdown(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::QueueFull | ErrorCode::Draining | ErrorCode::BodyMemory | ErrorCode::DiskFull
    )
}

/// Returns whether the service or the cluster caused the failure, not the client or an overload.
pub(crate) fn is_service_failure(code: ErrorCode) -> bool {
    !is_overload_or_shutdown(code) && (code.http_status() >= 500 || code.http_status() == 408)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_service_or_cluster_count_as_failures() {
        let failures: Vec<_> = ErrorCode::all()
            .filter(|&code| is_service_failure(code))
            .collect();
        for code in [
            ErrorCode::Inference,
            ErrorCode::Worker,
            ErrorCode::WorkerCrashed,
            ErrorCode::ForwardTimeout,
            ErrorCode::DeadlineExceeded,
            ErrorCode::NoReplica,
        ] {
            assert!(failures.contains(&code), "{code}");
        }
        for code in [
            ErrorCode::Ok,
            ErrorCode::Validation,
            ErrorCode::QueueFull,
            ErrorCode::Cancelled,
            ErrorCode::Draining,
        ] {
            assert!(!failures.contains(&code), "{code}");
        }
    }
}
