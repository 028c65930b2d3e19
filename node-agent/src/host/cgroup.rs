//! The two versions of cgroups, and the files with which they limit memory.

/// A tree of cgroups that can limit memory.
pub(super) struct Hierarchy {
    /// The directory in which it is usually mounted.
    pub(super) root: &'static str,
    /// Its controller in `/proc/PID/cgroup`. Empty for version 2.
    controller: &'static str,
    /// File with the memory limit. Without a limit, it contains `max` in version 2, and a huge number in version 1.
    pub(super) limit: &'static str,
}

pub(super) const V1: Hierarchy = Hierarchy {
    root: "/sys/fs/cgroup/memory",
    controller: "memory",
    limit: "memory.limit_in_bytes",
};

pub(super) const V2: Hierarchy = Hierarchy {
    root: "/sys/fs/cgroup",
    controller: "",
    limit: "memory.max",
};

impl Hierarchy {
    /// Returns the path of a process's cgroup below the root. `cgroups`: its `/proc/PID/cgroup`, or lines of this file.
    ///
    /// In a container, this may be the host's path, while the mounted tree begins at the container's own cgroup.
    pub(super) fn path_in<'a>(&self, cgroups: &'a str) -> Option<&'a str> {
        cgroups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let is_own = controllers.split(',').any(|name| name == self.controller);
            is_own.then(|| path.trim_start_matches('/'))
        })
    }
}
