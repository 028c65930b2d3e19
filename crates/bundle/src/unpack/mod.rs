//! Unpacks a bundle into a directory.
//!
//! The content of the archive is not trusted. Its hash only proves that it is the requested bundle, not that it
//! is harmless.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Component, Path, PathBuf};

use mosec_files::durable;
use mosec_types::BundleId;
use tar::EntryType;

use crate::id::id_of;
use crate::limits::MAX_ENTRIES;
use crate::links::{self, LinkOutside};

/// Maximum size of an entry in the archive without its content: a header of 512 bytes, padding, and a long name with
/// its own header.
const MAX_ENTRY_OVERHEAD: u64 = 8 * 1024;

/// Error when unpacking a bundle.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UnpackError {
    #[error("the bundle is corrupt: expected the hash {expected}, found {found}")]
    Hash { expected: BundleId, found: BundleId },
    #[error("cannot read the bundle")]
    Read(#[source] io::Error),
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error(
        "this file system takes {name:?} for another name in its directory, for example by ignoring case: rename one"
    )]
    SameName { name: PathBuf },
    #[error("the bundle is invalid: the path {path:?} is outside the directory")]
    Outside { path: String },
    #[error("the bundle is invalid: {path:?} occurs twice, or its parent is not a directory of the bundle")]
    Misplaced { path: String },
    #[error("the bundle is invalid: {path:?} is not a file, directory or link")]
    Special { path: String },
    #[error(transparent)]
    LinkOutside(#[from] LinkOutside),
    #[error("the bundle unpacks to more than {limit} bytes")]
    TooLarge { limit: u64 },
    #[error("the bundle contains more than {MAX_ENTRIES} entries")]
    TooMany,
}

/// Unpacks a bundle into the new directory `to`.
///
/// The directory appears atomically, after all files have been synced to disk. `to` must not exist, but its
/// parent must. `max_bytes` limits the total size of the files.
///
/// # Errors
///
/// Returns an error if the bytes do not match `id`, the archive is invalid or too large, or the files cannot
/// be written. `to` then does not exist.
pub fn unpack(bytes: &[u8], id: &BundleId, to: &Path, max_bytes: u64) -> Result<(), UnpackError> {
    let found = id_of(bytes);
    if found != *id {
        return Err(UnpackError::Hash { expected: *id, found });
    }
    let parent = to.parent().unwrap_or(Path::new("."));
    let temporary = tempfile::Builder::new()
        .prefix(".unpacking-")
        .tempdir_in(parent)
        .map_err(|source| write_error(parent, source))?;
    let dir = temporary.path().join("dir");
    create_dir(&dir)?;
    let mut unpacker = Unpacker {
        root: dir.clone(),
        dirs: BTreeSet::from([PathBuf::new()]),
        files_and_links: BTreeSet::new(),
        links: BTreeMap::new(),
        remaining_bytes: max_bytes,
        max_bytes,
    };
    unpacker.extract(bytes)?;
    unpacker.create_links()?;
    unpacker.sync_dirs()?;
    fs::rename(&dir, to).map_err(|source| write_error(to, source))?;
    sync_dir(parent)
}

/// Writes the entries of a bundle to a directory.
struct Unpacker {
    root: PathBuf,
    /// Paths of the directories created so far, relative to `root`. The parent of each new entry must be one of them,
    /// so that no file is written through a link.
    dirs: BTreeSet<PathBuf>,
    /// Paths of the files and links read so far, relative to `root`.
    files_and_links: BTreeSet<PathBuf>,
    /// Links and their targets. They are checked and created after all other entries.
    links: BTreeMap<PathBuf, PathBuf>,
    remaining_bytes: u64,
    max_bytes: u64,
}

impl Unpacker {
    fn extract(&mut self, bytes: &[u8]) -> Result<(), UnpackError> {
        let decoder = zstd::Decoder::with_buffer(bytes).map_err(UnpackError::Read)?;
        // Limits the decompressed data, because the sizes in the headers may be wrong.
        let max_archive_bytes = self.max_bytes + MAX_ENTRY_OVERHEAD * MAX_ENTRIES as u64;
        let mut archive = tar::Archive::new(decoder.take(max_archive_bytes));
        for (count, entry) in archive.entries().map_err(UnpackError::Read)?.enumerate() {
            if count >= MAX_ENTRIES {
                return Err(UnpackError::TooMany);
            }
            self.add(entry.map_err(UnpackError::Read)?)?;
        }
        Ok(())
    }

    fn add(&mut self, mut entry: tar::Entry<'_, impl Read>) -> Result<(), UnpackError> {
        let raw_path = entry.path().map_err(UnpackError::Read)?.into_owned();
        let text = || raw_path.to_string_lossy().into_owned();
        let path = normalize(&raw_path).ok_or_else(|| UnpackError::Outside { path: text() })?;
        let parent = path.parent().unwrap_or(Path::new(""));
        let exists = self.dirs.contains(&path) || self.files_and_links.contains(&path);
        if exists || !self.dirs.contains(parent) {
            return Err(UnpackError::Misplaced { path: text() });
        }
        match entry.header().entry_type() {
            EntryType::Directory => {
                create_dir(&self.root.join(&path))?;
                self.dirs.insert(path);
            }
            EntryType::Symlink => {
                let target = entry.link_name().map_err(UnpackError::Read)?;
                let target = target.ok_or_else(|| UnpackError::Special { path: text() })?;
                self.links.insert(path.clone(), target.into_owned());
                self.files_and_links.insert(path);
            }
            EntryType::Regular => {
                let bytes = entry.size();
                let limit = self.max_bytes;
                self.remaining_bytes = self
                    .remaining_bytes
                    .checked_sub(bytes)
                    .ok_or(UnpackError::TooLarge { limit })?;
                let executable = entry.header().mode().map_err(UnpackError::Read)? & 0o100 != 0;
                self.write(&path, executable, &mut entry)?;
                self.files_and_links.insert(path);
            }
            _ => return Err(UnpackError::Special { path: text() }),
        }
        Ok(())
    }

    fn write(&self, path: &Path, executable: bool, content: &mut impl Read) -> Result<(), UnpackError> {
        let full = self.root.join(path);
        let mut options = OpenOptions::new();
        options.write(true).create_new(true);
        options.mode(if executable { 0o755 } else { 0o644 });
        let failed = |source| create_error(&full, source);
        let mut file = options.open(&full).map_err(failed)?;
        io::copy(content, &mut file).map_err(failed)?;
        file.sync_all().map_err(failed)
    }

    fn create_links(&self) -> Result<(), UnpackError> {
        links::check(&self.links)?;
        for (link, target) in &self.links {
            let full = self.root.join(link);
            std::os::unix::fs::symlink(target, &full).map_err(|source| create_error(&full, source))?;
        }
        Ok(())
    }

    /// Syncs the directories to disk. Files are synced when they are written.
    fn sync_dirs(&self) -> Result<(), UnpackError> {
        self.dirs
            .iter()
            .try_for_each(|dir| sync_dir(&self.root.join(dir)))
    }
}

/// Returns the path without `.` components, or `None` if it is empty, absolute or contains `..`.
fn normalize(path: &Path) -> Option<PathBuf> {
    let mut clean = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => clean.push(name),
            Component::CurDir => {}
            Component::ParentDir | Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    (!clean.as_os_str().is_empty()).then_some(clean)
}

fn create_dir(path: &Path) -> Result<(), UnpackError> {
    let created = DirBuilder::new().mode(0o755).create(path);
    created.map_err(|source| create_error(path, source))
}

fn sync_dir(dir: &Path) -> Result<(), UnpackError> {
    durable::sync(dir).map_err(|source| write_error(dir, source))
}

/// The directory is new, and no path occurs twice. So an existing entry has another spelling.
fn create_error(path: &Path, source: io::Error) -> UnpackError {
    match (source.kind(), path.file_name()) {
        (io::ErrorKind::AlreadyExists, Some(name)) => UnpackError::SameName { name: name.into() },
        _ => write_error(path, source),
    }
}

fn write_error(path: &Path, source: io::Error) -> UnpackError {
    UnpackError::Write {
        path: path.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests;
