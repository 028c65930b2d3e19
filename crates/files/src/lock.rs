//! Lock files, which keep two processes from using the same directory.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

/// Error when a lock file cannot be created or locked.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}", path.display())]
pub struct LockError {
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

/// Creates a file if necessary, and locks it until the result is dropped. Returns `None` if it is already locked.
pub fn try_lock(path: &Path) -> Result<Option<File>, LockError> {
    let failed = |action, source| {
        let path = path.to_owned();
        LockError { action, path, source }
    };
    let file = File::options().append(true).create(true).open(path);
    let file = file.map_err(|source| failed("write", source))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(source)) => Err(failed("lock", source)),
    }
}
