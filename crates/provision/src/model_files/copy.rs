//! Copies verified files for workers, so that their writes reach no others (ADR 80). All functions block.
//!
//! Workers can put links into a copy. It is therefore only created, compared and removed, and never repaired.

use std::fs::{self, File, Metadata};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use mosec_bundle::format_size;
use mosec_files::durable::parent;
use mosec_os::host;

use super::uploaded::{RESERVED_BYTES, VERIFIED_TIME};
use crate::code::{no_follow, space};

/// Bytes between two checks of the free space, and two reports.
const STEP_BYTES: u64 = 32 << 20;

/// Bytes that a comparison of two files reads at once.
const COMPARED_BYTES: usize = 256 << 10;

/// Part of the name of each copy. Copies are not synced to the disk, so those of an earlier boot may be incomplete.
pub(super) static BOOT: LazyLock<String> =
    LazyLock::new(|| host::boot_id().unwrap_or_else(|| rand::random::<u64>().to_string()));

/// The content of a view that a copy gets.
pub(super) struct Originals {
    view: PathBuf,
    /// Files, links and empty directories, by their paths in the view.
    entries: Vec<(PathBuf, Metadata)>,
}

impl Originals {
    /// Leaves out what workers have added to a snapshot while they used the view itself, such as the log of a database.
    pub(super) fn find(view: &Path, is_wanted: impl Fn(&Path) -> bool) -> io::Result<Self> {
        let (mut entries, mut remaining) = (Vec::new(), vec![PathBuf::new()]);
        while let Some(dir) = remaining.pop() {
            for entry in fs::read_dir(view.join(&dir))? {
                let entry = entry?;
                let name = dir.join(entry.file_name());
                let found = match entry.metadata() {
                    _ if !is_wanted(&name) => continue,
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    found => found?,
                };
                if found.is_dir() {
                    remaining.push(name.clone());
                }
                if is_verified(&found) || (!found.is_dir() && (found.nlink() > 1 || !is_pinned(&name))) {
                    entries.push((name, found));
                }
            }
        }
        let view = view.to_owned();
        Ok(Self { view, entries })
    }

    /// Returns whether there is a SQLite file in WAL mode. Even its readers create files beside it.
    pub(super) fn need_writes(&self) -> bool {
        self.pinned_files().any(|(name, _)| {
            let mut header = [0; 20];
            let read = File::open(self.view.join(name)).and_then(|file| file.read_exact_at(&mut header, 0));
            read.is_ok() && header.starts_with(b"SQLite format 3\0") && header[19] == 2
        })
    }

    /// Reads the files of `copy` that look unchanged. If one differs, [`Self::are_in`] reports it from now on.
    pub(super) fn mark_damaged(&self, copy: &Path) -> io::Result<()> {
        for (name, _) in self.pinned_files() {
            if let Ok(file) = no_follow::open_file(copy, name)
                && is_verified(&file.metadata()?)
                && !are_equal(&File::open(self.view.join(name))?, &file).unwrap_or(false)
            {
                return file.set_modified(UNIX_EPOCH);
            }
        }
        Ok(())
    }

    /// Returns whether `copy` has all pinned files, unchanged.
    pub(super) fn are_in(&self, copy: &Path) -> bool {
        self.pinned_files().all(|(name, original)| {
            let found = fs::symlink_metadata(copy.join(name));
            let is_readable = |found: &Metadata| found.mode() & 0o400 != 0;
            found.is_ok_and(|found| {
                found.len() == original.len() && is_verified(&found) && is_readable(&found)
            }) && !Self::has_new_log(copy, name)
        })
    }

    /// Returns whether a file has changes in a log beside it, as SQLite leaves them if its process is killed.
    fn has_new_log(copy: &Path, name: &Path) -> bool {
        let mut log = name.as_os_str().to_owned();
        log.push("-wal");
        fs::symlink_metadata(copy.join(log)).is_ok_and(|found| found.len() > 0 && !is_verified(&found))
    }

    /// Returns the space that the disk lacks for the rest of a copy, of which it has `done` bytes.
    pub(super) fn missing_bytes(&self, done: u64) -> io::Result<u64> {
        let space = space::measure(&self.view)?;
        Ok(needed_bytes(self.size(), space.headroom()).saturating_sub(space.free + done))
    }

    /// Creates the directory `copy`, or nothing. An error of `on_progress` cancels the work.
    pub(super) fn copy_to(
        &self,
        copy: &Path,
        on_progress: impl Fn(String) -> io::Result<()>,
    ) -> io::Result<()> {
        let new = tempfile::tempdir_in(parent(copy))?;
        let (size, mut done, mut next_check) = (self.size(), 0, 0);
        for (name, found) in &self.entries {
            let (from, to) = (self.view.join(name), new.path().join(name));
            fs::create_dir_all(if found.is_dir() { &to } else { parent(&to) })?;
            if found.is_symlink() {
                symlink(fs::read_link(from)?, to)?;
            } else if found.is_file() {
                let source = File::open(from)?;
                // A clone shares the blocks of the original until one of them changes, so it needs no space.
                let is_cloned = host::clone_file(&source, &to, found.mode())?;
                let mut target = File::options()
                    .read(true)
                    .write(!is_cloned)
                    .create_new(!is_cloned)
                    .mode(found.mode())
                    .open(to)?;
                for _ in 0..if is_cloned {
                    0
                } else {
                    found.len().div_ceil(STEP_BYTES)
                } {
                    if done >= next_check {
                        next_check = done + STEP_BYTES;
                        if self.missing_bytes(done)? > 0 {
                            return Err(rustix::io::Errno::NOSPC.into());
                        }
                        on_progress(format!(
                            "copying: {}% of {}",
                            done * 100 / size,
                            format_size(size)
                        ))?;
                    }
                    done += io::copy(&mut (&source).take(STEP_BYTES), &mut target)?;
                }
                if is_pinned(name) && !is_verified(&source.metadata()?) {
                    return Err(io::Error::other(format!("another process has changed {name:?}")));
                }
                target.set_modified(found.modified()?)?;
            }
        }
        fs::rename(new.path(), copy)
    }

    fn size(&self) -> u64 {
        self.entries.iter().map(|(_, found)| found.len()).sum()
    }

    fn pinned_files(&self) -> impl Iterator<Item = &(PathBuf, Metadata)> {
        self.entries
            .iter()
            .filter(|(name, found)| found.is_file() && is_pinned(name))
    }
}

/// Returns the free space that a copy of this size requires. It leaves the headroom of the disk and room for the download
/// of another version, unless it takes only a fifth of the free space.
fn needed_bytes(size: u64, headroom: u64) -> u64 {
    size + (size + headroom).min(4 * size).max(RESERVED_BYTES)
}

/// Returns whether `copy` begins with the content of `original`.
fn are_equal(original: &File, mut copy: &File) -> io::Result<bool> {
    let mut original = BufReader::with_capacity(COMPARED_BYTES, original);
    let mut found = vec![0; COMPARED_BYTES];
    loop {
        let expected = original.fill_buf()?;
        let length = expected.len();
        copy.read_exact(&mut found[..length])?;
        if length == 0 || *expected != found[..length] {
            return Ok(length == 0);
        }
        original.consume(length);
    }
}

fn is_pinned(name: &Path) -> bool {
    name.iter().take(2).any(|part| part == "snapshots")
}

fn is_verified(found: &Metadata) -> bool {
    found.modified().ok() == Some(UNIX_EPOCH + VERIFIED_TIME)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_has_exactly_the_verified_files_or_does_not_exist() -> io::Result<()> {
        let (view, copies) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let (root, copy) = (view.path().join("snapshots"), copies.path().join("copy"));
        fs::create_dir_all(root.join("unpacked"))?;
        for name in ["index", "index-wal", "unpacked/file"] {
            fs::write(root.join(name), name)?;
        }
        fs::hard_link(root.join("index"), view.path().join("blob"))?;
        let find = || Originals::find(view.path(), is_pinned);
        assert!(find()?.copy_to(&copy, |_| Ok(())).is_err());
        assert_eq!(fs::read_dir(&copies)?.count(), 0);

        File::open(root.join("index"))?.set_modified(UNIX_EPOCH + VERIFIED_TIME)?;
        find()?.copy_to(&copy, |_| Ok(()))?;
        assert_eq!(fs::read_dir(copy.join("snapshots"))?.count(), 1);
        for log in ["", "commit", ""] {
            fs::write(copy.join("snapshots/index-wal"), log)?;
            assert_eq!(find()?.are_in(&copy), log.is_empty());
        }
        fs::write(copy.join("snapshots/index"), "other")?;
        assert!(!find()?.are_in(&copy));
        assert_eq!(fs::read(root.join("index"))?, b"index");
        Ok(())
    }

    #[test]
    fn only_a_small_copy_may_use_the_headroom() {
        let needed_mib = [1, 1000, 30_000].map(|size| needed_bytes(size << 20, 20_000 << 20) >> 20);
        assert_eq!(needed_mib, [65, 5000, 80_000]);
    }
}
