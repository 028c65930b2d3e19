//! Syncs and checks the files in which sled 0.34 stores pages above 128 KiB. sled itself never syncs them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use mosec_files::durable;

/// The directory of blobs.
pub(super) struct Blobs {
    dir: PathBuf,
    /// The size of each file when it was synced. A file has grown if a thread was still writing it then.
    synced: BTreeMap<PathBuf, u64>,
}

impl Blobs {
    pub(super) fn of_store(dir: &Path) -> Self {
        Self {
            dir: dir.join("blobs"),
            synced: BTreeMap::new(),
        }
    }

    /// Syncs the files that are new since the last call.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        let files = self.files()?;
        let mut has_new_files = false;
        for (path, size) in &files {
            if self.synced.get(path) != Some(size) {
                unless_deleted(durable::sync(path))?;
                has_new_files = true;
            }
        }
        if has_new_files {
            durable::sync(&self.dir)?;
        }
        self.synced = files;
        Ok(())
    }

    /// Returns a file whose content does not match its checksum, if there is one.
    pub(super) fn find_damaged(&self) -> io::Result<Option<PathBuf>> {
        for path in self.files()?.into_keys() {
            let bytes = fs::read(&path)?;
            let parts = bytes.split_first_chunk();
            if parts
                .is_none_or(|(checksum, content)| u32::from_le_bytes(*checksum) != crc32fast::hash(content))
            {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    /// Returns the paths and sizes of all files.
    fn files(&self) -> io::Result<BTreeMap<PathBuf, u64>> {
        let mut files = BTreeMap::new();
        for entry in unless_deleted(fs::read_dir(&self.dir))?.into_iter().flatten() {
            let entry = entry?;
            files.extend(unless_deleted(entry.metadata())?.map(|metadata| (entry.path(), metadata.len())));
        }
        Ok(files)
    }
}

/// Returns `None` if a file does not exist. A thread of sled deletes blobs that were replaced.
pub(super) fn unless_deleted<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
