//! Writes the changes that [`super::log_store`] submits to the store, in order.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::storage::LogFlushed;
use tokio::sync::{mpsc, oneshot};

use super::blocking::SyncDelay;
use super::kv::{Change, KvError, LogKv};
use crate::raft::TypeConfig;

/// Syncs that take longer cause a warning. Slightly more than the default heartbeat interval.
const SLOW_SYNC: Duration = Duration::from_millis(200);

/// A write request.
pub(crate) struct Job {
    pub(crate) changes: Vec<Change>,
    /// Whether the changes must be synced to disk. Always `true` for appends.
    pub(crate) durable: bool,
    /// Receives the result. For durable changes without `flushed`, it is sent after the sync. Otherwise, it is sent
    /// as soon as the changes can be read.
    pub(crate) written: oneshot::Sender<Result<(), KvError>>,
    /// Called after the sync. Only set for appends.
    pub(crate) flushed: Option<LogFlushed<TypeConfig>>,
}

/// Runs jobs one after another until all senders are dropped. Blocks.
pub(crate) fn run_on_thread(kv: &dyn LogKv, mut queue: mpsc::Receiver<Job>) {
    while let Some(job) = queue.blocking_recv() {
        if let Some(pending_sync) = job.write(kv) {
            pending_sync.sync(kv);
        }
    }
}

/// Like [`run_on_thread`], but runs as a task.
pub(crate) async fn run_as_task(kv: Arc<dyn LogKv>, mut queue: mpsc::Receiver<Job>, sync_delay: SyncDelay) {
    while let Some(job) = queue.recv().await {
        if let Some(pending_sync) = job.write(kv.as_ref()) {
            sync_delay().await;
            pending_sync.sync(kv.as_ref());
        }
    }
}

/// A write that must still be synced. Contains the receiver of the result.
enum PendingSync {
    Append(LogFlushed<TypeConfig>),
    Change(oneshot::Sender<Result<(), KvError>>),
}

impl Job {
    /// Writes the changes. Returns `Some` if a sync must follow.
    fn write(self, kv: &dyn LogKv) -> Option<PendingSync> {
        let result = kv.write(self.changes);
        match (self.flushed, result) {
            // During an append, openraft continues as soon as it can read the entries. It acknowledges them after the
            // sync.
            (Some(flushed), Ok(())) => {
                drop(self.written.send(Ok(())));
                Some(PendingSync::Append(flushed))
            }
            (Some(flushed), Err(error)) => {
                flushed.log_io_completed(Err(io_error(&error)));
                drop(self.written.send(Err(error)));
                None
            }
            (None, Ok(())) if self.durable => Some(PendingSync::Change(self.written)),
            (None, result) => {
                drop(self.written.send(result));
                None
            }
        }
    }
}

impl PendingSync {
    fn sync(self, kv: &dyn LogKv) {
        let result = sync(kv);
        match self {
            Self::Append(flushed) => flushed.log_io_completed(result.map_err(|error| io_error(&error))),
            Self::Change(written) => drop(written.send(result)),
        }
    }
}

/// Syncs the store. Warns if the disk is too slow for Raft's timers, because members may then replace a healthy
/// leader.
fn sync(kv: &dyn LogKv) -> Result<(), KvError> {
    let started = Instant::now();
    let result = kv.sync();
    let took = started.elapsed();
    if took > SLOW_SYNC {
        tracing::warn!(
            took_ms = took.as_millis(),
            "slow disk: syncing the Raft log took too long"
        );
    }
    result
}

/// Converts a store error and its cause to the type that openraft's callback expects.
fn io_error(error: &KvError) -> std::io::Error {
    let cause = std::error::Error::source(error)
        .map(|cause| format!(": {cause}"))
        .unwrap_or_default();
    std::io::Error::other(format!("{error}{cause}"))
}
