//! Passes the start of a job, and the progress that its worker reports, to its sender.

use std::time::Duration;

use mosec_dispatch::job::JobProgress;
use tokio::time::Instant;

use super::Worker;

/// Quicker batches send only their results.
const MIN_REPORTED_TIME: Duration = Duration::from_millis(50);

impl Worker {
    /// Reports the jobs that the worker has begun, once for each batch.
    pub(super) fn report_starts(&self, now: Instant) {
        for batch in &mut self.state.lock().batches {
            if batch.turns.has_started
                && now >= batch.sent + MIN_REPORTED_TIME
                && !std::mem::replace(&mut batch.turns.is_start_reported, true)
            {
                for queued in batch.requests.iter().flatten() {
                    queued.request.report_progress(JobProgress::STARTED);
                }
            }
        }
    }

    /// Does nothing if the worker no longer has a request with this id.
    pub(crate) fn on_progress(&self, request: u64, thousandths: u16) {
        let state = self.state.lock();
        let mut requests = state.batches.iter().flat_map(|batch| &batch.requests).flatten();
        if let Some(queued) = requests.find(|queued| queued.request.id.0 == request) {
            queued
                .request
                .report_progress(JobProgress::from_thousandths(thousandths));
        }
    }
}
