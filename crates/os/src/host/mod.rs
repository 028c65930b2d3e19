//! The processes, files and resources of this host. `macos` has the same public items as the modules for Linux.

#[cfg(target_os = "linux")]
mod confine;
mod idle;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(target_os = "linux")]
mod ruleset;
mod values;
#[cfg(target_os = "linux")]
mod watch;

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use mosec_types::NodeId;
use rustix::process::Pid;

pub use self::idle::IdleMeter;
#[cfg(target_os = "macos")]
pub use self::macos::*;
pub use self::values::{
    Access, FileAction, FileEvent, OwnUsage, Process, TICKS_PER_SECOND, Usage, bytes_after,
};
#[cfg(target_os = "linux")]
pub use self::{confine::*, linux::*, ruleset::*, watch::*};
use crate::portable::is_portable;

/// Returns the name of this host.
pub fn name() -> Option<String> {
    let mut bytes = [0_u8; 256];
    // SAFETY: the pointer and the length are those of `bytes`.
    let result = unsafe { libc::gethostname(bytes.as_mut_ptr().cast(), bytes.len()) };
    let name = std::ffi::CStr::from_bytes_until_nul(&bytes).ok()?;
    (result == 0).then(|| name.to_string_lossy().into_owned())
}

/// Returns the first label of this host's name, or `None` if it is not a valid name in the cluster.
pub fn short_name() -> Option<String> {
    let full = name()?;
    let label = full.trim().split('.').next()?.to_lowercase();
    NodeId::new(label).ok().map(|name| name.to_string())
}

/// Returns the memory of this machine, or zero if it is unknown.
pub fn physical_bytes() -> usize {
    // SAFETY: the function only returns a number.
    let read = |name| usize::try_from(unsafe { libc::sysconf(name) }).unwrap_or(0);
    read(libc::_SC_PHYS_PAGES) * read(libc::_SC_PAGESIZE)
}

/// Reads a file in `/proc`, for a feature that only Linux has. Fails in the portable code.
pub fn read_proc(name: &str) -> io::Result<String> {
    if is_portable() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(String::from_utf8_lossy(&std::fs::read(format!("/proc/{name}"))?).into_owned())
}

/// Returns whether this process sees the process IDs that the kernel and its drivers use. False in most containers.
pub fn has_host_pids() -> bool {
    /// Linux gives its first namespace a fixed number.
    const INITIAL_NAMESPACE: &str = "pid:[4026531836]";
    std::fs::read_link("/proc/self/ns/pid").is_ok_and(|name| name.as_os_str() == INITIAL_NAMESPACE)
}

/// Returns how many bytes a process and its ended children have written to files on disks. `None` if this is unknown.
pub fn written_bytes(pid: Pid) -> Option<u64> {
    let counters = read_proc(&format!("{}/io", pid.as_raw_pid())).ok()?;
    let value = counters
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: "))?;
    value.parse().ok()
}

/// Returns a path that leads to an open file, for a feature that only Linux has.
pub fn descriptor_path(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Locks one byte until `file` is closed. Fails with `InvalidInput` if the system has no such locks.
pub fn lock_byte(file: &File, offset: i64) -> io::Result<()> {
    control_lock(file, libc::F_OFD_SETLK, offset).map(drop)
}

/// Returns whether no other open file has locked this byte.
pub fn is_unlocked(file: &File, offset: i64) -> bool {
    let unlocked: i16 = libc::F_UNLCK as _;
    control_lock(file, libc::F_OFD_GETLK, offset).is_ok_and(|lock| lock.l_type == unlocked)
}

fn control_lock(file: &File, command: libc::c_int, offset: i64) -> io::Result<libc::flock> {
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as _,
        l_whence: libc::SEEK_SET as _,
        l_start: offset,
        l_len: 1,
        l_pid: 0,
    };
    // SAFETY: both commands take a pointer to this structure.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(lock),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use rustix::process::{WaitId, WaitIdOptions, getpid, waitid};

    use super::*;

    #[test]
    fn a_child_is_described_until_it_ends() {
        let script = "import time\nkept = b'x' * 50_000_000\nwhile time.process_time() < 0.2: pass\nprint(flush=True)\ninput()";
        let mut command = Command::new("python3");
        command.args(["-c", script]).env("COLOR", "red").process_group(0);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut String::new())
            .unwrap();
        let pid = Pid::from_child(&child);
        assert!(pids().contains(&pid));
        let found = process(pid).unwrap();
        assert_eq!(
            (found.parent, found.group, found.has_ended),
            (getpid().as_raw_pid(), pid.as_raw_pid(), false)
        );
        assert!(command_contains(pid, script) && !command_contains(pid, "another script"));
        assert!(has_variable(pid, "COLOR=red") && !has_variable(pid, "COLOR=re"));
        let used = usage(pid).unwrap();
        assert!(
            (40_000_000..500_000_000).contains(&used.private_bytes),
            "{used:?}"
        );
        assert!((10..800).contains(&used.cpu_ticks), "{used:?}");
        child.kill().unwrap();
        waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        assert!(process(pid).is_none_or(|zombie| zombie.has_ended));
        child.wait().unwrap();
    }

    #[test]
    fn the_host_has_a_name_and_memory() {
        let expected = Command::new("uname").arg("-n").output().unwrap().stdout;
        assert_eq!(name().unwrap().as_bytes(), expected.trim_ascii_end());
        assert!(physical_bytes() as u64 > own_usage().unwrap().resident_bytes);
    }
}
