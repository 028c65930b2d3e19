//! The host of the agent: its processors and memory, their use by workers, and its ports and directories.

mod cgroup;
pub(crate) mod claim;
pub(crate) mod memory_guard;
pub(crate) mod memory_limit;
pub(crate) mod oom;
pub(crate) mod shared_files;
pub(crate) mod usage;

use std::path::Path;

use mosec_os::{host, is_portable};
use mosec_types::Capacity;
use mosec_types::resources::WHOLE_CPU;

use self::cgroup::{V1, V2};

/// Returns the processors and memory that this process may use, without GPUs.
pub fn capacity() -> Capacity {
    let processors = std::thread::available_parallelism().map_or(0, usize::from);
    Capacity {
        cpus: u32::try_from(processors).unwrap_or(0).saturating_mul(WHOLE_CPU),
        memory: memory_bytes() as u64,
        ..Capacity::default()
    }
}

/// Returns the memory of this machine, or the limit of this process's cgroups if that is lower. Zero if it cannot be read.
pub fn memory_bytes() -> usize {
    if is_portable() {
        host::physical_bytes()
    } else {
        read_memory_bytes(Path::new("/"))
    }
}

/// Like [`memory_bytes`], but reads the files below `root`.
fn read_memory_bytes(root: &Path) -> usize {
    let read = |name: &Path| std::fs::read_to_string(root.join(name)).ok();
    // Unlike `host::physical_bytes`, this file shows the limit of an LXC container, whose cgroup may be invisible.
    let of_machine = || {
        let text = read(Path::new("proc/meminfo"))?;
        let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        let kib: usize = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kib * 1024)
    };
    let cgroups = read(Path::new("proc/self/cgroup")).unwrap_or_default();
    let limits = [V2, V1].map(|hierarchy| {
        // The limits of all parents apply, too. In a container, only the last one may exist.
        let parents = Path::new(hierarchy.path_in(&cgroups).unwrap_or_default()).ancestors();
        let mount = Path::new(hierarchy.root.trim_start_matches('/'));
        let limit = |dir: &Path| read(&mount.join(dir).join(hierarchy.limit))?.trim().parse().ok();
        parents.filter_map(limit).min()
    });
    let all = limits.into_iter().chain([of_machine()]);
    all.flatten().min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_is_the_lowest_limit_of_machine_and_cgroups() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        let memory = || read_memory_bytes(root.path());
        assert_eq!(memory(), 0);
        write("proc/meminfo", "MemTotal:       16777216 kB\nMemFree: 1 kB\n");
        assert_eq!(memory(), 16 << 30);
        let [v2, v1] = &[V2, V1].map(|hierarchy| format!(".{}/{}", hierarchy.root, hierarchy.limit));
        write(v1, "9223372036854771712\n");
        assert_eq!(memory(), 16 << 30);
        write(v1, "8589934592\n");
        assert_eq!(memory(), 8 << 30);
        write(v2, "max\n");
        assert_eq!(memory(), 8 << 30);
        write(v2, "4294967296\n");
        assert_eq!(memory(), 4 << 30);
        write(
            "proc/self/cgroup",
            "5:cpu:/other\n4:memory:/job\n0::/system.slice/a.service/mosec-agent\n",
        );
        write("sys/fs/cgroup/system.slice/b.service/memory.max", "1\n");
        assert_eq!(memory(), 4 << 30);
        write("sys/fs/cgroup/system.slice/a.service/memory.max", "2147483648\n");
        assert_eq!(memory(), 2 << 30);
        write("sys/fs/cgroup/memory/job/memory.limit_in_bytes", "1073741824\n");
        assert_eq!(memory(), 1 << 30);
    }
}
