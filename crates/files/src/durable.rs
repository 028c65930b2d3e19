//! Writes files and directories that survive a power failure.
//!
//! The content of a file and its name are synced separately: the name belongs to the directory.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

/// Suffix of the files that an interrupted [`write()`] leaves.
pub const TEMPORARY_SUFFIX: &str = ".tmp";

/// Creates or replaces a file atomically. Only its owner can read it. Its directory must exist.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = tempfile::Builder::new()
        .prefix(".")
        .suffix(TEMPORARY_SUFFIX)
        .tempfile_in(parent(path))?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    sync(parent(path))
}

/// Renames a file within its directory. Replaces an existing one.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync(parent(to))
}

/// Creates a directory and its missing parents. If it is in the temporary directory of a killed program, that is kept.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let missing: Vec<_> = dir.ancestors().take_while(is_missing).collect();
    fs::create_dir_all(dir)?;
    if let Some(kept) = crate::temp::keep_abandoned(dir)? {
        sync(&kept)?;
    }
    missing.into_iter().try_for_each(|dir| sync(parent(dir)))
}

/// Syncs the content of a file, or the names in a directory.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Returns the directory of a file. For a bare name, this is the current directory.
pub fn parent(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::temp::LockedDir;

    #[test]
    fn a_temporary_directory_is_kept_if_it_is_used_after_its_program_was_killed() {
        let root = tempfile::tempdir().unwrap();
        let user = root.path().metadata().unwrap().uid();
        let start = || LockedDir::replace_abandoned(root.path(), "mosec-", user).unwrap();
        let live = start();
        create_dir(&live.path().join("state")).unwrap();
        assert!(live.path().join(live.path().file_name().unwrap()).exists());
        let killed = ["mosec-a", "mosec-b", "mosec-c"].map(|name| {
            let dir = root.path().join(name);
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join(name), "").unwrap();
            dir
        });
        create_dir(&killed[0]).unwrap();
        create_dir(&killed[1].join("state")).unwrap();
        start();
        assert_eq!(killed.map(|it| it.exists()), [true, true, false]);
    }

    #[test]
    fn a_file_is_replaced_by_a_private_one_without_leftovers() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/b");
        create_dir(&dir).unwrap();
        create_dir(&dir).unwrap();
        let path = dir.join("file");
        fs::write(&path, "old").unwrap();
        write(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        fs::create_dir(dir.join("taken")).unwrap();
        write(&dir.join("taken"), b"new").unwrap_err();
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 2);
    }

    #[test]
    fn a_bare_name_is_in_the_current_directory() {
        assert_eq!(parent(Path::new("ca")), Path::new("."));
        assert_eq!(parent(Path::new("a/ca")), Path::new("a"));
    }
}
