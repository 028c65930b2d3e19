//! Adds and removes the replicas and workers of a pool, and permits their replacement.

use std::sync::Arc;
use std::time::Duration;

use mosec_telemetry::GaugeGuard;
use mosec_types::ReplicaId;

use super::Pool;
use super::worker::Worker;

impl Pool {
    /// Counts a replica until the guard is dropped.
    pub(crate) fn register_replica(self: &Arc<Self>, replica: ReplicaId) -> ReplicaGuard {
        self.state.lock().replicas.insert(replica, true);
        ReplicaGuard {
            pool: self.clone(),
            replica,
            _counted: self.metrics.count_replica(),
        }
    }

    /// Adds a worker that is ready.
    pub(crate) fn add_worker(self: &Arc<Self>, worker: Arc<Worker>) {
        {
            let mut state = self.state.lock();
            // Workers should report only once that they are ready, but their messages are not trusted.
            if state.ready.iter().any(|other| Arc::ptr_eq(other, &worker)) {
                return;
            }
            if let Some(is_expected) = state.replicas.get_mut(&worker.replica) {
                *is_expected = true;
            }
            state.starting.remove(&worker.replica);
            state.ready.push(worker);
            self.apply_reviews(&state);
        }
        self.publish_window();
        self.send_queue();
    }

    /// Removes a worker, so that it gets no further batches. It finishes those that it has.
    pub(crate) fn remove_worker(&self, worker: &Arc<Worker>) {
        {
            let mut state = self.state.lock();
            state.ready.retain(|other| !Arc::ptr_eq(other, worker));
            state.leaving.retain(|other| !Arc::ptr_eq(other, worker));
            self.apply_reviews(&state);
        }
        self.publish_window();
        if let Some(&owner) = worker.owner.get() {
            self.fail_sessions(owner);
        }
        // Without a ready worker, requests do not wait on this node.
        self.return_queue_if(|state| state.ready.is_empty() || state.is_closed());
    }

    /// Removes a worker that has exceeded its timeout or is stopping, and returns the credits of its batches.
    ///
    /// Without this worker, upstreams have fewer credits. If its batches kept theirs, none might be left for the other
    /// workers.
    pub(crate) fn pause_worker(&self, worker: &Arc<Worker>) {
        self.remove_worker(worker);
        worker.return_credits();
    }

    /// Lets no request wait for a replica whose start is delayed for an unknown time. Returns whether new ones have waited.
    pub(crate) fn stop_waiting_for(self: &Arc<Self>, replica: ReplicaId) -> bool {
        let was_starting = {
            let mut state = self.state.lock();
            state
                .replicas
                .entry(replica)
                .and_modify(|is_expected| *is_expected = false);
            state.starting.remove(&replica)
        };
        self.publish_window();
        self.update_suspects();
        was_starting
    }

    /// Lets new requests wait again, after [`Self::stop_waiting_for`].
    pub(crate) fn resume_waiting_for(&self, replica: ReplicaId) {
        self.state.lock().starting.insert(replica);
        self.publish_window();
    }

    /// Returns whether the stage has one replica, as far as this node knows.
    pub(crate) fn has_one_replica(&self) -> bool {
        let stage = self.spec.stage(self.stage.stage);
        stage.is_some_and(|stage| stage.replicas <= 1) && self.state.lock().replicas.len() == 1
    }

    /// Permits the replacement of one worker at a time. If the node has several replicas, another one must be ready.
    pub(crate) fn permit_replacement(self: &Arc<Self>, max_start: Duration) -> Option<ReplacementPermit> {
        let mut state = self.state.lock();
        let is_permitted = !state.is_replacing && (state.ready.len() > 1 || state.replicas.len() == 1);
        state.is_replacing |= is_permitted;
        is_permitted.then(|| ReplacementPermit {
            pool: self.clone(),
            max_start,
        })
    }
}

/// Counts a replica of the stage on this node, from its first start until it is removed.
pub(crate) struct ReplicaGuard {
    pool: Arc<Pool>,
    replica: ReplicaId,
    _counted: GaugeGuard,
}

impl ReplicaGuard {
    /// Sets whether the requests of upstreams wait for the next start of the replica. This lasts until it is ready.
    pub(crate) fn set_starting(&self, is_starting: bool) {
        let has_changed = if is_starting {
            self.pool.state.lock().starting.insert(self.replica)
        } else {
            self.pool.state.lock().starting.remove(&self.replica)
        };
        if has_changed {
            self.pool.publish_window();
        }
    }

    /// Records that the replica could not start. No request waits for it until it is ready.
    pub(crate) fn record_failed_start(&self) {
        self.pool.state.lock().replicas.insert(self.replica, false);
        self.pool.update_suspects();
    }
}

impl Drop for ReplicaGuard {
    fn drop(&mut self) {
        self.set_starting(false);
        self.pool.state.lock().replicas.remove(&self.replica);
        self.pool.health.outliers.lock().remove(self.replica);
        self.pool.update_suspects();
    }
}

/// Permission to replace a worker that has reached a limit or is broken. It lasts until the successor is ready.
///
/// If the stage has no other worker on this node, the stage still counts as ready during this time, but grants no credits.
/// Upstreams therefore send requests to other nodes or keep them in their queues, and do not reject them.
pub(crate) struct ReplacementPermit {
    pool: Arc<Pool>,
    /// Maximum time for the start of the successor. The permission ends after it.
    pub(crate) max_start: Duration,
}

impl Drop for ReplacementPermit {
    fn drop(&mut self) {
        self.pool.state.lock().is_replacing = false;
        self.pool.publish_window();
    }
}
