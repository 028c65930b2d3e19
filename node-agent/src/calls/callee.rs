//! Hot path. A stage that a worker may call, with the metrics and the log of these calls.

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::AffinityKey;
use mosec_dispatch::prefix::StagePrefixes;
use mosec_telemetry::Throttle;
use mosec_types::{ErrorCode, RequestId, StageIndex, StageSpec};
use serde::Serialize;
use tokio::time::Instant;

use crate::logs::WorkerLog;
use crate::metrics::CallMetrics;
use crate::pool::Pool;

/// Minimum time between two warnings about a callee, because all calls of a fan-out usually fail together.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// The way in which a callee gets its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum CalleeKind {
    Batches,
    /// A Python worker with `max_concurrency`.
    Connections,
    Engine,
}

pub(super) struct Callee {
    pub(super) index: StageIndex,
    pub(super) stage: StageSpec,
    pub(super) caller: Arc<Pool>,
    /// Set for an engine with `affinity: prefix`.
    prefixes: Option<StagePrefixes>,
    metrics: CallMetrics,
    /// The log of the caller.
    log: Option<Arc<WorkerLog>>,
    warnings: Throttle,
}

impl Callee {
    /// Returns `None` if the pipeline has no such stage.
    pub(super) fn new(caller: &Arc<Pool>, index: StageIndex, log: Option<Arc<WorkerLog>>) -> Option<Self> {
        let stage = caller.spec.stage(index)?.clone();
        Some(Self {
            index,
            metrics: caller.metrics.calls(caller.spec.name.as_str(), &stage.name),
            prefixes: stage.has_prefix_affinity().then(StagePrefixes::default),
            stage,
            caller: caller.clone(),
            log,
            warnings: Throttle::new(WARNING_INTERVAL),
        })
    }

    pub(super) fn kind(&self) -> CalleeKind {
        match (&self.stage.engine, self.stage.max_concurrency) {
            (Some(_), _) => CalleeKind::Engine,
            (None, Some(_)) => CalleeKind::Connections,
            (None, None) => CalleeKind::Batches,
        }
    }

    /// Counts the prompt of a call, and returns the key that selects its replica.
    pub(super) fn find_affinity(&self, payload: &[u8]) -> Option<AffinityKey> {
        self.prefixes.as_ref()?.find_key(payload, self.stage.replicas)
    }

    pub(super) fn timeout_of_caller(&self) -> Duration {
        let caller = self.caller.spec.stage(self.caller.stage.stage);
        caller.map_or(Duration::ZERO, |stage| stage.timeout)
    }

    /// Counts and logs a call that has ended. The text of an error is left out, because it may quote a secret.
    pub(super) fn record(&self, request: RequestId, status: u16, code: ErrorCode, took: Duration) {
        self.metrics.record(status, took);
        if matches!(status, 408 | 429 | 499..) {
            self.caller.excuse(request);
        }
        let pipeline = &self.caller.spec.name;
        let stage = self.caller.stage;
        let callee = &self.stage.name;
        let revision = stage.revision;
        if matches!(status, 408 | 429 | 500..) && self.warnings.is_due(Instant::now()) {
            let reason = Some(code.text())
                .filter(|text| !text.is_empty())
                .unwrap_or("its response has this status");
            let request_id = request.to_hex();
            tracing::warn!(request_id, %pipeline, %revision, %stage, callee, status, ?took, "call failed: {reason}");
            if let Some(log) = &self.log {
                log.add_message(&format!(
                    "call of {callee} failed with {status}: {reason} request_id={request_id}"
                ));
            }
        } else {
            tracing::debug!(request_id = request.to_hex(), %pipeline, %revision, %stage, callee, status, ?took, "call ended");
        }
    }
}
