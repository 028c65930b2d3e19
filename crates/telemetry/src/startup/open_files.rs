//! Raises the limit of open files.

use mosec_os::is_portable;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Maximum for the raised limit. Child processes inherit it, and some programs close every possible file when they start.
const MAX_OPEN_FILES: u64 = 1 << 20;
/// macOS reports no hard limit, but may refuse or ignore a higher one than this.
const OPEN_MAX: u64 = 10_240;

/// Raises this process's limit of open files as far as the system permits. Returns the new limit.
///
/// Each connection is an open file, and the usual default is only 1024, or 256 on macOS.
pub fn raise_open_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.current.unwrap_or(u64::MAX);
    let highest = if is_portable() { OPEN_MAX } else { MAX_OPEN_FILES };
    let permitted = limit.maximum.unwrap_or(u64::MAX).min(highest);
    if current >= permitted {
        return current;
    }
    let raised = Rlimit {
        current: Some(permitted),
        ..limit
    };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => permitted,
        Err(error) => {
            tracing::warn!(%error, current, "cannot raise the limit of open files");
            current
        }
    }
}
