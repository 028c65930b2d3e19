//! Wakes the process on the other side of a channel.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec};
use rustix::io::Errno;

/// An eventfd. Workers wait for it with `poll`, and the agent with its Tokio runtime.
#[derive(Debug)]
pub(crate) struct Doorbell(OwnedFd);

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
    pub(crate) fn new() -> Result<Self, Errno> {
        rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).map(Self)
    }

    pub(crate) fn from_fd(fd: OwnedFd) -> Self {
        Self(fd)
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Ends the current wait of the other side, or its next one.
    pub(crate) fn ring(&self) {
        // This fails only if the counter is at its maximum. The other side is then woken anyway.
        let _ = rustix::io::retry_on_intr(|| rustix::io::write(&self.0, &1_u64.to_ne_bytes()));
    }

    /// Resets the doorbell, so that the next wait does not end because of earlier rings.
    fn clear(&self) {
        let mut count = [0; 8];
        let _ = rustix::io::retry_on_intr(|| rustix::io::read(&self.0, &mut count));
    }

    /// Sleeps until the doorbell rings, a signal arrives or `timeout` expires. Then resets the doorbell if it has rung.
    pub(crate) fn wait(&self, timeout: Option<Duration>) -> Result<WaitResult, Errno> {
        let timeout = timeout.map(|timeout| Timespec {
            tv_sec: i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: timeout.subsec_nanos().into(),
        });
        match rustix::event::poll(&mut [PollFd::new(&self.0, PollFlags::IN)], timeout.as_ref()) {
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
        doorbell.ring();
        doorbell.ring();
        assert_eq!(doorbell.wait(None), Ok(WaitResult::Ready));
        assert_eq!(
            doorbell.wait(Some(Duration::from_millis(1))),
            Ok(WaitResult::Timeout)
        );
    }
}
