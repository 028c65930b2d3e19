//! A simulated disk that loses unsynced data on a power failure and rejects writes of stopped processes.

use std::sync::Arc;

use mosec_control_plane::raft::store::kv::{Change, KvError, LogKv, MetaKey};
use mosec_control_plane::raft::store::memory_kv::MemoryKv;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use std::ops::Range;

/// A deliberate disk error that the checker must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DiskError {
    #[default]
    None,
    /// Syncing has no effect.
    IgnoresSync,
    /// Syncing deletes votes.
    ForgetsVotes,
}

/// One member's disk. Clones share the data.
#[derive(Clone, Default)]
pub struct Disk {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    /// Increases when a process opens the disk and when it stops, so that stores of earlier processes fail.
    generation: u64,
    /// Data that survives a power failure.
    synced: Vec<Change>,
    /// Data that a power failure may destroy, in the order of the writes.
    unsynced: Vec<Change>,
    error: DiskError,
}

impl Disk {
    pub fn new(disk_error: DiskError) -> Self {
        let disk = Self::default();
        disk.inner.lock().error = disk_error;
        disk
    }

    /// Opens the disk for a new process. Stores that were opened earlier fail from now on.
    pub fn open(&self) -> Arc<dyn LogKv> {
        let mut inner = self.inner.lock();
        inner.generation += 1;
        let (generation, cache) = (inner.generation, MemoryKv::default());
        let kept = inner.synced.iter().chain(&inner.unsynced).cloned().collect();
        // The store is in memory, so writing cannot fail.
        drop(cache.write(kept));
        Arc::new(Store {
            disk: self.clone(),
            generation,
            cache,
        })
    }

    /// Simulates a power failure. A random part of the unsynced data survives, because disks also write data
    /// that is not synced yet.
    pub fn lose_power(&self, rng: &mut StdRng) {
        let mut inner = self.inner.lock();
        inner.generation += 1;
        let kept_changes = rng.random_range(0..=inner.unsynced.len());
        // If syncing has no effect, nothing survives.
        let kept_changes = if inner.error == DiskError::IgnoresSync {
            0
        } else {
            kept_changes
        };
        inner.unsynced.truncate(kept_changes);
        let kept = std::mem::take(&mut inner.unsynced);
        let disk_error = inner.error;
        inner
            .synced
            .extend(kept.into_iter().filter(|change| is_stored(disk_error, change)));
    }

    /// Stops the process that uses the disk. No data is lost, because the machine keeps running.
    pub fn stop_process(&self) {
        self.inner.lock().generation += 1;
    }

    /// Replaces the disk by an empty one.
    pub fn wipe(&self) {
        let mut inner = self.inner.lock();
        inner.generation += 1;
        inner.synced.clear();
        inner.unsynced.clear();
    }
}

/// Returns whether the disk stores a change despite its error.
fn is_stored(disk_error: DiskError, change: &Change) -> bool {
    !(disk_error == DiskError::ForgetsVotes && matches!(change, Change::PutMeta(MetaKey::Vote, _)))
}

/// One process's access to the disk.
struct Store {
    disk: Disk,
    /// The disk's generation when the process opened it. If the disk has another one now, the process has stopped.
    generation: u64,
    cache: MemoryKv,
}

impl Store {
    /// Returns an error if the process has stopped.
    fn lock(&self) -> Result<parking_lot::MutexGuard<'_, Inner>, KvError> {
        let inner = self.disk.inner.lock();
        if inner.generation == self.generation {
            Ok(inner)
        } else {
            Err(std::io::Error::other("the process has stopped").into())
        }
    }
}

impl LogKv for Store {
    fn write(&self, changes: Vec<Change>) -> Result<(), KvError> {
        let mut inner = self.lock()?;
        inner.unsynced.extend(changes.iter().cloned());
        self.cache.write(changes)
    }

    fn sync(&self) -> Result<(), KvError> {
        let mut inner = self.lock()?;
        if inner.error == DiskError::IgnoresSync {
            return Ok(());
        }
        let (disk_error, written) = (inner.error, std::mem::take(&mut inner.unsynced));
        inner
            .synced
            .extend(written.into_iter().filter(|change| is_stored(disk_error, change)));
        Ok(())
    }

    fn entries(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<(u64, Vec<u8>)>, KvError> {
        drop(self.lock()?);
        self.cache.entries(range, max_bytes)
    }

    fn last_entry(&self) -> Result<Option<(u64, Vec<u8>)>, KvError> {
        drop(self.lock()?);
        self.cache.last_entry()
    }

    fn meta(&self, key: MetaKey) -> Result<Option<Vec<u8>>, KvError> {
        drop(self.lock()?);
        self.cache.meta(key)
    }

    fn disk_bytes(&self) -> Result<u64, KvError> {
        Ok(0)
    }
}
