//! Hot path. Decides whether a response counts for its replica, against it, or not at all.

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::{AffinityKey, Request};
use mosec_shm_ring::ResponseItem;
use mosec_types::{ErrorCode, RequestId};
use tokio::time::Instant;

use super::Worker;
use super::batch::{BatchPlace, QueuedRequest, WorkerBatch};
use super::response_ends::parse_status;
use crate::pool::Pool;
use mosec_failures::outliers::{Attempt, FailureKind, ResultKind};

/// Time in which a caller cancels the calls of a request that has timed out.
const CANCELLATION_TIME: Duration = Duration::from_millis(100);

impl BatchPlace {
    pub(super) fn record(
        &self,
        result_kind: ResultKind,
        time: Duration,
        affinity: Option<AffinityKey>,
        now: Instant,
    ) {
        let attempt = Attempt {
            result_kind,
            access: self.access,
            time,
            affinity,
        };
        self.pool.record_attempt(self.worker.replica, attempt, now);
    }

    /// Records the end of a connection.
    pub(super) fn record_response(
        self: &Arc<Self>,
        request: &Request,
        status: Result<u16, FailureKind>,
        started: Instant,
    ) {
        let pool = &self.pool;
        let id = request.id;
        let affinity = request.affinity;
        let now = Instant::now();
        let time = now - started;
        let result_kind = match mark_repeat(request, pool.judge(id, status, time)) {
            // Bad inputs of one session cannot move to another replica, and a restart would end all other sessions.
            ResultKind::Refusal | ResultKind::Failure(_) if request.session().is_some() => {
                ResultKind::Neutral
            }
            result_kind => result_kind,
        };
        // The client decides how long a WebSocket lasts, so this time does not show the speed of the replica.
        let work = if pool.has_websockets() {
            Duration::ZERO
        } else {
            time
        };
        if result_kind != ResultKind::Failure(FailureKind::Timeout) || !pool.has_calls() {
            return self.record(result_kind, work, affinity, now);
        }
        // Only a cancelled call shows that the request waited for a callee. The task is too short to need an owner.
        let place = self.clone();
        mosec_tasks::spawn(async move {
            tokio::time::sleep(CANCELLATION_TIME).await;
            place.record(place.pool.judge(id, status, time), work, affinity, Instant::now());
        });
    }
}

impl Worker {
    /// Counts the end of the process as one failure, if it was running requests.
    pub(crate) fn record_crash(&self) {
        let (place, result_kind) = {
            let state = self.state.lock();
            let running = state
                .batches
                .iter()
                .filter(|it| self.has_connections() || it.turns.is_running());
            let crash = ResultKind::Failure(FailureKind::Crash);
            let requests = running.clone().flat_map(|it| &it.requests).flatten();
            let result_kind = requests.map(|it| mark_repeat(&it.request, crash)).max();
            let place = running.map(|it| &it.place).min_by_key(|it| it.access);
            (place.cloned(), result_kind.unwrap_or(crash))
        };
        if let Some(place) = place {
            place.record(result_kind, Duration::ZERO, None, Instant::now());
        }
    }
}

impl Pool {
    /// Adds results from a ring to the result of their `batch`, and to the key of the deciding one. `time`: the duration of
    /// the batch so far.
    pub(super) fn judge_results(
        &self,
        results: &[(QueuedRequest, ResponseItem)],
        time: Duration,
        batch: &mut WorkerBatch,
    ) {
        for (QueuedRequest { request, .. }, item) in results {
            let is_too_late =
                || time > self.spec.declared_timeout(request.route) && request.deadline <= Instant::now();
            let status = match ErrorCode::from_wire(item.code).unwrap_or(ErrorCode::Internal) {
                ErrorCode::Ok if !is_too_late() => Ok(200),
                ErrorCode::Ok | ErrorCode::Cancelled => Err(FailureKind::Timeout),
                ErrorCode::Response => Ok(parse_status(&item.payload.prefix(3).to_bytes()).unwrap_or(500)),
                // For example, the shared memory is full.
                code if code.is_retryable() => continue,
                code => Ok(code.http_status()),
            };
            let result_kind = mark_repeat(request, self.judge(request.id, status, time));
            if result_kind > batch.result_kind {
                batch.affinity = request.affinity;
            }
            batch.result_kind = batch.result_kind.and(result_kind);
        }
    }

    /// `time`: the time for which the replica had the request.
    fn judge(&self, request: RequestId, status: Result<u16, FailureKind>, time: Duration) -> ResultKind {
        let fault = match status {
            Ok(101..400) => return ResultKind::Success,
            Ok(408) => FailureKind::Timeout,
            Ok(429) if self.has_engines() => return ResultKind::Refusal,
            Ok(status @ 500..) => FailureKind::Status(status),
            Ok(_) => return ResultKind::Neutral,
            Err(fault) => fault,
        };
        let timeout = self
            .spec
            .stage(self.stage.stage)
            .map_or(Duration::MAX, |stage| stage.timeout);
        // The request has spent its time in a queue, or its client has left early.
        let had_no_chance =
            fault == FailureKind::Timeout && time < timeout.min(self.spec.longest_timeout()) / 2;
        if had_no_chance || self.is_excused(request) {
            ResultKind::Neutral
        } else {
            ResultKind::Failure(fault)
        }
    }
}

fn mark_repeat(request: &Request, result_kind: ResultKind) -> ResultKind {
    match result_kind {
        ResultKind::Failure(_) if request.class.is_repeat => ResultKind::FailedRepeat(request.id),
        _ => result_kind,
    }
}
