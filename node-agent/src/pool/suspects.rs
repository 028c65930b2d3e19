//! Hot path. Finds the request that crashes workers, by running the suspects one at a time (ADR 4).

use std::collections::VecDeque;
use std::sync::Arc;

use mosec_dispatch::retry::{self, FailureCause, RetryPolicy};

use super::retries::return_to_owners;
use super::worker::Worker;
use super::worker::batch::{BatchPlace, QueuedRequest};
use super::{Pool, PoolState};
use mosec_failures::outliers::Access;

/// A worker with connections that gets no other requests than suspects, because another crash would end all of them.
pub(super) struct IsolatedWorker {
    worker: Arc<Worker>,
    /// Whether further suspects may join those that it has.
    is_shared: bool,
}

impl Pool {
    /// Keeps requests that may have caused a worker to fail. Each of them waits until it can run alone.
    ///
    /// They stay on this node even if it has no ready worker, because workers of other nodes could fail, too. Their credits
    /// return to the owners, which can send other requests in the meantime.
    pub(super) fn add_suspects(&self, requests: Vec<QueuedRequest>, cause: FailureCause) {
        let suspects = self.select_retries(requests, cause);
        for suspect in &suspects {
            suspect.owner.return_credit();
        }
        self.metrics.queue_requests.add(suspects.len() as i64);
        self.state.lock().suspects.extend(suspects);
    }

    /// Runs the next suspects, or returns all suspects to their owners if no replica on this node is expected to take them.
    pub(super) fn update_suspects(self: &Arc<Self>) {
        self.return_suspects_if(|state| state.expected_replicas() == 0 || state.is_closed());
    }

    /// Returns all suspects to their owners, which can use other nodes.
    pub(crate) fn return_suspects(self: &Arc<Self>) {
        self.return_suspects_if(|_| true);
    }

    fn return_suspects_if(self: &Arc<Self>, condition: impl FnOnce(&PoolState) -> bool) {
        let stranded = {
            let mut state = self.state.lock();
            if condition(&state) {
                std::mem::take(&mut state.suspects)
            } else {
                VecDeque::new()
            }
        };
        self.metrics.queue_requests.sub(stranded.len() as i64);
        return_to_owners(stranded, FailureCause::Rejected);
        self.send_queue();
    }

    /// Allows another suspect to run.
    pub(super) fn finish_suspect(&self) {
        let mut state = self.state.lock();
        state.running_suspects -= 1;
        if state.running_suspects == 0 {
            state.isolated = None;
            self.publish_window_of(&state);
        }
    }

    /// Treats a suspect whose response has started like any other request, so that a long stream does not keep a worker
    /// isolated. Does nothing while other suspects wait for the worker to become idle.
    pub(super) fn clear_suspect(self: &Arc<Self>, place: &BatchPlace) {
        let can_clear = place.is_suspect() && self.state.lock().suspects.is_empty();
        if can_clear && place.end_suspect() {
            self.send_queue();
        }
    }
}

impl PoolState {
    /// Picks the worker for the oldest suspect. Returns `None` if there is no suspect, or if it has to wait.
    ///
    /// A worker with connections must be idle, so it is usually the one that was restarted. It runs suspects together,
    /// because each may take minutes. A suspect runs alone in its last attempt, and after memory has run out.
    pub(super) fn pick_worker_for_suspect(&mut self, policy: &RetryPolicy) -> Option<Arc<Worker>> {
        let suspect = self.suspects.front()?;
        let is_shared = !suspect.ran_out_of_memory && !policy.is_last_attempt(&suspect.request);
        if let Some(isolated) = &self.isolated {
            let worker = self
                .ready
                .iter()
                .find(|worker| Arc::ptr_eq(worker, &isolated.worker))?;
            return (is_shared && isolated.is_shared && worker.has_free_place()).then(|| worker.clone());
        }
        if !retry::may_run_suspect(self.ready.len(), self.expected_replicas(), self.running_suspects) {
            return None;
        }
        let worker = self.pick_worker(|it| !it.has_connections() || it.used_places() == 0)?;
        if worker.has_connections() {
            self.isolated = Some(IsolatedWorker {
                worker: worker.clone(),
                is_shared,
            });
        }
        Some(worker)
    }

    pub(super) fn is_open(&self, worker: &Arc<Worker>) -> bool {
        worker.access() != Access::Closed && !self.is_isolated(worker)
    }

    fn is_isolated(&self, worker: &Arc<Worker>) -> bool {
        self.isolated
            .as_ref()
            .is_some_and(|isolated| Arc::ptr_eq(&isolated.worker, worker))
    }

    /// Returns the workers that accept other requests than suspects.
    pub(super) fn open_workers(&self) -> impl Iterator<Item = &Arc<Worker>> + Clone {
        self.ready.iter().filter(|worker| self.is_open(worker))
    }

    /// Returns the number of replicas that are ready or will be soon.
    fn expected_replicas(&self) -> usize {
        self.replicas.values().filter(|&&is_expected| is_expected).count()
    }
}
