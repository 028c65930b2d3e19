//! Applies a Landlock ruleset to a child process, between `fork` and `exec` (ADR 47).
//!
//! A thread that restricts itself and then starts the child would need no `unsafe`. But both would be in one Landlock
//! domain, so the child could trace this thread, and read all memory of its process.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;

use libc::{c_long, syscall};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

/// Header for `capset`: version 3 of the interface, and the calling thread.
const CAPABILITY_HEADER: [u32; 2] = [0x2008_0522, 0];
/// The effective, permitted and inheritable set, for the lower and the upper half of all capabilities.
const NO_CAPABILITIES: [u32; 6] = [0; 6];
/// For arguments without a meaning. `syscall` reads a whole register for each.
const UNUSED: c_long = 0;

/// Makes the process of `command` start with the rules of `ruleset`, without capabilities, and without a way to gain
/// privileges. If the kernel refuses this, the start fails.
pub fn confine(command: &mut Command, ruleset: Arc<OwnedFd>) {
    let check = |result: c_long| match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    };
    let restrict = move || {
        let (option, on) = (c_long::from(libc::PR_SET_NO_NEW_PRIVS), c_long::from(true));
        let (mut header, ruleset) = (CAPABILITY_HEADER, c_long::from(ruleset.as_raw_fd()));
        // SAFETY: only `capset` gets pointers, and the arrays have the layout of its arguments.
        unsafe {
            check(syscall(libc::SYS_prctl, option, on, UNUSED, UNUSED, UNUSED))?;
            check(syscall(
                libc::SYS_capset,
                header.as_mut_ptr(),
                NO_CAPABILITIES.as_ptr(),
            ))?;
            check(syscall(libc::SYS_landlock_restrict_self, ruleset, UNUSED))
        }
    };
    // SAFETY: the closure only makes system calls. It takes no lock and allocates nothing, so it may run after `fork`.
    unsafe { command.pre_exec(restrict) };
}

/// Disables core dumps of this process, whatever its resource limits are.
pub fn disable_core_dumps() -> io::Result<()> {
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}
