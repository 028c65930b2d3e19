//! Records outside of sled how far the log was synced, because sled opens a damaged log as a shorter one.
//!
//! The file contains the index after the last synced entry (8 bytes, little endian) and a CRC-32 (4 bytes). The index may
//! be too low, but never too high. So only a decrease must be synced, and appends need no second sync.
//!
//! Earlier releases change the log without updating this file. The checksum therefore also covers the name of sled's
//! index file, `snap.*`, which changes whenever a process opens the log after a write.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use mosec_files::durable;

use super::blobs::unless_deleted;

pub(super) struct SyncedEnd {
    file: File,
    index_name: Vec<u8>,
    end: u64,
}

impl SyncedEnd {
    pub(super) fn path(dir: &Path) -> PathBuf {
        dir.join("synced-end")
    }

    /// Returns the recorded index, or `None` if the store is new or an earlier release has used it last. Must be called
    /// before sled opens the store.
    pub(super) fn read(dir: &Path) -> io::Result<Option<u64>> {
        let bytes = unless_deleted(fs::read(Self::path(dir)))?.unwrap_or_default();
        let end = bytes.first_chunk().map(|end| u64::from_le_bytes(*end));
        let index_name = index_name(dir)?;
        Ok(end.filter(|&end| bytes == encode(end, &index_name)))
    }

    /// Must be called after sled has opened the store.
    pub(super) fn create(dir: &Path, end: u64) -> io::Result<Self> {
        let (path, index_name) = (Self::path(dir), index_name(dir)?);
        durable::write(&path, &encode(end, &index_name))?;
        let file = File::options().write(true).open(path)?;
        Ok(Self {
            file,
            index_name,
            end,
        })
    }

    /// Records that all entries below `end` are synced.
    pub(super) fn raise(&mut self, end: u64) -> io::Result<()> {
        if end > self.end {
            self.file.write_all_at(&encode(end, &self.index_name), 0)?;
            self.end = end;
        }
        Ok(())
    }

    /// Records that the entries from `end` on are about to be deleted.
    pub(super) fn lower(&mut self, end: u64) -> io::Result<()> {
        if end < self.end {
            self.file.write_all_at(&encode(end, &self.index_name), 0)?;
            self.file.sync_data()?;
            self.end = end;
        }
        Ok(())
    }
}

fn encode(end: u64, index_name: &[u8]) -> Vec<u8> {
    let end = end.to_le_bytes();
    let checksum = crc32fast::hash(&[&end, index_name].concat());
    [&end[..], &checksum.to_le_bytes()].concat()
}

/// Returns the name of sled's newest index file. Empty if there is none.
fn index_name(dir: &Path) -> io::Result<Vec<u8>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().into_encoded_bytes()));
    let names = names.collect::<io::Result<Vec<_>>>()?.into_iter();
    Ok(names
        .filter(|name| name.starts_with(b"snap."))
        .max()
        .unwrap_or_default())
}
