//! Detects whether the kernel has killed a worker because memory ran out.
//!
//! The kernel counts these kills for each cgroup, not for each process. If several workers share a cgroup, each kill
//! explains the end of only one of them.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use mosec_os::host;
use parking_lot::Mutex;

use super::cgroup::{V1, V2};

/// Root of version 2 if it is mounted next to version 1.
const UNIFIED_ROOT: &str = "/sys/fs/cgroup/unified";
/// Names of the files with the number of kills and with the memory limit.
const V1_FILES: (&str, &str) = ("memory.oom_control", V1.limit);
const V2_FILES: (&str, &str) = ("memory.events", V2.limit);
/// Interval at which the number of kills is read while workers run.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time between a kill and the end of the killed worker. The kernel takes seconds to free the memory of a large
/// process.
const MAX_KILL_AGE: Duration = Duration::from_secs(30);
/// Maximum number of increases that are kept: one for each second of [`MAX_KILL_AGE`], and some more.
const MAX_INCREASES: usize = 64;

/// The cgroups of an agent's workers.
#[derive(Default)]
pub(crate) struct Cgroups(Mutex<BTreeMap<PathBuf, Weak<Cgroup>>>);

/// A cgroup, which can contain several workers.
struct Cgroup {
    files: Files,
    kills: Mutex<Kills>,
}

/// Explains why the processes of one worker were killed. [`CgroupMonitor::record_kills`] must be called regularly while the
/// worker runs.
pub(crate) struct CgroupMonitor(Arc<Cgroup>);

struct Files {
    /// Contains a line `oom_kill N`.
    counter: PathBuf,
    limit: PathBuf,
}

/// Why a process was killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KillReason {
    /// The kernel has killed `killed` processes of the cgroup because memory ran out.
    OutOfMemory { killed: u64, limit_bytes: Option<u64> },
    /// Another program has killed the process.
    Other,
}

/// Kills in a cgroup. Each explains the end of at most one worker.
#[derive(Debug)]
struct Kills {
    /// Number of kills that already explain the end of a worker, or are too old to explain one.
    settled: u64,
    /// When each higher value of the counter was first read, oldest first.
    increases: VecDeque<(Instant, u64)>,
    /// When the counter was last read, and its value.
    last_read: (Instant, u64),
}

impl Kills {
    fn new(now: Instant, count: u64) -> Self {
        Self {
            settled: count,
            increases: VecDeque::new(),
            last_read: (now, count),
        }
    }

    /// Records a value of the counter.
    fn record(&mut self, now: Instant, count: u64) {
        if count > self.last_read.1 {
            self.increases.push_back((now, count));
        }
        self.last_read = (now, count);
        while let Some(&(at, count)) = self.increases.front() {
            if now.saturating_duration_since(at) < MAX_KILL_AGE && self.increases.len() <= MAX_INCREASES {
                break;
            }
            self.settled = self.settled.max(count);
            self.increases.pop_front();
        }
    }

    /// Returns the number of recent kills that do not explain the end of a worker yet. If there are any, one of them is
    /// settled.
    fn settle_one(&mut self) -> u64 {
        let recent = self.last_read.1.saturating_sub(self.settled);
        self.settled += u64::from(recent > 0);
        recent
    }
}

impl Cgroups {
    /// Returns a monitor for the cgroup of a process that has just started. `None` if the kernel does not report kills.
    ///
    /// `own_dir`: the directory of a cgroup that was created for the process.
    pub(crate) fn monitor(&self, pid: u32, own_dir: Option<&Path>) -> Option<CgroupMonitor> {
        let cgroups = host::read_proc(&format!("{pid}/cgroup")).ok()?;
        let own = own_dir
            .into_iter()
            .flat_map(|dir| [V1_FILES, V2_FILES].map(|names| Files::in_dir(dir, names)));
        own.chain(possible_files(&cgroups))
            .find_map(|files| self.monitor_files(files))
    }

    fn monitor_files(&self, files: Files) -> Option<CgroupMonitor> {
        let count = files.read_kills()?;
        let mut known = self.0.lock();
        if let Some(cgroup) = known.get(&files.counter).and_then(Weak::upgrade) {
            return Some(CgroupMonitor(cgroup));
        }
        known.retain(|_, other| other.strong_count() > 0);
        let path = files.counter.clone();
        let kills = Mutex::new(Kills::new(Instant::now(), count));
        let cgroup = Arc::new(Cgroup { files, kills });
        known.insert(path, Arc::downgrade(&cgroup));
        Some(CgroupMonitor(cgroup))
    }
}

impl CgroupMonitor {
    /// Reads the number of kills, unless another worker's monitor has just done so.
    pub(crate) fn record_kills(&self, now: Instant) {
        let mut kills = self.0.kills.lock();
        if now.saturating_duration_since(kills.last_read.0) >= CHECK_INTERVAL * 3 / 4
            && let Some(count) = self.0.files.read_kills()
        {
            kills.record(now, count);
        }
    }

    /// Returns why a process of this cgroup was just killed. `None` if the kernel no longer reports kills.
    ///
    /// Must be called only once for each process, because a kill explains the end of only one.
    pub(crate) fn explain_kill(&self, now: Instant) -> Option<KillReason> {
        let mut kills = self.0.kills.lock();
        kills.record(now, self.0.files.read_kills()?);
        Some(match kills.settle_one() {
            0 => KillReason::Other,
            killed => KillReason::OutOfMemory {
                killed,
                limit_bytes: self.0.files.read_limit(),
            },
        })
    }
}

impl Files {
    fn in_dir(dir: &Path, (counter, limit): (&str, &str)) -> Self {
        Self {
            counter: dir.join(counter),
            limit: dir.join(limit),
        }
    }

    /// Returns the number of processes that the kernel has killed because memory ran out.
    fn read_kills(&self) -> Option<u64> {
        let text = std::fs::read_to_string(&self.counter).ok()?;
        text.lines()
            .find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse().ok())
    }

    /// Returns the memory limit in bytes, or `None` if there is no limit.
    fn read_limit(&self) -> Option<u64> {
        // Without a limit, version 1 has a huge number.
        const UNLIMITED: u64 = 1 << 60;
        let text = std::fs::read_to_string(&self.limit).ok()?;
        text.trim().parse().ok().filter(|&limit| limit < UNLIMITED)
    }
}

/// Returns the files that may belong to the cgroup of a process, most specific first. `cgroups`: its `/proc/PID/cgroup`.
fn possible_files(cgroups: &str) -> Vec<Files> {
    let mut found = Vec::new();
    for line in cgroups.lines() {
        for (root, path, names) in [
            (V1.root, V1.path_in(line), V1_FILES),
            (V2.root, V2.path_in(line), V2_FILES),
            (UNIFIED_ROOT, V2.path_in(line), V2_FILES),
        ] {
            let Some(path) = path else { continue };
            found.extend([Path::new(root).join(path), root.into()].map(|dir| Files::in_dir(&dir, names)));
        }
    }
    found
}

impl std::fmt::Display for KillReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match *self {
            Self::Other => f.write_str("but not because memory ran out"),
            Self::OutOfMemory { killed, limit_bytes } => {
                let plural = if killed == 1 { "" } else { "es" };
                write!(
                    f,
                    "out of memory: the kernel killed {killed} process{plural} of its cgroup"
                )?;
                match limit_bytes {
                    Some(limit) => write!(f, " (limit: {} MiB)", limit >> 20),
                    None => Ok(()),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counters(cgroups: &str) -> Vec<String> {
        let counter = |files: Files| files.counter.to_string_lossy().into_owned();
        possible_files(cgroups).into_iter().map(counter).collect()
    }

    #[test]
    fn the_files_of_both_cgroup_versions_are_found() {
        assert_eq!(
            counters("4:memory:/a/b\n1:cpu:/\nnonsense\n"),
            [
                "/sys/fs/cgroup/memory/a/b/memory.oom_control",
                "/sys/fs/cgroup/memory/memory.oom_control"
            ]
        );
        assert_eq!(
            counters("0::/x.slice\n")[..2],
            [
                "/sys/fs/cgroup/x.slice/memory.events",
                "/sys/fs/cgroup/memory.events"
            ]
        );
        assert_eq!(counters(""), [""; 0]);
    }

    #[test]
    fn each_kill_explains_the_end_of_one_worker() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let events = |kills: u32| {
            file(
                "memory.events",
                &format!("low 0\noom 7\noom_kill {kills}\noom_group_kill 0\n"),
            )
        };
        let cgroups = Cgroups::default();
        let monitor = |kills: u32| {
            let files = Files {
                counter: events(kills),
                limit: file("memory.max", "268435456\n"),
            };
            cgroups.monitor_files(files).unwrap()
        };
        let began = Instant::now();
        let reason = |monitor: &CgroupMonitor, seconds| {
            let reason = monitor.explain_kill(began + Duration::from_secs(seconds))?;
            Some(reason.to_string())
        };
        let out_of_memory = |killed: &str| {
            format!("out of memory: the kernel killed {killed} of its cgroup (limit: 256 MiB)")
        };
        let other = "but not because memory ran out";
        // Three processes were killed before these workers started.
        let (first, second) = (monitor(3), monitor(3));
        assert_eq!(reason(&first, 1).unwrap(), other);
        events(4);
        assert_eq!(reason(&second, 2).unwrap(), out_of_memory("1 process"));
        // The same kill does not explain the end of another worker, neither immediately nor later.
        assert_eq!(reason(&first, 3).unwrap(), other);
        assert_eq!(reason(&monitor(4), 300).unwrap(), other);
        // Two workers are killed at the same time.
        events(6);
        assert_eq!(reason(&second, 301).unwrap(), out_of_memory("2 processes"));
        assert_eq!(reason(&first, 301).unwrap(), out_of_memory("1 process"));
        // A child process was killed, and its worker continued to run.
        events(7);
        first.record_kills(began + Duration::from_secs(400));
        first.record_kills(began + Duration::from_secs(431));
        assert_eq!(reason(&first, 431).unwrap(), other);
        file("memory.max", "max\n");
        events(8);
        assert_eq!(
            reason(&first, 432).unwrap(),
            "out of memory: the kernel killed 1 process of its cgroup"
        );
        file("memory.events", "");
        assert_eq!(reason(&first, 433), None);
        // When all monitors of a cgroup have been dropped, its entry is replaced.
        drop((first, second));
        assert_eq!(reason(&monitor(9), 434).unwrap(), other);
        assert_eq!(cgroups.0.lock().len(), 1);
    }

    #[test]
    fn only_a_limited_number_of_recent_increases_is_kept() {
        let began = Instant::now();
        let mut kills = Kills::new(began, 0);
        for count in 1..=1000 {
            kills.record(began, count);
            assert!(kills.increases.len() <= MAX_INCREASES);
        }
        assert_eq!(kills.settle_one(), MAX_INCREASES as u64);
        kills.record(began + MAX_KILL_AGE, 1000);
        assert_eq!((kills.settle_one(), kills.increases.len()), (0, 0));
    }
}
