//! Passes a file descriptor to one child process.

use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rustix::io::{FdFlags, fcntl_setfd};

/// Keeps `fd` open in the process of `command`, under the same number. Dropping `command` closes it in this process.
///
/// The flag changes only after `fork`, because processes that other threads start must not get the descriptor.
pub fn inherit(command: &mut Command, fd: OwnedFd) {
    let keep_open = move || Ok(fcntl_setfd(&fd, FdFlags::empty())?);
    // SAFETY: the closure makes one system call. It takes no lock and allocates nothing, so it may run after `fork`.
    unsafe { command.pre_exec(keep_open) };
}
