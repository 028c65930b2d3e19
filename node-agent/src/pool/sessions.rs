//! Finds the process of a session, also after it has stopped taking new ones (ADR 86).

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::pin::Owner;
use mosec_types::{ErrorCode, ReplicaId};
use tokio::time::Instant;

use super::worker::Worker;
use super::{Pool, PoolState};

/// Time for which a replica may keep its resources after its last session.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

impl Worker {
    /// Open requests count, because their responses may begin sessions.
    fn may_have_session(&self) -> bool {
        let has_begun = || self.sessions.get().is_some_and(|it| !it.lock().is_empty());
        self.used_places() > 0 || (self.response_count() > 0 && has_begun())
    }

    /// Waits until the process cannot have a session. Cancel safe.
    pub(crate) async fn sessions_ended(&self) {
        while self.may_have_session() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

impl Pool {
    /// Gives a replica only the requests of its sessions. Returns `None` if it cannot have any.
    pub(crate) fn begin_leaving(&self, replica: ReplicaId) -> Option<Arc<Worker>> {
        let worker = {
            let mut state = self.state.lock();
            let index = state
                .ready
                .iter()
                .position(|it| it.replica == replica && it.may_have_session())?;
            let worker = state.ready.remove(index);
            state.leaving.push(worker.clone());
            self.apply_reviews(&state);
            worker
        };
        *worker.leaving_since.lock() = Some(Instant::now());
        self.publish_window();
        self.return_queue_if(|state| state.ready.is_empty() || state.is_closed());
        worker.return_credits();
        Some(worker)
    }

    /// Reverts [`Self::begin_leaving`]. Returns false if the worker was removed in the meantime.
    pub(crate) fn end_leaving(self: &Arc<Self>, worker: &Arc<Worker>) -> bool {
        {
            let mut state = self.state.lock();
            let Some(index) = state.leaving.iter().position(|it| Arc::ptr_eq(it, worker)) else {
                return false;
            };
            state.leaving.remove(index);
            state.ready.push(worker.clone());
            self.apply_reviews(&state);
        }
        *worker.leaving_since.lock() = None;
        self.publish_window();
        self.send_queue();
        true
    }

    /// Fails the requests that wait for a removed worker.
    pub(super) fn fail_sessions(&self, owner: Owner) {
        let lost = self
            .state
            .lock()
            .queue
            .extract(|it| it.request.session() == Some(owner));
        self.metrics.queue_requests.sub(lost.len() as i64);
        for queued in lost {
            queued.request.fail(ErrorCode::SessionLost);
        }
    }
}

impl PoolState {
    /// Includes ejected workers, because no other one could serve the session.
    pub(super) fn worker_of_session(&self, owner: Owner) -> Option<&Arc<Worker>> {
        let mut workers = self.ready.iter().chain(&self.leaving);
        workers.find(|worker| worker.owner.get() == Some(&owner))
    }
}
