//! The values that the functions of both systems take and return.

use rustix::process::Pid;

/// An event in a directory that a `DirectoryWatch` has the number `directory` for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileEvent {
    pub directory: i32,
    pub name: std::ffi::OsString,
    pub action: FileAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileAction {
    /// The file was created, truncated or written.
    Modified,
    ClosedAfterWriting,
    /// A file was read, or a directory was listed.
    ClosedAfterReading,
    /// Another file has got the name, or the entry is a directory that was deleted.
    Replaced,
    /// The entry is a new directory.
    DirectoryCreated,
    /// The watched directory itself was deleted or removed from the watch. The event has no name.
    WatchEnded,
}

/// Unit of processor times, which is the same on all supported systems.
pub const TICKS_PER_SECOND: u64 = 100;

/// The place of a process among the others.
#[derive(Debug, Clone, Copy)]
pub struct Process {
    pub pid: Pid,
    pub parent: i32,
    pub group: i32,
    /// Whether it only waits for its parent to read its status.
    pub has_ended: bool,
}

/// The resources that a process uses.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    /// Memory without files. On macOS, this is the footprint, which includes buffers of the GPU.
    pub private_bytes: u64,
    /// Includes child processes that have ended.
    pub cpu_ticks: u64,
}

/// The values of the standard metrics of this process.
#[derive(Debug, Clone, Copy)]
pub struct OwnUsage {
    pub resident_bytes: u64,
    pub virtual_bytes: u64,
    pub threads: u64,
    pub open_files: u64,
    /// In seconds since 1970.
    pub started_at: u64,
}

/// The use of a path that a rule allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Connect to sockets.
    Connect,
    /// Also read and run files.
    Read,
    /// Also write to existing files.
    Change,
    /// Also create, rename and remove files.
    Write,
}

/// Returns the size in a line of a file in `/proc`, or 0 if no line has this label.
pub fn bytes_after(label: &str, text: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(label));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}
