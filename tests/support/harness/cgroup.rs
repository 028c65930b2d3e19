//! Creates a memory cgroup for a test, if the machine allows it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Cgroup names consist of this prefix and the id of the test process.
const PREFIX: &str = "mosec-test-";

/// A cgroup with a memory limit, below this process's own cgroup. Dropping it moves its processes to the parent and
/// removes it.
pub struct MemoryCgroup {
    parent: PathBuf,
    dir: PathBuf,
}

impl MemoryCgroup {
    /// Creates a cgroup with a memory limit.
    ///
    /// # Errors
    /// Returns the reason if this machine does not allow it.
    pub fn new(limit_bytes: u64) -> Result<Self, String> {
        let (parent, limit_files) = own_cgroup()?;
        remove_stale(&parent);
        let dir = parent.join(format!("{PREFIX}{}", std::process::id()));
        fs::create_dir(&dir).map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
        let cgroup = Self { parent, dir };
        let set_limit = |file: &str| fs::write(cgroup.dir.join(file), limit_bytes.to_string());
        set_limit(limit_files.memory).map_err(|error| {
            format!(
                "cannot set {} in {}: {error}",
                limit_files.memory,
                cgroup.dir.display()
            )
        })?;
        if let Some(file) = limit_files.swap {
            // This fails if the kernel does not account for swap.
            let _ = set_limit(file);
        }
        Ok(cgroup)
    }

    /// Fills `root` with the files that a container of Kubernetes sees. Those with the usage are links to this cgroup.
    pub fn imitate_container(&self, root: &Path, limit_bytes: u64) -> anyhow::Result<()> {
        for (name, value) in [
            ("memory.oom.group", 1),
            ("memory.max", limit_bytes),
            ("memory.swap.max", 0),
        ] {
            fs::write(root.join(name), value.to_string())?;
        }
        let of_version_1 = Some(self.dir.join("memory.usage_in_bytes")).filter(|path| path.exists());
        let usage = of_version_1.unwrap_or_else(|| self.dir.join("memory.current"));
        symlink(usage, root.join("memory.current"))?;
        Ok(symlink(self.dir.join("memory.stat"), root.join("memory.stat"))?)
    }

    /// Moves a process into the cgroup. Processes that it starts later are also in the cgroup.
    pub fn add(&self, pid: u32) -> anyhow::Result<()> {
        Ok(fs::write(self.dir.join("cgroup.procs"), pid.to_string())?)
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(5);
        // A cgroup can be removed only after its last process has left.
        while fs::remove_dir(&self.dir).is_err() && Instant::now() < deadline {
            for pid in fs::read_to_string(self.dir.join("cgroup.procs"))
                .unwrap_or_default()
                .lines()
            {
                let _ = fs::write(self.parent.join("cgroup.procs"), pid);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Names of the files that limit a cgroup.
struct LimitFiles {
    memory: &'static str,
    swap: Option<&'static str>,
}

/// Returns this process's own cgroup. Supports cgroup versions 1 and 2.
fn own_cgroup() -> Result<(PathBuf, LimitFiles), String> {
    let cgroups = fs::read_to_string("/proc/self/cgroup").map_err(|error| format!("no cgroups: {error}"))?;
    let find_path = |matches: &dyn Fn(&str, &str) -> bool| {
        cgroups.lines().find_map(|line| {
            let mut parts = line.splitn(3, ':');
            let (number, controllers, path) = (parts.next()?, parts.next()?, parts.next()?);
            matches(number, controllers).then(|| path.trim_start_matches('/').to_owned())
        })
    };
    let exists = |dir: &Path| dir.join("cgroup.procs").exists();
    if let Some(path) = find_path(&|_, controllers| controllers.split(',').any(|name| name == "memory")) {
        let dir = Path::new("/sys/fs/cgroup/memory").join(path);
        if exists(&dir) {
            let files = LimitFiles {
                memory: "memory.limit_in_bytes",
                swap: Some("memory.memsw.limit_in_bytes"),
            };
            return Ok((dir, files));
        }
    }
    if let Some(path) = find_path(&|number, controllers| number == "0" && controllers.is_empty()) {
        let dir = Path::new("/sys/fs/cgroup").join(path);
        let delegated = fs::read_to_string(dir.join("cgroup.subtree_control")).unwrap_or_default();
        if exists(&dir) && delegated.split_whitespace().any(|name| name == "memory") {
            let files = LimitFiles {
                memory: "memory.max",
                swap: None,
            };
            return Ok((dir, files));
        }
    }
    Err("this process has no cgroup in which it can limit memory".into())
}

/// Removes the cgroups of earlier test processes that were killed.
fn remove_stale(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let pid = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        if pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            drop(MemoryCgroup {
                parent: parent.to_owned(),
                dir: entry.path(),
            });
        }
    }
}
