//! Detects at once that another user of a SQLite file has exited, so that a restart does not wait for a lease.
//!
//! Each runner locks the byte with its number in an empty file. The kernel releases the lock when the process ends.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use mosec_os::host;

pub(super) struct Presence(File);

impl Presence {
    /// Returns `None` if the system has no such locks. Blocks.
    pub(super) fn announce(store: &Path, runner: i64) -> io::Result<Option<Self>> {
        let mut path = store.canonicalize()?.into_os_string();
        path.push("-runners");
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(store.metadata()?.mode())
            .open(path)?;
        match host::lock_byte(&file, runner) {
            Ok(()) => Ok(Some(Self(file))),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn has_exited(&self, runner: i64) -> bool {
        host::is_unlocked(&self.0, runner)
    }
}
