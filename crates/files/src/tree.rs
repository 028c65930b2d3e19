//! Removes directories that other programs have written to.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Like [`fs::remove_dir_all`], but also for read-only directories, such as those of an unpacked archive.
pub fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
        result => return result,
    }
    let mut remaining = vec![dir.to_owned()];
    while let Some(path) = remaining.pop() {
        if fs::symlink_metadata(&path)?.is_dir() {
            fs::set_permissions(&path, Permissions::from_mode(0o700))?;
            remaining.extend(fs::read_dir(path)?.flatten().map(|entry| entry.path()));
        }
    }
    fs::remove_dir_all(dir)
}
