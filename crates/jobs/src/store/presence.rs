//! Detects at once that another user of a SQLite file has exited, so that a restart does not wait for a lease.
//!
//! Each runner locks the byte with its number in an empty file. The kernel releases the lock when the process ends.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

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
        match fcntl(file.as_raw_fd(), FcntlArg::F_OFD_SETLK(&byte(runner))) {
            Ok(_) => Ok(Some(Self(file))),
            Err(Errno::EINVAL) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn has_exited(&self, runner: i64) -> bool {
        let mut lock = byte(runner);
        fcntl(self.0.as_raw_fd(), FcntlArg::F_OFD_GETLK(&mut lock)).is_ok()
            && i32::from(lock.l_type) == libc::F_UNLCK
    }
}

fn byte(offset: i64) -> libc::flock {
    libc::flock {
        l_type: libc::F_WRLCK as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: offset,
        l_len: 1,
        l_pid: 0,
    }
}
