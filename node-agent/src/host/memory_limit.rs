//! Limits the memory of workers, with a cgroup for each worker whose stage declares its memory.
//!
//! The kernel allows the agent to create cgroups if it runs as root, or if they were delegated to it, for example
//! with `Delegate=yes` in a systemd unit. In cgroups v2, a group that contains processes cannot limit its children.
//! Therefore, the agent first moves itself into a child.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use mosec_os::host;
use parking_lot::Mutex;

use super::cgroup::{Hierarchy, V1, V2};

/// Names of workers' cgroups consist of this prefix, the agent's process id, a hyphen and a number.
const PREFIX: &str = "mosec-worker-";
/// Name of the agent's own cgroup. Only used with cgroups v2.
const AGENT: &str = "mosec-agent";

/// The cgroup of one worker. Dropping this removes the cgroup. If its processes are still ending, it is removed when
/// the next worker starts.
pub(crate) struct MemoryLimit(PathBuf);

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

impl MemoryLimit {
    pub(crate) fn dir(&self) -> &Path {
        &self.0
    }
}

/// Moves this process into a cgroup of its own, as cgroups v2 require. Call this before the process starts others.
///
/// Has no effect if the kernel does not permit it.
pub(crate) fn prepare_memory_limits() {
    let moved = own_dir(&V2).and_then(|dir| {
        // Another agent in this process has already done this.
        if dir.ends_with(AGENT) {
            return Ok(());
        }
        let is_alone = fs::read_to_string(dir.join("cgroup.procs"))?.trim() == std::process::id().to_string();
        let controllers = fs::read_to_string(dir.join("cgroup.controllers"))?;
        // The agent must not move other processes.
        if is_alone && controllers.split_whitespace().any(|name| name == "memory") {
            let own = dir.join(AGENT);
            fs::create_dir_all(&own)?;
            fs::write(own.join("cgroup.procs"), std::process::id().to_string())?;
            fs::write(dir.join("cgroup.subtree_control"), "+memory")?;
        }
        Ok(())
    });
    if let Err(error) = moved {
        tracing::debug!(%error, "cannot prepare memory limits");
    }
}

/// Moves a process that has just started into a new cgroup with this limit.
///
/// # Errors
///
/// Returns an error if the kernel does not permit this process to limit memory.
pub(crate) fn limit_memory(pid: u32, bytes: u64) -> io::Result<MemoryLimit> {
    /// Held while a new cgroup is still empty. Otherwise, another thread could remove it as unused.
    static CREATING: Mutex<()> = Mutex::new(());
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let mut failed = io::Error::from(io::ErrorKind::NotFound);
    // Without a limit for swap, a worker that reaches its memory limit would swap. Version 1 limits the sum of both.
    for (hierarchy, swap_limit) in [
        (&V1, ("memory.memsw.limit_in_bytes", bytes)),
        (&V2, ("memory.swap.max", 0)),
    ] {
        let parent = match own_dir(hierarchy) {
            Ok(dir) if dir.ends_with(AGENT) => dir.parent().unwrap_or(&dir).to_owned(),
            Ok(dir) => dir,
            Err(_) => continue,
        };
        let _creating = CREATING.lock();
        remove_unused(&parent);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("{PREFIX}{}-{number}", std::process::id());
        match create(hierarchy, parent.join(name), pid, bytes, swap_limit) {
            Ok(limit) => return Ok(limit),
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

fn create(
    hierarchy: &Hierarchy,
    dir: PathBuf,
    pid: u32,
    bytes: u64,
    (swap_file, swap_bytes): (&str, u64),
) -> io::Result<MemoryLimit> {
    fs::create_dir(&dir)?;
    let limit = MemoryLimit(dir);
    let set = |name: &str, value: u64| fs::write(limit.0.join(name), value.to_string());
    set(hierarchy.limit, bytes)?;
    // This fails if the kernel does not count swap.
    let _ = set(swap_file, swap_bytes);
    set("cgroup.procs", pid.into())?;
    Ok(limit)
}

/// Returns the directory of this process's cgroup.
fn own_dir(hierarchy: &Hierarchy) -> io::Result<PathBuf> {
    let cgroups = host::read_proc("self/cgroup")?;
    let path = hierarchy.path_in(&cgroups).ok_or(io::ErrorKind::NotFound)?;
    let root = Path::new(hierarchy.root);
    let dirs = [root.join(path), root.to_owned()];
    let own = std::process::id().to_string();
    let found = dirs.into_iter().find(|dir| {
        let processes = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
        processes.lines().any(|pid| pid == own)
    });
    found.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Removes cgroups of workers that have ended. Their agent is this one, or was killed.
fn remove_unused(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let numbers = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        let Some((pid, _)) = numbers.and_then(|numbers| numbers.split_once('-')) else {
            continue;
        };
        let is_own = pid == std::process::id().to_string();
        let is_gone = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
        if is_own || host::read_proc(&format!("{pid}/stat")).is_err_and(is_gone) {
            // This fails while the cgroup contains processes.
            let _ = fs::remove_dir(entry.path());
        }
    }
}
