//! Hot path. Orders clients and jobs in the queue of a stage with jobs, as [`mosec_dispatch::sharing`] decides.

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::sharing::{Next, Waiting};
use tokio::time::Instant;

use super::worker::batch::QueuedRequest;
use super::{Pool, State};

impl Pool {
    /// Moves the requests of the next batch to the front, and returns their maximum number. `None` if they wait.
    pub(super) fn order_clients_and_jobs(self: &Arc<Self>, state: &mut State) -> Option<usize> {
        let batch_size = self.limits.max_requests;
        let sharing = self.sharing.as_ref().map(|sharing| sharing.lock());
        let Some(sharing) = sharing.filter(|sharing| sharing.follows_jobs()) else {
            return Some(batch_size);
        };
        state.open_workers().find(|worker| worker.has_free_place())?;
        let is_job = |queued: &QueuedRequest| queued.request.is_job();
        let jobs = state.queue.iter().filter(|queued| is_job(queued)).count();
        let clients = state.queue.len() - jobs;
        let waiting = Waiting { clients, jobs };
        match sharing.decide(waiting, batch_size, state.has_idle_worker(), Instant::now()) {
            Next::Take(most) => {
                if clients > 0 {
                    state.queue.make_contiguous().sort_by_key(is_job);
                }
                return Some(most);
            }
            Next::WaitUntil(due) => self.send_queue_at(due, state),
            Next::Wait => {}
        }
        None
    }

    /// Records the start of a batch. Returns whether it has jobs that share the stage in this way.
    pub(super) fn record_shared_start(&self, batch: &[QueuedRequest]) -> bool {
        self.sharing.as_ref().is_some_and(|sharing| {
            let has_jobs = batch.iter().any(|queued| queued.request.is_job());
            sharing.lock().record_start(has_jobs);
            has_jobs
        })
    }

    /// Returns whether [`Self::is_mixed`] has changed.
    pub(super) fn record_shared_end(&self, has_jobs: bool, time: Duration) -> bool {
        self.sharing.as_ref().is_some_and(|sharing| {
            let mut sharing = sharing.lock();
            let was_mixed = sharing.is_mixed();
            sharing.record_end(has_jobs, time, Instant::now());
            sharing.is_mixed() != was_mixed
        })
    }

    /// Returns whether both clients and short jobs have used the stage recently.
    pub(super) fn is_mixed(&self) -> bool {
        self.sharing
            .as_ref()
            .is_some_and(|sharing| sharing.lock().is_mixed())
    }
}
