//! Implements openraft's log storage on a [`LogKv`].
//!
//! One thread performs all writes in order, and syncs each durable write before the next one. So a vote never becomes
//! durable before an earlier append, and syncs do not block the async runtime. Reads access the store directly, from
//! blocking threads.

use std::fmt::Debug;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use mosec_scheduler::state::{FormatError, Formats};
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, Entry, ErrorSubject, ErrorVerb, LogState, OptionalSend, RaftLogReader};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};

use super::blocking::Blocking;
use super::kv::{Change, KvError, LogKv, MetaKey, REMEDY};
use super::log_writer::{Job, run_as_task, run_on_thread};
use crate::raft::codec::{self, CodecError};
use crate::raft::{LogId, MemberId, StorageError, StorageIOError, TypeConfig, Vote, format_of};

/// Maximum total size of the entries in a replication request. The first entry is always sent, even if it is larger.
const REPLICATION_BYTES: usize = 1024 * 1024;

/// The cluster and member that a log belongs to. A log cannot be moved to another member or cluster, because its vote
/// and entries are promises that this member made to this cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub cluster_id: String,
    pub member: MemberId,
}

/// Why a log could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Kv(#[from] KvError),
    #[error("the log's owner is unreadable")]
    Owner(#[source] CodecError),
    #[error(
        "the log belongs to member {} of cluster {:?}, not to member {} of cluster {:?}",
        found.member, found.cluster_id, wanted.member, wanted.cluster_id
    )]
    OtherOwner { found: Owner, wanted: Owner },
    #[error("cannot read whether the member was in sync")]
    CatchingUp(#[source] CodecError),
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error("the log lacks the entries {from} to {to}: {REMEDY}")]
    Gap { from: u64, to: u64 },
    #[error("the directory `snapshots` lacks the snapshot with the entries up to {0}: {REMEDY}")]
    NoSnapshot(u64),
    #[error("cannot start the log's writer thread")]
    Thread(#[source] std::io::Error),
}

/// A handle to the log. Cheap to clone.
#[derive(Clone)]
pub struct LogStore {
    kv: Arc<dyn LogKv>,
    jobs: mpsc::Sender<Job>,
    blocking: Blocking,
    member: MemberId,
    /// Whether the member was not in sync yet when the log was opened.
    is_catching_up: bool,
    formats: Formats,
    /// The last log id that the snapshots on disk cover. If `None`, purges do not wait for snapshots.
    last_snapshot: Option<watch::Receiver<Option<LogId>>>,
}

impl LogStore {
    /// Opens the log in `kv`. Assigns it to `owner` if it is new.
    ///
    /// # Errors
    ///
    /// Returns an error if the log belongs to another member, has a gap, or contains entries in a format that this build
    /// does not support.
    pub fn open(kv: Arc<dyn LogKv>, owner: &Owner) -> Result<Self, OpenError> {
        Self::open_on(Blocking::Threads, kv, owner, Formats::BUILD, None)
    }

    /// Like [`LogStore::open`], but lets the caller choose where blocking work runs and which formats are supported.
    /// `last_snapshot` is the last log id that the snapshots on disk cover. A purge waits until the snapshots cover all
    /// entries that it deletes.
    pub fn open_on(
        blocking: Blocking,
        kv: Arc<dyn LogKv>,
        owner: &Owner,
        formats: Formats,
        last_snapshot: Option<watch::Receiver<Option<LogId>>>,
    ) -> Result<Self, OpenError> {
        match kv.meta(MetaKey::Owner)? {
            Some(record) => {
                let found: Owner = codec::decode(&record).map_err(OpenError::Owner)?;
                if found != *owner {
                    return Err(OpenError::OtherOwner {
                        found,
                        wanted: owner.clone(),
                    });
                }
            }
            None => {
                let record = codec::encode(owner).map_err(OpenError::Owner)?;
                let is_catching_up = codec::encode(&true).map_err(OpenError::CatchingUp)?;
                // The owner is written last, so that a log with an owner always contains the other value, too.
                kv.write(vec![
                    Change::PutMeta(MetaKey::CatchingUp, is_catching_up),
                    Change::PutMeta(MetaKey::Owner, record),
                ])?;
                kv.sync()?;
            }
        }
        check_entries(kv.as_ref(), formats)?;
        if let (Some(saved), Ok(Some(purged))) =
            (&last_snapshot, load_meta::<LogId>(kv.as_ref(), MetaKey::Purged))
            && saved.borrow().is_none_or(|saved| saved.index < purged.index)
        {
            return Err(OpenError::NoSnapshot(purged.index));
        }
        let is_catching_up = match kv.meta(MetaKey::CatchingUp)? {
            Some(record) => codec::decode(&record).map_err(OpenError::CatchingUp)?,
            // Logs of earlier builds do not contain this value.
            None => false,
        };
        // A small queue is enough, because openraft submits one write at a time.
        let (jobs, queue) = mpsc::channel(4);
        let writer = kv.clone();
        match &blocking {
            Blocking::Threads => {
                let thread = std::thread::Builder::new().name("raft-log".into());
                thread
                    .spawn(move || run_on_thread(writer.as_ref(), queue))
                    .map_err(OpenError::Thread)?;
            }
            Blocking::Inline(sync_delay) => {
                drop(tokio::spawn(run_as_task(writer, queue, sync_delay.clone())))
            }
        }
        Ok(Self {
            kv,
            jobs,
            blocking,
            member: owner.member,
            is_catching_up,
            formats,
            last_snapshot,
        })
    }

    /// Returns whether the member was not in sync yet when the log was opened. A member is not in sync from its first
    /// start with an empty store until [`LogStore::mark_in_sync`] is called.
    pub fn is_catching_up(&self) -> bool {
        self.is_catching_up
    }

    /// Records that the member is in sync. On return, the record and all earlier writes are durable.
    pub async fn mark_in_sync(&self) -> Result<(), StorageError> {
        let record = encode_record(&false, ErrorSubject::Store)?;
        let change = Change::PutMeta(MetaKey::CatchingUp, record);
        self.write(vec![change], true, ErrorSubject::Store).await
    }

    /// Returns the log's size on disk, in bytes. Blocks.
    pub fn disk_bytes(&self) -> Result<u64, KvError> {
        self.kv.disk_bytes()
    }

    async fn write(
        &self,
        changes: Vec<Change>,
        durable: bool,
        subject: ErrorSubject<MemberId>,
    ) -> Result<(), StorageError> {
        self.submit(changes, durable, None, subject).await
    }

    async fn submit(
        &self,
        changes: Vec<Change>,
        durable: bool,
        flushed: Option<LogFlushed<TypeConfig>>,
        subject: ErrorSubject<MemberId>,
    ) -> Result<(), StorageError> {
        let failed =
            |error: AnyError| StorageError::from(StorageIOError::new(subject, ErrorVerb::Write, error));
        let stopped = || AnyError::error("the log's writer thread has stopped");
        let (written, wait) = oneshot::channel();
        let job = Job {
            changes,
            durable,
            written,
            flushed,
        };
        match self.jobs.send(job).await {
            Ok(()) => match wait.await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(error)) => Err(failed(AnyError::new(&error))),
                Err(_) => Err(failed(stopped())),
            },
            Err(_) => Err(failed(stopped())),
        }
    }

    /// Reads from the store on a blocking thread.
    async fn read<T: Send + 'static>(
        &self,
        subject: ErrorSubject<MemberId>,
        read: impl FnOnce(&dyn LogKv) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let kv = self.kv.clone();
        let error = match self.blocking.run(move || read(kv.as_ref())).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => AnyError::new(&error),
            Err(panic) => panic,
        };
        Err(StorageIOError::new(subject, ErrorVerb::Read, error).into())
    }

    async fn read_meta<T: DeserializeOwned + Send + 'static>(
        &self,
        key: MetaKey,
    ) -> Result<Option<T>, StorageError> {
        let subject = match key {
            MetaKey::Vote => ErrorSubject::Vote,
            _ => ErrorSubject::Logs,
        };
        self.read(subject, move |kv| load_meta(kv, key)).await
    }

    async fn read_entries(
        &self,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<Entry<TypeConfig>>, StorageError> {
        let formats = self.formats;
        let read = move |kv: &dyn LogKv| {
            let records = kv.entries(range, max_bytes)?;
            records
                .into_iter()
                .map(|(index, record)| decode_entry(formats, index, &record))
                .collect()
        };
        self.read(ErrorSubject::Logs, read).await
    }
}

/// Why a record could not be read.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Kv(#[from] KvError),
    #[error("log entry {index} is unreadable: {problem}; {REMEDY}")]
    Entry { index: u64, problem: CodecError },
    #[error("log entry {index} contains entry {found}: {REMEDY}")]
    Misplaced { index: u64, found: u64 },
    #[error("the log's {key} is unreadable: {problem}; {REMEDY}")]
    Meta { key: &'static str, problem: CodecError },
}

/// Returns an error if the log has a gap, or entries in a format that this build does not support.
fn check_entries(kv: &dyn LogKv, formats: Formats) -> Result<(), OpenError> {
    let mut from = 0;
    // Entries that an interrupted purge has left do not count. An unreadable value is reported when openraft reads it.
    let purged = load_meta::<LogId>(kv, MetaKey::Purged);
    let mut expected = purged.map_or(u64::MAX, |purged| {
        purged.map_or(0, |id| id.index.saturating_add(1))
    });
    loop {
        let records = kv.entries(from..u64::MAX, REPLICATION_BYTES)?;
        let Some((last, _)) = records.last() else {
            return Ok(());
        };
        from = last.saturating_add(1);
        for (index, record) in &records {
            if *index > expected {
                return Err(OpenError::Gap {
                    from: expected,
                    to: index - 1,
                });
            }
            expected = expected.max(index.saturating_add(1));
            // Damaged entries are reported when they are read.
            if let Ok((format, _)) = codec::check(record) {
                formats.can_read(format)?;
            }
        }
    }
}

fn decode_entry(formats: Formats, index: u64, record: &[u8]) -> Result<Entry<TypeConfig>, ReadError> {
    let entry: Entry<TypeConfig> =
        codec::decode_as(formats, record).map_err(|problem| ReadError::Entry { index, problem })?;
    match entry.log_id.index {
        found if found == index => Ok(entry),
        found => Err(ReadError::Misplaced { index, found }),
    }
}

fn load_meta<T: DeserializeOwned>(kv: &dyn LogKv, key: MetaKey) -> Result<Option<T>, ReadError> {
    let Some(record) = kv.meta(key)? else {
        return Ok(None);
    };
    codec::decode(&record).map_err(|problem| ReadError::Meta {
        key: key.name(),
        problem,
    })
}

/// Returns the vote to use after a restart. If `member` was the leader, the vote is no longer marked as committed, so
/// that the member must be elected again.
///
/// Otherwise, openraft would let the member continue as the leader of the same term. But after a restart, it does not
/// know which entries are committed, and only a new term would show this. Until then, reads could miss writes that it
/// had acknowledged.
fn without_leadership(mut vote: Vote, member: MemberId) -> Vote {
    if vote.leader_id.voted_for() == Some(member) {
        vote.committed = false;
    }
    vote
}

/// Converts `bounds` to a half-open range of indexes.
fn to_index_range(bounds: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match bounds.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match bounds.end_bound() {
        Bound::Included(&last) => last.saturating_add(1),
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

fn encode_record<T: Serialize>(value: &T, subject: ErrorSubject<MemberId>) -> Result<Vec<u8>, StorageError> {
    map_encode_error(codec::encode(value), subject)
}

fn map_encode_error(
    record: Result<Vec<u8>, CodecError>,
    subject: ErrorSubject<MemberId>,
) -> Result<Vec<u8>, StorageError> {
    record.map_err(|error| StorageIOError::new(subject, ErrorVerb::Write, AnyError::new(&error)).into())
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<TypeConfig>>, StorageError> {
        self.read_entries(to_index_range(&range), usize::MAX).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry<TypeConfig>>, StorageError> {
        let entries = self.read_entries(start..end, REPLICATION_BYTES).await?;
        // If a follower is new or has lost entries, openraft may request entries that have just been purged.
        // Returning only the remaining entries would leave a gap in the follower's log. With an empty result,
        // openraft sends a heartbeat and then checks again what the follower needs.
        let includes_start = entries.first().is_some_and(|first| first.log_id.index == start);
        Ok(if includes_start { entries } else { Vec::new() })
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let formats = self.formats;
        let read = move |kv: &dyn LogKv| {
            let purged: Option<LogId> = load_meta(kv, MetaKey::Purged)?;
            let last = kv
                .last_entry()?
                .map(|(index, record)| decode_entry(formats, index, &record))
                .transpose()?;
            // After a crash during a purge, the last remaining entry may be older than the last purged one.
            let last = last.map(|entry| entry.log_id).max(purged);
            Ok(LogState {
                last_purged_log_id: purged,
                last_log_id: last,
            })
        };
        self.read(ErrorSubject::Logs, read).await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let record = encode_record(vote, ErrorSubject::Vote)?;
        self.write(
            vec![Change::PutMeta(MetaKey::Vote, record)],
            true,
            ErrorSubject::Vote,
        )
        .await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let vote: Option<Vote> = self.read_meta(MetaKey::Vote).await?;
        Ok(vote.map(|vote| without_leadership(vote, self.member)))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let record = encode_record(&committed, ErrorSubject::Logs)?;
        // Not synced, because an older value is also correct. It only delays the application of some entries after a
        // restart.
        self.write(
            vec![Change::PutMeta(MetaKey::Committed, record)],
            false,
            ErrorSubject::Logs,
        )
        .await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        let committed: Option<Option<LogId>> = self.read_meta(MetaKey::Committed).await?;
        Ok(committed.flatten())
    }

    async fn append<I>(&mut self, entries: I, flushed: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut changes = Vec::new();
        for entry in entries {
            let subject = ErrorSubject::Log(entry.log_id);
            let record = map_encode_error(codec::encode_as(format_of(&entry), &entry), subject)?;
            changes.push(Change::PutEntry(entry.log_id.index, record));
        }
        self.submit(changes, true, Some(flushed), ErrorSubject::Logs)
            .await
    }

    async fn truncate(&mut self, from: LogId) -> Result<(), StorageError> {
        self.write(
            vec![Change::DropEntries(from.index..u64::MAX)],
            true,
            ErrorSubject::Logs,
        )
        .await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), StorageError> {
        // openraft may purge entries while the state machine is still saving a snapshot from the leader. Waiting for
        // the snapshot cannot cause a deadlock, because the state machine runs on another task.
        if let Some(last_snapshot) = &mut self.last_snapshot {
            let covered = last_snapshot
                .wait_for(|last_snapshot| *last_snapshot >= Some(upto))
                .await;
            if covered.is_err() {
                let stopped = AnyError::error("the state machine stopped before it had saved its snapshot");
                return Err(StorageIOError::new(ErrorSubject::Logs, ErrorVerb::Delete, stopped).into());
            }
        }
        // The purge is recorded durably before the entries are deleted, so that a crash cannot leave a gap in the
        // log.
        let record = encode_record(&upto, ErrorSubject::Logs)?;
        self.write(
            vec![Change::PutMeta(MetaKey::Purged, record)],
            true,
            ErrorSubject::Logs,
        )
        .await?;
        self.write(
            vec![Change::DropEntries(0..upto.index.saturating_add(1))],
            false,
            ErrorSubject::Logs,
        )
        .await
    }
}

#[cfg(test)]
mod tests;
