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

/// Keeps the sockets and pipes that other threads are creating out of the process of `command`. Must precede [`inherit`].
///
/// Linux needs nothing for this, but macOS can make them private only with a second call.
pub fn inherit_nothing(command: &mut Command) {
    let make_private = || {
        // A new descriptor has the lowest free number, and macOS permits this many by default.
        for fd in 3..10_240 {
            // SAFETY: the call gets no pointer, and fails for a number that is not open.
            unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
        Ok(())
    };
    if mosec_os::is_portable() {
        // SAFETY: as in `inherit`.
        unsafe { command.pre_exec(make_private) };
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn a_child_gets_only_the_chosen_descriptor() {
        let (chosen, other) = std::io::pipe().unwrap();
        if mosec_os::is_portable() {
            fcntl_setfd(&other, FdFlags::empty()).unwrap();
        }
        let paths = [chosen.as_raw_fd(), other.as_raw_fd()].map(|fd| format!("/dev/fd/{fd}"));
        let mut command = Command::new("sh");
        command.args(["-c", "test -p $0 && ! test -p $1"]).args(paths);
        inherit_nothing(&mut command);
        inherit(&mut command, chosen.into());
        assert!(command.status().unwrap().success());
    }
}
