//! Reads and replaces single files in a directory that workers can write to. All functions block.
//!
//! They follow no link below this directory, because workers can point one to any place.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags};
use rustix::fs::{chmodat, mkdirat, openat, readlinkat, renameat, statat, unlinkat};
use rustix::io::Errno;

/// Opens a regular file for reading.
pub(crate) fn open_file(root: &Path, name: impl AsRef<Path>) -> io::Result<File> {
    let (parent, file) = open_parent(root, name.as_ref(), |_, _| Ok(()))?;
    // A pipe would block.
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(openat(parent, file, flags, Mode::empty())?);
    match file.metadata()?.is_file() {
        true => Ok(file),
        false => Err(io::ErrorKind::InvalidInput.into()),
    }
}

pub(super) fn read_link(root: &Path, name: &str) -> io::Result<Vec<u8>> {
    let (parent, file) = open_parent(root, name.as_ref(), |_, _| Ok(()))?;
    Ok(readlinkat(parent, file, Vec::new())?.into_bytes())
}

/// Moves the file `from` to `name`, and creates its directories. Processes keep a file that they have open.
pub(super) fn move_in(from: &Path, root: &Path, name: &str) -> io::Result<()> {
    let (parent, file) = open_parent(root, name.as_ref(), provide_dir)?;
    renameat(CWD, from, &parent, file)?;
    File::from(parent).sync_all()
}

/// Moves `name` to `to`. Returns whether it has existed.
pub(super) fn move_out(root: &Path, name: &str, to: &Path) -> io::Result<bool> {
    let (parent, file) = open_parent(root, name.as_ref(), provide_dir)?;
    match renameat(parent, file, CWD, to) {
        Err(Errno::NOENT) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

pub(super) fn remove_file(root: &Path, name: &str) -> io::Result<()> {
    let (parent, file) = open_parent(root, name.as_ref(), |_, _| Ok(()))?;
    Ok(unlinkat(parent, file, AtFlags::empty())?)
}

/// Opens the directory of `name` below `root`, and also returns the last part of `name`.
/// Calls `prepare` before it enters each directory.
fn open_parent<'a>(
    root: &Path,
    name: &'a Path,
    prepare: fn(&OwnedFd, &OsStr) -> rustix::io::Result<()>,
) -> io::Result<(OwnedFd, &'a OsStr)> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut dir = openat(CWD, root, flags, Mode::empty())?;
    let mut parts = name.iter();
    let file = parts.next_back().ok_or(io::ErrorKind::InvalidInput)?;
    for part in parts {
        prepare(&dir, part)?;
        dir = openat(&dir, part, flags | OFlags::NOFOLLOW, Mode::empty())?;
    }
    Ok((dir, file))
}

/// Creates a directory, or lets its owner use it again.
fn provide_dir(parent: &OwnedFd, name: &OsStr) -> rustix::io::Result<()> {
    let found = match statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => return mkdirat(parent, name, Mode::from_raw_mode(0o755)),
        found => found?,
    };
    let is_usable = Mode::from_raw_mode(found.st_mode).contains(Mode::RWXU);
    if FileType::from_raw_mode(found.st_mode) == FileType::Directory && !is_usable {
        chmodat(parent, name, Mode::RWXU, AtFlags::empty())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn missing_directories_are_created_and_links_are_not_followed() -> io::Result<()> {
        let (root, outside) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let (root, new, other) = (
            root.path(),
            outside.path().join("new"),
            outside.path().join("file"),
        );
        fs::write(&other, "other")?;
        fs::write(&new, "new")?;
        std::os::unix::fs::symlink(outside.path(), root.join("link"))?;
        assert!(open_file(root, "link/file").is_err());
        assert!(move_in(&new, root, "link/file").is_err());
        assert!(move_out(root, "link/file", &new).is_err());
        assert!(remove_file(root, "link/file").is_err());
        assert_eq!(fs::read(other)?, b"other");
        move_in(&new, root, "a/b/file")?;
        assert_eq!(io::read_to_string(open_file(root, "a/b/file")?)?, "new");
        Ok(())
    }
}
