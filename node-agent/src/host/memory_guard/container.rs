//! Reads the free memory of a cgroup whose processes the kernel kills together. Only version 2 has such cgroups.

use std::fs;
use std::path::{Path, PathBuf};

use mosec_os::host;

use super::policy::Memory;
use crate::host::cgroup::V2;

/// Variable with which tests replace the root of the cgroups.
const ROOT_VARIABLE: &str = "MOSEC_INTERNAL_CGROUP_ROOT";
/// Entries of `memory.stat` that the kernel frees before it kills a process. `file` would include shared memory.
const RECLAIMABLE: [&str; 3] = ["active_file", "inactive_file", "slab_reclaimable"];

/// The directories of such a cgroup and of its parents, whose limits also apply.
pub(super) struct Container(Vec<PathBuf>);

impl Container {
    pub(super) fn own() -> Option<Self> {
        let root = std::env::var_os(ROOT_VARIABLE).unwrap_or_else(|| V2.root.into());
        Self::find(Path::new(&root), &host::read_proc("self/cgroup").ok()?)
    }

    /// `cgroups`: the content of `/proc/PID/cgroup`.
    fn find(root: &Path, cgroups: &str) -> Option<Self> {
        let paths = Path::new(V2.path_in(cgroups).unwrap_or_default()).ancestors();
        let dirs = paths.map(|path| root.join(path));
        let dirs: Vec<_> = dirs
            .skip_while(|dir| number(dir, "memory.oom.group") != Some(1))
            .collect();
        (!dirs.is_empty()).then_some(Self(dirs))
    }

    /// Returns `None` if there is no limit. Limits can change while a container runs.
    pub(super) fn read(&self) -> Option<Memory> {
        let mut memory = self.0.iter().find_map(|dir| read_memory(dir))?;
        memory.free += free_swap(&self.0[0], || host::read_proc("meminfo").unwrap_or_default());
        Some(memory)
    }
}

fn read_memory(dir: &Path) -> Option<Memory> {
    let limit = number(dir, V2.limit)?;
    let before = number(dir, "memory.current")?;
    let stat = fs::read_to_string(dir.join("memory.stat")).ok()?;
    // A cache that grows or shrinks between two reads must not count as used memory.
    let current = before.min(number(dir, "memory.current")?);
    let reclaimable = RECLAIMABLE.iter().filter_map(|name| entry(&stat, name)).sum();
    let free = limit.saturating_sub(current.saturating_sub(reclaimable));
    Some(Memory { limit, free })
}

fn free_swap(dir: &Path, read_meminfo: impl FnOnce() -> String) -> u64 {
    let limit = number(dir, "memory.swap.max").unwrap_or(u64::MAX);
    if limit == 0 {
        return 0;
    }
    let of_host = entry(&read_meminfo(), "SwapFree:").unwrap_or(0) * 1024;
    of_host.min(limit.saturating_sub(number(dir, "memory.swap.current").unwrap_or(0)))
}

/// Returns `None` if the file is missing or contains `max`.
fn number(dir: &Path, name: &str) -> Option<u64> {
    fs::read_to_string(dir.join(name)).ok()?.trim().parse().ok()
}

fn entry(text: &str, name: &str) -> Option<u64> {
    let rest = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_and_swap_are_free_but_shared_memory_is_not() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("pod");
        fs::create_dir(&dir).unwrap();
        let write = |name: &str, text: &str| fs::write(dir.join(name), format!("{text}\n")).unwrap();
        let find = || Container::find(root.path(), "0::/pod/mosec-agent\n");
        write("memory.oom.group", "0");
        assert!(find().is_none());
        write("memory.oom.group", "1");
        write("memory.max", "max");
        write("memory.swap.max", "0");
        write("memory.current", "999");
        write(
            "memory.stat",
            "anon 279\nfile 700\nshmem 400\ninactive_file 100\nactive_file 200\nslab_reclaimable 20",
        );
        let container = find().unwrap();
        assert_eq!(container.read(), None);
        write("memory.max", "1000");
        assert_eq!(
            container.read(),
            Some(Memory {
                limit: 1000,
                free: 321
            })
        );
        write("memory.swap.current", "100");
        for (limit, expected) in [("0", 0), ("500", 400), ("max", 2048)] {
            write("memory.swap.max", limit);
            assert_eq!(free_swap(&dir, || "SwapFree:    2 kB\n".into()), expected);
        }
    }
}
