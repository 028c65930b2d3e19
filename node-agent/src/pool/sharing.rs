//! Hot path. Sizes the batches of a stage with jobs, as [`mosec_dispatch::sharing`] decides.

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::sharing::{NextBatch, WaitingWork};
use tokio::time::Instant;

use super::{Pool, PoolState};

impl Pool {
    /// Returns the maximum size of the next batch, or `None` if it waits.
    pub(super) fn size_beside_jobs(self: &Arc<Self>, state: &mut PoolState) -> Option<usize> {
        let batch_size = self.limits.max_requests;
        let sharing = self.sharing.as_ref().map(|sharing| sharing.lock());
        let sharing = match sharing {
            Some(sharing) if state.queue.follows_jobs() => sharing,
            _ => return Some(batch_size),
        };
        state.open_workers().find(|worker| worker.has_free_place())?;
        let clients = state.queue.clients();
        let jobs = state.queue.len() - clients;
        let waiting = WaitingWork { clients, jobs };
        match sharing.decide(waiting, batch_size, state.has_idle_worker(), Instant::now()) {
            NextBatch::Take(most) => return Some(most),
            // With shared places, the batch has already waited for all jobs that upstreams have announced.
            NextBatch::WaitUntil(_) if self.shares_places() => return Some(batch_size),
            NextBatch::WaitUntil(due) => self.send_queue_at(due, state),
            NextBatch::Wait => {}
        }
        None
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
