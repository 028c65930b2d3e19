//! Wakes the process on the other side of a channel.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;

use crate::portable::is_portable;

/// On macOS, the timeout of `poll` is a number of milliseconds with 31 bits.
const MAX_WAIT_SECONDS: i64 = 2_000_000;

/// An eventfd, or a pipe in the portable code. Workers wait for it with `poll`, and the agent with its Tokio runtime.
#[derive(Debug)]
pub struct Doorbell {
    fd: OwnedFd,
    /// The other end of a pipe. Each process has both ends, so it can wake itself, and never gets a SIGPIPE.
    writer: Option<OwnedFd>,
}

/// Reason why a wait ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitResult {
    /// The doorbell has rung, or there was no need to wait.
    Ready,
    Timeout,
    /// A signal handler has run.
    Interrupted,
}

impl Doorbell {
    pub fn new() -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        if !is_portable() {
            use rustix::event::{EventfdFlags, eventfd};
            let fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
            return Ok(Self::from_fds(fd, None));
        }
        let (reader, writer) = io::pipe()?;
        rustix::io::ioctl_fionbio(&reader, true)?;
        rustix::io::ioctl_fionbio(&writer, true)?;
        Ok(Self::from_fds(reader.into(), Some(writer.into())))
    }

    pub fn from_fds(fd: OwnedFd, writer: Option<OwnedFd>) -> Self {
        Self { fd, writer }
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    pub fn writer(&self) -> Option<BorrowedFd<'_>> {
        // The condition removes the branch from optimized builds for Linux.
        self.writer.as_ref().filter(|_| is_portable()).map(AsFd::as_fd)
    }

    /// Ends the current wait of the other side, or its next one.
    pub fn ring(&self) {
        let fd = self.writer().unwrap_or(self.fd());
        // This fails only if the counter or the pipe is full. The other side is then woken anyway.
        let _ = rustix::io::retry_on_intr(|| rustix::io::write(fd, &1_u64.to_ne_bytes()));
    }

    /// Resets the doorbell, so that the next wait does not end because of earlier rings.
    pub fn clear(&self) {
        let read = |bytes: &mut [u8]| rustix::io::retry_on_intr(|| rustix::io::read(&self.fd, &mut *bytes));
        if is_portable() {
            while read(&mut [0; 512]) == Ok(512) {}
        } else {
            let _ = read(&mut [0; 8]);
        }
    }

    /// Sleeps until the doorbell rings, a signal arrives or `timeout` expires. Then resets the doorbell if it has rung.
    pub fn wait(&self, timeout: Option<Duration>) -> Result<WaitResult, Errno> {
        let timeout = timeout.map(|timeout| Timespec {
            tv_sec: i64::try_from(timeout.as_secs())
                .map_or(MAX_WAIT_SECONDS, |seconds| seconds.min(MAX_WAIT_SECONDS)),
            tv_nsec: timeout.subsec_nanos().into(),
        });
        match rustix::event::poll(&mut [PollFd::new(&self.fd, PollFlags::IN)], timeout.as_ref()) {
            Ok(0) => Ok(WaitResult::Timeout),
            Ok(_) => {
                self.clear();
                Ok(WaitResult::Ready)
            }
            Err(Errno::INTR) => Ok(WaitResult::Interrupted),
            Err(errno) => Err(errno),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_rings_end_only_one_wait() {
        let doorbell = Doorbell::new().unwrap();
        assert_eq!(doorbell.wait(Some(Duration::ZERO)), Ok(WaitResult::Timeout));
        // These are more than a pipe holds.
        (0..10_000).for_each(|_| doorbell.ring());
        assert_eq!(doorbell.wait(None), Ok(WaitResult::Ready));
        assert_eq!(
            doorbell.wait(Some(Duration::from_millis(1))),
            Ok(WaitResult::Timeout)
        );
    }
}
