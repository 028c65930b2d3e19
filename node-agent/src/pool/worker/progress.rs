//! Passes the progress that a worker reports to the sender of the job.

use mosec_dispatch::job::Progress;

use super::Worker;

impl Worker {
    /// Does nothing if the worker no longer has a request with this id.
    pub(crate) fn on_progress(&self, request: u64, thousandths: u16) {
        let state = self.state.lock();
        let mut requests = state.batches.iter().flat_map(|batch| &batch.requests).flatten();
        if let Some(queued) = requests.find(|queued| queued.request.id.0 == request) {
            queued
                .request
                .report_progress(Progress::from_thousandths(thousandths));
        }
    }
}
