//! Implements openraft's state machine: keeps the state in memory, publishes each change and saves snapshots.

use std::io::Cursor;
use std::sync::Arc;

use mosec_scheduler::state::{Formats, Model, Reply, apply};
use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{AnyError, Entry, EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::blocking::Blocking;
use super::snapshot::{SnapshotDir, SnapshotError, StoredSnapshot};
use crate::raft::codec::{self, CodecError};
use crate::raft::{
    LogId, SnapshotMeta, StorageError, StorageIOError, StoredMembership, TypeConfig, format_of,
};

/// Why the state could not be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("cannot load the snapshot's state")]
    State(#[source] CodecError),
}

/// Stores snapshots in files or, for tests, in memory.
pub enum Snapshots {
    Dir(SnapshotDir),
    Memory(Arc<Mutex<Option<StoredSnapshot>>>),
}

impl Snapshots {
    fn newest(&self) -> Result<Option<StoredSnapshot>, SnapshotError> {
        match self {
            Self::Dir(dir) => dir.newest(),
            Self::Memory(newest) => Ok(newest.lock().clone()),
        }
    }

    fn save(&self, snapshot: StoredSnapshot) -> Result<(), SnapshotError> {
        match self {
            Self::Dir(dir) => dir.save(&snapshot),
            Self::Memory(newest) => {
                let mut newest = newest.lock();
                // This member may still be building an older snapshot when it installs a newer one from the leader.
                if newest.as_ref().map(|newest| newest.meta.last_log_id) <= Some(snapshot.meta.last_log_id) {
                    *newest = Some(snapshot);
                }
                Ok(())
            }
        }
    }
}

/// The snapshots, and the last log id that the newest one covers.
struct Storage {
    /// Locked during reads and writes, because saving a snapshot deletes older ones, which another task may be
    /// reading.
    snapshots: Mutex<Snapshots>,
    last_snapshot: watch::Sender<Option<LogId>>,
}

impl Storage {
    fn save(&self, snapshot: StoredSnapshot) -> Result<(), AnyError> {
        let last = snapshot.meta.last_log_id;
        self.snapshots
            .lock()
            .save(snapshot)
            .map_err(|error| AnyError::new(&error))?;
        self.last_snapshot
            .send_modify(|last_snapshot| *last_snapshot = last.max(*last_snapshot));
        Ok(())
    }

    fn newest(&self) -> Result<Option<StoredSnapshot>, AnyError> {
        let newest = self.snapshots.lock().newest();
        newest.map_err(|error| AnyError::new(&error))
    }
}

/// The state and the last log entry that it includes.
#[derive(Clone, Default)]
struct State {
    last_applied: Option<LogId>,
    membership: StoredMembership,
    model: Arc<Model>,
}

pub struct StateMachine {
    state: State,
    storage: Arc<Storage>,
    published: watch::Sender<Arc<Model>>,
    blocking: Blocking,
    formats: Formats,
}

impl StateMachine {
    /// Restores the state from the newest snapshot. Blocks.
    ///
    /// The returned receiver gets the state after each change.
    pub fn open(snapshots: Snapshots) -> Result<(Self, watch::Receiver<Arc<Model>>), RestoreError> {
        Self::open_on(Blocking::Threads, snapshots, Formats::BUILD)
    }

    /// Like [`StateMachine::open`], but lets the caller choose where blocking work runs and which formats are
    /// supported.
    pub fn open_on(
        blocking: Blocking,
        snapshots: Snapshots,
        formats: Formats,
    ) -> Result<(Self, watch::Receiver<Arc<Model>>), RestoreError> {
        let state = match snapshots.newest()? {
            Some(StoredSnapshot { meta, state }) => {
                restore(formats, &meta, &state).map_err(RestoreError::State)?
            }
            None => State::default(),
        };
        let (published, receiver) = watch::channel(state.model.clone());
        let storage = Storage {
            snapshots: Mutex::new(snapshots),
            last_snapshot: watch::Sender::new(state.last_applied),
        };
        Ok((
            Self {
                state,
                storage: Arc::new(storage),
                published,
                blocking,
                formats,
            },
            receiver,
        ))
    }

    /// Returns a receiver of the last log id that the saved snapshots cover. The channel closes when the state
    /// machine stops.
    pub fn last_snapshot(&self) -> watch::Receiver<Option<LogId>> {
        self.storage.last_snapshot.subscribe()
    }

    fn apply_entry(&mut self, entry: Entry<TypeConfig>) -> Reply {
        self.state.last_applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Reply::Unchanged,
            EntryPayload::Normal(proposal) => {
                // The first command of a batch copies the state, because `published` shares it. Later commands change
                // the copy.
                apply(Arc::make_mut(&mut self.state.model), entry.log_id.index, proposal)
            }
            EntryPayload::Membership(membership) => {
                self.state.membership = StoredMembership::new(Some(entry.log_id), membership);
                Reply::Unchanged
            }
        }
    }

    fn publish(&self) {
        self.published.send_if_modified(|published| {
            let newer = !Arc::ptr_eq(published, &self.state.model);
            if newer {
                *published = self.state.model.clone();
            }
            newer
        });
    }
}

fn restore(formats: Formats, meta: &SnapshotMeta, state: &[u8]) -> Result<State, CodecError> {
    let model: Model = codec::decode_as(formats, state)?;
    formats.check(model.format)?;
    Ok(State {
        last_applied: meta.last_log_id,
        membership: meta.last_membership.clone(),
        model: Arc::new(model),
    })
}

/// Converts the result of blocking work for openraft. `error` adds the name of the failed operation.
fn to_storage_result<T>(
    done: Result<Result<T, AnyError>, AnyError>,
    error: impl FnOnce(AnyError) -> StorageIOError,
) -> Result<T, StorageError> {
    done.flatten().map_err(|cause| error(cause).into())
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok((self.state.last_applied, self.state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Reply>, StorageError>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut replies = Vec::new();
        for entry in entries {
            // An error stops this member. So it never applies a command, or an upgrade to a format, that its build
            // does not support.
            self.formats
                .can_read(format_of(&entry))
                .map_err(|error| StorageIOError::apply(entry.log_id, AnyError::new(&error)))?;
            replies.push(self.apply_entry(entry));
        }
        self.publish();
        Ok(replies)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            state: self.state.clone(),
            storage: self.storage.clone(),
            blocking: self.blocking.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let signature = meta.signature();
        let (meta, state) = (meta.clone(), snapshot.into_inner());
        let (storage, formats) = (self.storage.clone(), self.formats);
        let install = move || {
            let restored = restore(formats, &meta, &state).map_err(|error| AnyError::new(&error))?;
            storage.save(StoredSnapshot { meta, state })?;
            Ok(restored)
        };
        self.state = to_storage_result(self.blocking.run_synced(install).await, |cause| {
            StorageIOError::write_snapshot(Some(signature), cause)
        })?;
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let storage = self.storage.clone();
        let newest = to_storage_result(self.blocking.run(move || storage.newest()).await, |cause| {
            StorageIOError::read_snapshot(None, cause)
        })?;
        Ok(newest.map(|StoredSnapshot { meta, state }| Snapshot {
            meta,
            snapshot: Box::new(Cursor::new(state)),
        }))
    }
}

/// Builds a snapshot of the state at the time when the builder was created.
pub struct SnapshotBuilder {
    state: State,
    storage: Arc<Storage>,
    blocking: Blocking,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        let State {
            last_applied,
            membership,
            model,
        } = self.state.clone();
        let snapshot_id = last_applied.map_or_else(
            || "empty".to_owned(),
            |id| format!("{}-{}", id.leader_id, id.index),
        );
        let meta = SnapshotMeta {
            last_log_id: last_applied,
            last_membership: membership,
            snapshot_id,
        };
        let signature = meta.signature();
        let storage = self.storage.clone();
        let build = move || {
            let state = codec::encode_as(model.format, &*model).map_err(|error| AnyError::new(&error))?;
            let stored = StoredSnapshot { meta, state };
            // Must be durable before this returns, because openraft then purges the log entries that the snapshot
            // covers.
            storage.save(stored.clone())?;
            Ok(stored)
        };
        let built = to_storage_result(self.blocking.run_synced(build).await, |cause| {
            StorageIOError::write_snapshot(Some(signature), cause)
        })?;
        Ok(Snapshot {
            meta: built.meta,
            snapshot: Box::new(Cursor::new(built.state)),
        })
    }
}
