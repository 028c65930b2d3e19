//! Temporary directories of long-running programs. If a program is killed, its next run removes the directory.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use tempfile::{NamedTempFile, TempDir};

/// The start of the name of each directory with a mark.
const COMMON_PREFIX: &str = "mosec-";

/// A directory that is locked while it is in use. Dropping this removes it.
#[derive(Debug)]
pub struct LockedDir {
    /// Also locked, because other hosts do not see the lock of a directory on NFS. There, it must be closed first.
    mark: Option<File>,
    dir: TempDir,
    /// systemd-tmpfiles does not clean a locked directory.
    _lock: File,
}

impl LockedDir {
    /// Removes the directories that this function has created for killed processes of `user`, and creates a new one.
    pub fn replace_abandoned(parent: &Path, prefix: &str, user: u32) -> io::Result<Self> {
        debug_assert!(prefix.starts_with(COMMON_PREFIX));
        // Earlier releases write and remove no mark, but hold `lock` if they have been given the directory for their data.
        remove_unlocked(parent, prefix, user, |dir| {
            is_abandoned(dir) && is_free(&dir.join("lock"))
        });
        // The umask decides, because an engine may read its code as another user.
        let mut new = Self::create(parent, prefix, 0o777)?;
        let mark = NamedTempFile::new_in(new.path())?;
        if mark.as_file().try_lock().is_ok() {
            new.mark = Some(mark.persist(mark_of(new.path()))?);
        }
        Ok(new)
    }

    /// Creates a directory without a mark, for callers of [`remove_unlocked`].
    pub fn create(parent: &Path, prefix: &str, mode: u32) -> io::Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix(prefix)
            .permissions(Permissions::from_mode(mode))
            .tempdir_in(parent)?;
        let (mark, lock) = (None, File::open(dir.path())?);
        // Some network file systems cannot lock directories.
        let _ = lock.try_lock();
        Ok(Self {
            mark,
            dir,
            _lock: lock,
        })
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Like dropping, but reports errors.
    pub fn close(self) -> io::Result<()> {
        drop(self.mark);
        self.dir.close()
    }
}

/// Tries to remove the directories of `user` that have the prefix, meet the condition and are not locked.
pub fn remove_unlocked(parent: &Path, prefix: &str, user: u32, condition: impl Fn(&Path) -> bool) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(prefix)
            && entry.metadata().is_ok_and(|it| it.is_dir() && it.uid() == user)
            && condition(&entry.path())
            && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok())
        {
            let _ = crate::tree::remove(&entry.path());
        }
    }
}

/// If `path` is in an abandoned directory, removes the mark and returns that directory.
pub(crate) fn keep_abandoned(path: &Path) -> io::Result<Option<PathBuf>> {
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let Some(dir) = path.ancestors().find(|dir| is_abandoned(dir)) else {
        return Ok(None);
    };
    match fs::remove_file(mark_of(dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(Some(dir.to_owned())),
    }
}

fn is_abandoned(dir: &Path) -> bool {
    let (name, mark) = (dir.file_name().unwrap_or_default(), mark_of(dir));
    name.to_string_lossy().starts_with(COMMON_PREFIX)
        && mark.metadata().is_ok_and(|it| it.is_file() && it.len() == 0)
        && is_free(&mark)
}

fn is_free(file: &Path) -> bool {
    matches!(crate::lock::try_lock(file), Ok(Some(_)))
}

/// The mark has the name of its directory, so a directory that a user has copied or renamed is kept.
fn mark_of(dir: &Path) -> PathBuf {
    dir.join(dir.file_name().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abandoned_directories_of_this_user_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let user = root.path().metadata().unwrap().uid();
        let start = |user| LockedDir::replace_abandoned(root.path(), "mosec-", user).unwrap();
        let live = start(user);
        let [killed, reused, moved] = [user; 3].map(start).map(|it| it.dir.keep());
        let _lock = crate::lock::try_lock(&reused.join("lock")).unwrap();
        let [earlier, saved] = ["mosec-earlier", "mosec-saved"].map(|name| root.path().join(name));
        fs::create_dir(&earlier).unwrap();
        fs::rename(&moved, &saved).unwrap();
        std::os::unix::fs::symlink(&saved, &moved).unwrap();
        start(user ^ 1).close().unwrap();
        assert!(killed.exists());
        start(user).close().unwrap();
        assert!(!killed.exists() && live.path().exists());
        assert_eq!([reused, earlier, saved, moved].map(|it| it.exists()), [true; 4]);
    }
}
