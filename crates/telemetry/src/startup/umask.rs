//! Permissions of the files that a process creates.

use std::sync::OnceLock;

use rustix::fs::Mode;

/// The umask at the start of the process.
static ORIGINAL: OnceLock<u32> = OnceLock::new();

/// Makes new files and directories of this process accessible only to its user.
///
/// Sets the umask, because it also applies to files created by libraries and child processes, such as sled's log and
/// the virtual environments of `uv` and `pip`.
pub fn keep_files_private() {
    let previous = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    // `set` only stores the first value, so a second call does not overwrite the original umask.
    let _ = ORIGINAL.set(previous.bits() as _);
}

/// Returns the umask that the process had before [`keep_files_private`], for child processes that run users' code.
/// Returns `None` if `keep_files_private` was not called.
pub fn original_umask() -> Option<u32> {
    ORIGINAL.get().copied()
}
