//! Stores bundles as files, each named by its id.
//!
//! A bundle's age is the time since its file was modified.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use mosec_files::durable;
use mosec_types::BundleId;
use parking_lot::Mutex;

use super::store::{BundleStore, StoreError, StoredBundle, verify_hash};

/// Space that bundles leave for the log and its snapshots, without which the member stops.
const RESERVE_BYTES: u64 = 256 << 20;
/// Smaller bundles may use half of the reserve, so that code can still be deployed after model files have filled the disk.
const SMALL_BYTES: u64 = 1 << 20;

/// A directory of bundles.
pub(crate) struct BundleFiles {
    dir: PathBuf,
    /// Held while an age is reset, and from the check of an age to the deletion.
    ages: Mutex<()>,
}

impl BundleFiles {
    /// Opens or creates the directory, and deletes the temporary files of interrupted writes.
    pub(crate) fn open(dir: &Path) -> Result<Self, StoreError> {
        let this = Self {
            dir: dir.to_owned(),
            ages: Mutex::default(),
        };
        durable::create_dir(dir).map_err(|source| io_error(dir, source))?;
        for name in this
            .file_names()?
            .iter()
            .filter(|name| name.ends_with(durable::TEMPORARY_SUFFIX))
        {
            let path = dir.join(name);
            fs::remove_file(&path).map_err(|source| io_error(&path, source))?;
        }
        Ok(this)
    }

    fn path(&self, id: &BundleId) -> PathBuf {
        self.dir.join(id.to_string())
    }

    fn age(&self, id: &BundleId) -> Result<Option<Duration>, StoreError> {
        let path = self.path(id);
        match fs::metadata(&path).and_then(|found| found.modified()) {
            // If the clock was set back, the file counts as new.
            Ok(changed) => Ok(Some(changed.elapsed().unwrap_or_default())),
            Err(missing) if missing.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(io_error(&path, source)),
        }
    }

    fn check_space(&self, size: u64) -> Result<(), StoreError> {
        // Some file systems do not report their size.
        let Some(disk) = rustix::fs::statvfs(&self.dir)
            .ok()
            .filter(|disk| disk.f_blocks > 0)
        else {
            return Ok(());
        };
        let [total, free] = [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        let reserve = RESERVE_BYTES.min(total / 4) / if size < SMALL_BYTES { 2 } else { 1 };
        if free < size + reserve {
            return Err(StoreError::Full {
                dir: self.dir.clone(),
                reserve_mib: reserve >> 20,
            });
        }
        Ok(())
    }

    fn file_names(&self) -> Result<Vec<String>, StoreError> {
        let list = || -> io::Result<Vec<_>> {
            let names =
                fs::read_dir(&self.dir)?.map(|item| Ok(item?.file_name().to_string_lossy().into_owned()));
            names.collect()
        };
        list().map_err(|source| io_error(&self.dir, source))
    }
}

impl BundleStore for BundleFiles {
    fn put(&self, id: &BundleId, bytes: &Bytes) -> Result<(), StoreError> {
        verify_hash(id, bytes)?;
        // Otherwise, a deletion could see the age of an earlier copy, and then remove the new one.
        if !self.touch(id).unwrap_or(false) {
            self.check_space(bytes.len() as u64)?;
        }
        let path = self.path(id);
        durable::write(&path, bytes).map_err(|source| io_error(&path, source))
    }

    fn read(&self, id: &BundleId) -> Result<Option<Bytes>, StoreError> {
        let path = self.path(id);
        let bytes = match fs::read(&path) {
            Ok(bytes) => Bytes::from(bytes),
            Err(missing) if missing.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(io_error(&path, source)),
        };
        match verify_hash(id, &bytes) {
            Ok(()) => Ok(Some(bytes)),
            Err(damage) => {
                tracing::warn!(path = %path.display(), error = %damage, "removing a damaged code bundle");
                self.remove(id, Duration::ZERO)?;
                Ok(None)
            }
        }
    }

    fn touch(&self, id: &BundleId) -> Result<bool, StoreError> {
        let path = self.path(id);
        let _ages = self.ages.lock();
        let touched = File::options()
            .append(true)
            .open(&path)
            .and_then(|file| file.set_modified(SystemTime::now()));
        match touched {
            Ok(()) => Ok(true),
            Err(missing) if missing.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(io_error(&path, source)),
        }
    }

    fn list(&self) -> Result<Vec<StoredBundle>, StoreError> {
        let mut stored = Vec::new();
        for name in self.file_names()? {
            // Other files do not belong to this store.
            let Ok(id) = name.parse::<BundleId>() else {
                continue;
            };
            stored.extend(self.age(&id)?.map(|age| StoredBundle { id, age }));
        }
        stored.sort_by_key(|stored| stored.id);
        Ok(stored)
    }

    fn remove(&self, id: &BundleId, min_age: Duration) -> Result<bool, StoreError> {
        let _ages = self.ages.lock();
        if self.age(id)?.is_none_or(|age| age < min_age) {
            return Ok(false);
        }
        let path = self.path(id);
        match fs::remove_file(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => Err(io_error(&path, source)),
            _ => Ok(true),
        }
    }
}

fn io_error(path: &Path, source: io::Error) -> StoreError {
    StoreError::Io {
        path: path.to_owned(),
        source,
    }
}
