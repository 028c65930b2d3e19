//! Finds damaged files in bundles and environments (ADR 103).
//!
//! Each directory has an [`Inventory`] of its first files. Programs may change these, so [`policy`] calls a change damage
//! only if no program can have made it. Other changes stay, unless a start fails with them and succeeds in a [`Trial`]
//! without them.

mod dir_use;
mod inventory;
mod policy;
mod restore;
mod stamp;

use std::collections::{HashMap, VecDeque};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;
use std::{fs, io};

use parking_lot::Mutex;
use tempfile::TempDir;

pub(super) use self::dir_use::{DirUse, Trial, remove_durably};
use self::inventory::Comparison;
pub(super) use self::inventory::Inventory;
use self::policy::Period;
pub use self::policy::Start;
pub(super) use self::restore::{FRESH_DIR, Restored};
use super::cache::Cache;
use super::{CodeError, disk, no_follow};

/// Each check reads a directory up to this size, which takes some milliseconds. Others are read after failed starts.
const ALWAYS_READ_BYTES: u64 = 16 << 20;
/// Costly work is followed by a pause of this many times its duration, because each replica would repeat it.
const PAUSE_FACTOR: u32 = 10;

/// Returns the end of the pause after costly work that has begun at `begin`, and ends now.
pub(crate) fn pause_after(begin: Instant) -> Instant {
    Instant::now() + begin.elapsed() * PAUSE_FACTOR
}

/// The directories that this process has checked.
#[derive(Default)]
pub(super) struct CheckedDirs(Mutex<HashMap<PathBuf, Arc<CheckedDir>>>);

impl CheckedDirs {
    pub(super) fn get(&self, cache: &Cache, name: &str) -> Arc<CheckedDir> {
        let mut dirs = self.0.lock();
        let new = || CheckedDir {
            path: cache.path(name),
            marker: cache.marker(name),
            idle_marker: cache.idle_marker(name),
            state: Mutex::default(),
            queue: Mutex::default(),
            files: Mutex::default(),
            repair: tokio::sync::Mutex::default(),
        };
        dirs.retain(|_, dir| Arc::strong_count(dir) > 1 || dir.state.lock().has_pause());
        dirs.entry(cache.path(name))
            .or_insert_with(|| Arc::new(new()))
            .clone()
    }
}

type Work = Box<dyn FnOnce(&CheckedDir) -> io::Result<()> + Send>;

/// A directory, and the processes that use it.
pub(super) struct CheckedDir {
    path: PathBuf,
    /// Contains the inventory.
    marker: PathBuf,
    /// Exists from the end of the last process until the next start.
    idle_marker: PathBuf,
    state: Mutex<State>,
    /// Events of processes that are not recorded yet. They come before any other work.
    queue: Mutex<VecDeque<Work>>,
    /// Held by a thread that reads or changes the markers.
    files: Mutex<()>,
    /// Held from a check to the end of its repair.
    pub(super) repair: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for CheckedDir {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.path.fmt(f)
    }
}

#[derive(Default)]
struct State {
    processes: usize,
    /// Processes that are not ready yet.
    starting: usize,
    is_adopted: bool,
    /// The end of the pause after all files were read.
    next_reading: Option<Instant>,
    /// The error of the last repair, and the end of the pause after it.
    failed_repair: Option<(CodeError, Instant)>,
}

impl State {
    fn has_pause(&self) -> bool {
        let next_repair = self.failed_repair.as_ref().map(|(_, end)| *end);
        self.next_reading.max(next_repair) > Some(Instant::now())
    }
}

/// The result of a check.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Intact,
    /// Has the name of one of the damaged files.
    Damaged(String),
    /// Starts fail, and the files that the program may have changed deserve a trial. Has the name of one.
    Doubtful(String),
    /// Starts fail, and there is no inventory.
    Unknown,
    /// A file has become shorter before or after a crash of the agent. Has its name.
    Shortened(String),
    /// A file has changed, and stays so. Has its name.
    Changed(String),
}

impl CheckedDir {
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Looks for damage before a start. An error, such as a full disk, must not prevent the start.
    pub(super) async fn check(self: &Arc<Self>, start: Start) -> Finding {
        self.run(move |this| this.examine(start))
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot check the files of a pipeline");
                Finding::Intact
            })
    }

    fn examine(&self, start: Start) -> io::Result<Finding> {
        let (is_starting, next_reading) = {
            let state = self.state.lock();
            (state.starting > 0, state.next_reading)
        };
        // A process that is starting has passed a check.
        if is_starting && start.failed_starts == 0 {
            return Ok(Finding::Intact);
        }
        if fs::read_dir(&self.path).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            fs::set_permissions(&self.path, fs::Permissions::from_mode(0o700))?;
        }
        let Some(mut inventory) = Inventory::read(&self.marker) else {
            return Ok(match start.suspects_damage() {
                true => Finding::Unknown,
                false => Finding::Intact,
            });
        };
        let begin = Instant::now();
        let is_closer = (start.failed_starts == 1 || start.suspects_damage()) && next_reading <= Some(begin);
        if is_closer {
            self.remove_bytecode(&inventory)?;
        }
        let comparison = Comparison {
            period: self.period(),
            reads_all: is_closer || inventory.size() <= ALWAYS_READ_BYTES,
            ready: None,
        };
        if inventory.compare(&self.path, comparison)? {
            inventory.save(&self.marker)?;
        }
        if is_closer {
            self.state.lock().next_reading = Some(pause_after(begin));
        }
        let damaged = inventory.damaged().into_iter().next().map(Finding::Damaged);
        let doubtful = inventory.doubtful(start.stage).into_iter().next();
        let doubtful = doubtful
            .filter(|_| start.suspects_damage())
            .map(Finding::Doubtful);
        let shortened = inventory.possibly_cut().pop().map(Finding::Shortened);
        let changed = inventory.unexplained().pop().map(Finding::Changed);
        Ok(damaged
            .or(doubtful)
            .or(shortened)
            .or(changed)
            .unwrap_or(Finding::Intact))
    }

    fn period(&self) -> Period {
        let state = self.state.lock();
        if state.starting > 0 {
            Period::Starting
        } else if self.idle_marker.exists() {
            Period::Idle
        } else if state.processes == 0 {
            Period::Crashed
        } else {
            Period::Serving
        }
    }

    /// Replaces files with those in [`FRESH_DIR`] of `temporary`, which has the first content of this directory.
    pub(super) async fn restore_from(
        self: &Arc<Self>,
        temporary: TempDir,
        start: Start,
    ) -> Result<Restored, CodeError> {
        self.run(move |this| this.restore(temporary, start)).await
    }

    /// Runs a repair. During the pause after a failed one, returns its error instead.
    pub(super) async fn unless_paused<T>(
        &self,
        repair: impl Future<Output = Result<T, CodeError>>,
    ) -> Result<T, CodeError> {
        let (begin, failed) = (Instant::now(), self.state.lock().failed_repair.clone());
        if let Some((error, _)) = failed.filter(|(_, end)| begin < *end) {
            return Err(error);
        }
        let result = repair.await;
        result
            .inspect_err(|error| self.state.lock().failed_repair = Some((error.clone(), pause_after(begin))))
    }

    fn remove_bytecode(&self, inventory: &Inventory) -> io::Result<()> {
        for name in inventory.doubtful_bytecode(&self.path)? {
            // A process may have replaced it.
            let _ = no_follow::remove_file(&self.path, &name);
        }
        Ok(())
    }

    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T, CodeError> {
        let this = self.clone();
        disk::run(&self.path, move |_| this.after_queue(work)).await
    }

    /// Like [`Self::run`], but does not wait.
    fn enqueue(self: &Arc<Self>, work: impl FnOnce(&Self) -> io::Result<()> + Send + 'static) {
        self.queue.lock().push_back(Box::new(work));
        let this = self.clone();
        disk::spawn(move || this.after_queue(|_| ()));
    }

    fn after_queue<T>(&self, work: impl FnOnce(&Self) -> T) -> T {
        let _files = self.files.lock();
        for earlier in std::iter::from_fn(|| self.queue.lock().pop_front()) {
            if let Err(error) = earlier(self) {
                tracing::debug!(%error, path = %self.path.display(), "cannot record the changes of a program");
            }
        }
        work(self)
    }
}
