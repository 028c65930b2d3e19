//! Asks macOS about processes and files. The modules for Linux describe the functions.

use std::convert::Infallible;
use std::ffi::{CStr, OsString};
use std::fs::File;
use std::io::{self, ErrorKind::Unsupported};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr::null_mut;
use std::sync::{Arc, LazyLock};

use libc::c_int;
use rustix::fs::{CWD, CloneFlags};
use rustix::process::{Pid, getpid};

use super::values::{Access, FileEvent, OwnUsage, Process, TICKS_PER_SECOND, Usage};

/// All process ids are lower.
const MAX_PIDS: usize = 100_000;

/// Has no values, because macOS does not report when a file is read. The private field hides this from callers, whose
/// code the compiler would report as unreachable.
pub struct DirectoryWatch(Infallible);

impl DirectoryWatch {
    pub fn open() -> io::Result<Self> {
        Err(Unsupported.into())
    }

    pub fn add(&self, _directory: &Path) -> io::Result<i32> {
        match self.0 {}
    }

    pub fn remove(&self, _directory: i32) {
        match self.0 {}
    }

    pub fn wait(&self, _other: BorrowedFd<'_>) -> io::Result<()> {
        match self.0 {}
    }

    pub fn read(&self) -> Vec<FileEvent> {
        match self.0 {}
    }
}

pub fn pids() -> Vec<Pid> {
    let mut ids: Vec<c_int> = vec![0; MAX_PIDS];
    let bytes = size_of_val(&ids[..]) as c_int;
    // SAFETY: the pointer and the size are those of `ids`.
    let count = unsafe { libc::proc_listallpids(ids.as_mut_ptr().cast(), bytes) };
    ids.truncate(count.try_into().unwrap_or(0));
    ids.into_iter().filter_map(Pid::from_raw).collect()
}

pub fn process(pid: Pid) -> Option<Process> {
    // SAFETY: the structure contains only numbers.
    let info: libc::proc_bsdinfo = unsafe { read_info(pid, libc::PROC_PIDTBSDINFO) }?;
    Some(Process {
        pid,
        parent: info.pbi_ppid.cast_signed(),
        group: info.pbi_pgid.cast_signed(),
        has_ended: info.pbi_status == libc::SZOMB,
    })
}

pub fn usage(pid: Pid) -> Option<Usage> {
    // SAFETY: the structure contains only numbers, and has the requested version. Despite the declared type, the kernel
    // writes to the pointer itself.
    let info = unsafe {
        let mut info: libc::rusage_info_v2 = std::mem::zeroed();
        let result = libc::proc_pid_rusage(pid.as_raw_pid(), libc::RUSAGE_INFO_V2, (&raw mut info).cast());
        (result == 0).then_some(info)?
    };
    let time = info.ri_user_time + info.ri_system_time + info.ri_child_user_time + info.ri_child_system_time;
    // Under Rosetta, `mach_timebase_info` would not give the unit of these times.
    let per_second = u64::from_le_bytes(read_setting(c"hw.tbfrequency")?);
    Some(Usage {
        private_bytes: info.ri_phys_footprint,
        cpu_ticks: time.checked_div(per_second / TICKS_PER_SECOND)?,
    })
}

pub fn own_usage() -> Option<OwnUsage> {
    // SAFETY: the structure contains only numbers.
    let info: libc::proc_taskallinfo = unsafe { read_info(getpid(), libc::PROC_PIDTASKALLINFO) }?;
    Some(OwnUsage {
        resident_bytes: info.ptinfo.pti_resident_size,
        virtual_bytes: info.ptinfo.pti_virtual_size,
        threads: info.ptinfo.pti_threadnum.try_into().ok()?,
        open_files: std::fs::read_dir("/dev/fd").map_or(0, Iterator::count) as u64,
        started_at: info.pbsd.pbi_start_tvsec,
    })
}

pub fn command_contains(pid: Pid, text: &str) -> bool {
    read_arguments(pid).contains(text)
}

/// The kernel hides the variables of Apple's own programs, such as `/bin/sleep`.
pub fn has_variable(pid: Pid, assignment: &str) -> bool {
    read_arguments(pid).split('\0').any(|entry| entry == assignment)
}

pub fn idle_ticks() -> Option<u64> {
    #[allow(deprecated, reason = "libc only recommends another crate")]
    // SAFETY: the function only returns a number. Each call would add a reference to the port.
    static HOST: LazyLock<libc::mach_port_t> = LazyLock::new(|| unsafe { libc::mach_host_self() });
    let mut ticks = [0_u32; libc::HOST_CPU_LOAD_INFO_COUNT as usize];
    let (pointer, mut count) = (ticks.as_mut_ptr().cast(), libc::HOST_CPU_LOAD_INFO_COUNT);
    // SAFETY: the pointer and the count are those of `ticks`.
    let result = unsafe { libc::host_statistics(*HOST, libc::HOST_CPU_LOAD_INFO, pointer, &raw mut count) };
    (result == 0).then(|| ticks[libc::CPU_STATE_IDLE as usize].into())
}

pub fn boot_id() -> Option<String> {
    let bytes: [u8; 64] = read_setting(c"kern.bootsessionuuid")?;
    Some(CStr::from_bytes_until_nul(&bytes).ok()?.to_str().ok()?.into())
}

/// Closing any descriptor would release the locks, but APFS does not reuse numbers.
pub fn reserve_inode(_: &Path) -> io::Result<Option<File>> {
    Ok(None)
}

/// The clone gets the mode of `source`.
pub fn clone_file(source: &File, to: &Path, _mode: u32) -> io::Result<bool> {
    Ok(rustix::fs::fclonefileat(source, CWD, to, CloneFlags::NOFOLLOW).is_ok())
}

pub fn sync_file_system(file: &File) -> io::Result<()> {
    const SYNC_VOLUME_FULLSYNC: c_int = 1;
    const SYNC_VOLUME_WAIT: c_int = 2;
    unsafe extern "C" {
        safe fn fsync_volume_np(fd: BorrowedFd<'_>, flags: c_int) -> c_int;
    }
    match fsync_volume_np(file.as_fd(), SYNC_VOLUME_FULLSYNC | SYNC_VOLUME_WAIT) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

/// The entries of `/dev/fd` are no links.
pub fn stdout_path() -> Option<PathBuf> {
    let path = rustix::fs::getpath(io::stdout()).ok()?;
    Some(OsString::from_vec(path.into_bytes()).into())
}

/// # Safety
///
/// All bytes must be valid for `T`.
unsafe fn read_info<T>(pid: Pid, flavor: c_int) -> Option<T> {
    let size = size_of::<T>() as c_int;
    // SAFETY: the pointer and the size are those of `info`, which may have any content.
    unsafe {
        let mut info: T = std::mem::zeroed();
        (libc::proc_pidinfo(pid.as_raw_pid(), flavor, 0, (&raw mut info).cast(), size) == size)
            .then_some(info)
    }
}

/// Returns a value of the kernel, followed by zeros.
fn read_setting<const N: usize>(name: &CStr) -> Option<[u8; N]> {
    let (mut bytes, mut size) = ([0_u8; N], N);
    let pointer = bytes.as_mut_ptr().cast();
    // SAFETY: the pointer and the size are those of `bytes`.
    let result = unsafe { libc::sysctlbyname(name.as_ptr(), pointer, &raw mut size, null_mut(), 0) };
    (result == 0).then_some(bytes)
}

/// Returns the arguments and variables of a process, with zeros between them, or nothing if it has ended.
fn read_arguments(pid: Pid) -> String {
    let mut name = [libc::CTL_KERN, libc::KERN_PROCARGS2, pid.as_raw_pid()];
    // SAFETY: the function only returns a number. The kernel refuses a larger buffer.
    let mut size = usize::try_from(unsafe { libc::sysconf(libc::_SC_ARG_MAX) }).unwrap_or(0);
    let mut bytes = vec![0_u8; size];
    let pointer = bytes.as_mut_ptr().cast();
    // SAFETY: the pointers and the sizes are those of `name` and `bytes`.
    let result = unsafe { libc::sysctl(name.as_mut_ptr(), 3, pointer, &raw mut size, null_mut(), 0) };
    bytes.truncate(if result == 0 { size } else { 0 });
    String::from_utf8_lossy(&bytes).into_owned()
}

// The remaining functions have no substitute.

pub fn can_mark() -> bool {
    false
}

pub fn set_mark(_: Pid, _: u64) -> io::Result<()> {
    Err(Unsupported.into())
}

pub fn mark_of(_: Pid) -> Option<u64> {
    None
}

pub fn open_pidfd(_: Pid) -> io::Result<OwnedFd> {
    Err(Unsupported.into())
}

pub fn kill_pidfd(_: &OwnedFd) {}

pub fn can_isolate() -> bool {
    false
}

pub fn is_in_container(_: u32, _: &str) -> bool {
    false
}

pub fn can_hide_sockets() -> bool {
    false
}

pub fn isolation_gaps() -> impl Iterator<Item = &'static str> {
    std::iter::empty()
}

pub fn create_ruleset(_: &[(PathBuf, Access)]) -> io::Result<OwnedFd> {
    Err(Unsupported.into())
}

pub fn confine(_: &mut Command, _: Arc<OwnedFd>) {
    unreachable!("no ruleset can be created");
}

pub fn disable_core_dumps() -> io::Result<()> {
    Err(Unsupported.into())
}
