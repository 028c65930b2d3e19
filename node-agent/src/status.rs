//! The status of each worker on this node, for heartbeats, and for programs that wait until the workers are ready.

use std::collections::BTreeMap;
use std::sync::Arc;

use mosec_types::{ReplicaId, StageKey, StartProgress, WorkerState, WorkerStatus, WorkerUsage};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The status of all workers. Clones share it.
#[derive(Clone)]
pub(crate) struct StatusBoard {
    workers: Arc<Mutex<BTreeMap<(StageKey, ReplicaId), WorkerStatus>>>,
    changes: watch::Sender<Vec<WorkerStatus>>,
}

impl StatusBoard {
    pub(crate) fn new() -> Self {
        Self {
            workers: Arc::default(),
            changes: watch::Sender::new(Vec::new()),
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Vec<WorkerStatus>> {
        self.changes.subscribe()
    }

    /// Causes a heartbeat, although no worker has changed.
    pub(crate) fn report_soon(&self) {
        self.changes.send_modify(|_| {});
    }

    /// Changes the status of a worker, and reports it. Creates the status if the worker is new.
    pub(crate) fn update(&self, stage: StageKey, replica: ReplicaId, change: impl FnOnce(&mut WorkerStatus)) {
        let mut workers = self.workers.lock();
        let status = workers.entry((stage, replica)).or_insert_with(|| WorkerStatus {
            stage,
            replica,
            state: WorkerState::Starting,
            pid: None,
            restarts: 0,
            failed_starts: 0,
            failing: None,
            flaky: false,
            warnings: Vec::new(),
            unused_gpus: Vec::new(),
            last_error: None,
            usage: None,
            start: None,
            rank: None,
        });
        let old_pid = status.pid;
        change(status);
        if status.pid != old_pid {
            status.usage = None;
            status.warnings.clear();
            status.unused_gpus.clear();
        }
        if !matches!(status.state, WorkerState::Starting | WorkerState::Replacing) {
            status.start = None;
        }
        self.changes.send_replace(workers.values().cloned().collect());
    }

    /// Sets the resource usage of the workers, by process ID. Receivers are not notified, because the usage changes all the
    /// time.
    pub(crate) fn set_usage(&self, usage: &BTreeMap<u32, WorkerUsage>) {
        let mut workers = self.workers.lock();
        for status in workers.values_mut() {
            status.usage = status.pid.and_then(|pid| usage.get(&pid).copied());
        }
        self.changes.send_if_modified(|states| {
            *states = workers.values().cloned().collect();
            false
        });
    }

    /// Sets the progress of a worker that starts. Receivers are not notified, as for the usage.
    pub(crate) fn set_start(&self, stage: StageKey, replica: ReplicaId, progress: StartProgress) {
        let mut workers = self.workers.lock();
        let Some(status) = workers.get_mut(&(stage, replica)) else {
            return;
        };
        status.start = Some(progress);
        self.changes.send_if_modified(|states| {
            if let Ok(at) = states.binary_search_by_key(&(stage, replica), |it| (it.stage, it.replica)) {
                states[at].clone_from(status);
            }
            false
        });
    }

    /// Returns the memory of a worker, if it has been measured.
    pub(crate) fn memory_of(&self, stage: StageKey, replica: ReplicaId) -> Option<u64> {
        let workers = self.workers.lock();
        Some(workers.get(&(stage, replica))?.usage?.memory_bytes)
    }

    pub(crate) fn remove(&self, stage: StageKey, replica: ReplicaId) {
        let mut workers = self.workers.lock();
        workers.remove(&(stage, replica));
        self.changes.send_replace(workers.values().cloned().collect());
    }
}
