//! Asks Linux about processes and files.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, Signal, getpid, getrlimit, pidfd_open, pidfd_send_signal, prlimit,
    setrlimit,
};

use super::values::{OwnUsage, Process, TICKS_PER_SECOND, Usage, bytes_after};
use crate::portable::is_portable;

/// Returns the ids of all processes.
pub fn pids() -> Vec<Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    Vec::from_iter(entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)))
}

/// Returns whether a process belongs to the container with this ID.
pub fn is_in_container(pid: u32, id: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|groups| groups.contains(id))
}

/// Returns `None` if the process does not exist or is hidden.
pub fn process(pid: Pid) -> Option<Process> {
    parse_process(pid, &read(pid, "stat"))
}

pub fn usage(pid: Pid) -> Option<Usage> {
    Some(Usage {
        cpu_ticks: parse_ticks(&read(pid, "stat"))?,
        private_bytes: bytes_after("RssAnon:", &read(pid, "status")),
    })
}

pub fn own_usage() -> Option<OwnUsage> {
    let [stat, status, of_host] = ["self/stat", "self/status", "stat"]
        .map(|name| fs::read_to_string(format!("/proc/{name}")).unwrap_or_default());
    let number = |index| field(&stat, index)?.parse::<u64>().ok();
    let booted_at = of_host
        .lines()
        .find_map(|line| line.strip_prefix("btime ")?.parse::<u64>().ok());
    // Since Linux 6.2, the size of the directory is the number of its entries.
    let size = fs::metadata("/proc/self/fd")
        .ok()
        .map(|dir| dir.len())
        .filter(|&size| size > 0);
    Some(OwnUsage {
        resident_bytes: bytes_after("VmRSS:", &status),
        virtual_bytes: number(20)?,
        threads: number(17)?,
        open_files: size.unwrap_or_else(|| fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as u64),
        started_at: booted_at.unwrap_or(0) + number(19)? / TICKS_PER_SECOND,
    })
}

pub fn command_contains(pid: Pid, text: &str) -> bool {
    read(pid, "cmdline").contains(text)
}

/// Returns whether a process has started with `NAME=VALUE`.
pub fn has_variable(pid: Pid, assignment: &str) -> bool {
    read(pid, "environ").split('\0').any(|entry| entry == assignment)
}

/// Returns whether processes can get a number that their children inherit. It is their limit for locks.
pub fn can_mark() -> bool {
    let limit = || getrlimit(Resource::Locks);
    !is_portable() && limit().maximum.is_none() && setrlimit(Resource::Locks, limit()).is_ok()
}

pub fn set_mark(pid: Pid, mark: u64) -> io::Result<()> {
    let limit = Rlimit {
        current: Some(mark),
        ..getrlimit(Resource::Locks)
    };
    Ok(prlimit(Some(pid), Resource::Locks, limit).map(drop)?)
}

pub fn mark_of(pid: Pid) -> Option<u64> {
    if pid == getpid() {
        return (!is_portable()).then(|| getrlimit(Resource::Locks))?.current;
    }
    let limits = read(pid, "limits");
    let values = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max file locks"))?;
    values.split_whitespace().next()?.parse().ok()
}

/// Returns a descriptor that becomes readable when the process ends.
pub fn open_pidfd(pid: Pid) -> io::Result<OwnedFd> {
    Ok(pidfd_open(pid, PidfdFlags::empty())?)
}

pub fn kill_pidfd(pidfd: &OwnedFd) {
    // This fails if the process has already ended.
    let _ = pidfd_send_signal(pidfd, Signal::KILL);
}

/// Returns the time for which the processors were unused, or `None` if the kernel does not count it.
pub fn idle_ticks() -> Option<u64> {
    parse_idle_ticks(&fs::read_to_string("/proc/stat").ok()?)
}

/// Returns a text that changes when the host restarts.
pub fn boot_id() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

/// Keeps the number of a file from being reused until the result is dropped, which releases no locks.
pub fn reserve_inode(path: &Path) -> io::Result<Option<File>> {
    let open = || File::options().read(true).custom_flags(libc::O_PATH).open(path);
    (!is_portable()).then(open).transpose()
}

/// Creates a file that shares the blocks of `source`. Returns false and leaves no file if this is impossible.
pub fn clone_file(source: &File, to: &Path, mode: u32) -> io::Result<bool> {
    let target = File::options().write(true).create_new(true).mode(mode).open(to)?;
    match rustix::fs::ioctl_ficlone(&target, source) {
        Ok(()) => Ok(true),
        Err(_) => fs::remove_file(to).map(|()| false),
    }
}

/// Writes all changes in the file system of `file` to its disk.
pub fn sync_file_system(file: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(file)?)
}

/// Returns the path to which standard output leads.
pub fn stdout_path() -> Option<PathBuf> {
    fs::canonicalize("/dev/stdout").ok()
}

/// Returns a file of a process, or an empty text if the process has ended.
fn read(pid: Pid, name: &str) -> String {
    let bytes = fs::read(format!("/proc/{}/{name}", pid.as_raw_pid())).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns a field of `/proc/PID/stat`. They count from the end of the name, which may contain spaces and brackets.
fn field(stat: &str, index: usize) -> Option<&str> {
    stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(index)
}

fn parse_process(pid: Pid, stat: &str) -> Option<Process> {
    let number = |index| field(stat, index)?.parse::<i32>().ok();
    Some(Process {
        pid,
        parent: number(1)?,
        group: number(2)?,
        // The state is that of the first thread. Memory and GPUs are in use until the last one has ended.
        has_ended: matches!(field(stat, 0)?, "Z" | "X") && number(17)? <= 1,
    })
}

fn parse_ticks(stat: &str) -> Option<u64> {
    (11..15)
        .map(|index| field(stat, index)?.parse::<u64>().ok())
        .sum()
}

/// Returns the sum of `idle` and `iowait`. Sandboxes such as gVisor report only zeros.
fn parse_idle_ticks(stat: &str) -> Option<u64> {
    let fields = stat.strip_prefix("cpu ")?.split_whitespace().skip(3).take(2);
    let ticks: Option<u64> = fields.map(|field| field.parse::<u64>().ok()).sum();
    ticks.filter(|&ticks| ticks > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(state: &str, threads: u32) -> String {
        format!("42 (a) (b c) {state} 1 7 7 0 -1 4194560 1 2 0 0 100 20 3 4 20 0 {threads} 0 5")
    }

    #[test]
    fn a_process_runs_until_its_last_thread_has_ended() {
        for (state, threads, has_ended) in [("S", 1, false), ("Z", 2, false), ("Z", 1, true)] {
            let found = parse_process(getpid(), &stat(state, threads)).unwrap();
            assert_eq!((found.parent, found.group, found.has_ended), (1, 7, has_ended));
        }
        assert!(parse_process(getpid(), "").is_none());
    }

    #[test]
    fn names_of_processes_may_contain_spaces_and_brackets() {
        assert_eq!(parse_ticks(&stat("S", 1)), Some(127));
        assert_eq!(parse_ticks("42 (a"), None);
        assert_eq!(
            bytes_after("RssAnon:", "VmRSS:\t 9 kB\nRssAnon:\t    12 kB\n"),
            12 * 1024
        );
        assert_eq!(bytes_after("RssAnon:", ""), 0);
    }

    #[test]
    fn a_kernel_without_counts_does_not_look_like_a_full_host() {
        assert_eq!(parse_idle_ticks("cpu  1 2 3 400 50 6 7\ncpu0 1 2"), Some(450));
        assert_eq!(parse_idle_ticks("cpu  0 0 0 0 0 0 0"), None);
    }
}
