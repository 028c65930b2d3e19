//! Finds files that several replicas write and read, because one client can get the data of another there (ADR 100).
//!
//! The thread of [`examine`] watches the [`directories`] that replicas share, and reads their [`counts`] after a write.
//! From these, [`writers`] decides who writes a file.

mod counts;
mod directories;
mod examine;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use mosec_os::host::DirectoryWatch;
use parking_lot::Mutex;

pub(crate) use self::directories::WatchedRoot;

/// Number of files that are reported for one process.
const MAX_REPORTED: usize = 3;

/// Watches the files of the replicas of a node. Dropping this and all guards ends its thread.
#[derive(Default)]
pub(crate) struct SharedFiles {
    members: Members,
    /// Wakes the thread, which starts when two replicas first share a directory. `None` if it cannot start.
    changes: OnceLock<Option<UnixStream>>,
}

/// Keeps a replica among the watched ones.
pub(crate) struct SharedFilesGuard {
    files: Arc<SharedFiles>,
    pid: u32,
}

/// The watched replicas by their process ID. Clones share them.
#[derive(Clone, Default)]
struct Members(Arc<Mutex<BTreeMap<u32, Member>>>);

struct Member {
    roots: BTreeSet<WatchedRoot>,
    on_shared_file: Box<dyn Fn(&Path) + Send>,
    reported: BTreeSet<PathBuf>,
}

impl SharedFiles {
    /// Adds a replica. `on_shared_file` is called once for each file that it and another replica write.
    pub(crate) fn add(
        self: &Arc<Self>,
        pid: u32,
        roots: BTreeSet<WatchedRoot>,
        on_shared_file: Box<dyn Fn(&Path) + Send>,
    ) -> SharedFilesGuard {
        let member = Member {
            roots,
            on_shared_file,
            reported: BTreeSet::new(),
        };
        self.members.0.lock().insert(pid, member);
        self.notify_thread();
        SharedFilesGuard {
            files: self.clone(),
            pid,
        }
    }

    fn notify_thread(&self) {
        if self.changes.get().is_none() && self.members.shared_roots().is_empty() {
            return;
        }
        let log_error = |error| tracing::debug!(%error, "cannot watch the files that replicas share");
        let start = || self.start_thread().map_err(log_error).ok();
        if let Some(mut changes) = self.changes.get_or_init(start).as_ref() {
            // If the socket is full, the thread will wake anyway.
            let _ = changes.write(&[0]);
        }
    }

    fn start_thread(&self) -> io::Result<UnixStream> {
        let watch = DirectoryWatch::open()?;
        let (sender, receiver) = UnixStream::pair()?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        let members = self.members.clone();
        let thread = std::thread::Builder::new().name("shared-files".into());
        thread.spawn(move || examine::run(members, watch, receiver))?;
        Ok(sender)
    }
}

impl Drop for SharedFilesGuard {
    fn drop(&mut self) {
        self.files.members.0.lock().remove(&self.pid);
        self.files.notify_thread();
    }
}

impl Members {
    fn pids(&self) -> Vec<u32> {
        self.0.lock().keys().copied().collect()
    }

    /// Returns the roots that several replicas have.
    fn shared_roots(&self) -> BTreeSet<WatchedRoot> {
        let members = self.0.lock();
        let mut seen = BTreeSet::new();
        let roots = members.values().flat_map(|member| &member.roots);
        roots.filter(|&root| !seen.insert(root)).cloned().collect()
    }

    fn report(&self, pid: u32, path: &Path) {
        if let Some(member) = self.0.lock().get_mut(&pid)
            && member.reported.len() < MAX_REPORTED
            && member.reported.insert(path.to_owned())
        {
            (member.on_shared_file)(path);
        }
    }
}
