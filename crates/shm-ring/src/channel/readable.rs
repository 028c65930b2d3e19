//! Waits for a channel's file descriptors in a Tokio runtime.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::task::{Context, Poll};

use tokio::io::unix::{AsyncFd, AsyncFdReadyGuard};

/// Waits until a doorbell rings or a socket has a message.
///
/// Each ring of the doorbell and each message ends the wait, even if earlier ones have not been read
/// (edge-triggered). Callers therefore do not have to reset a doorbell. They first check the response ring or the
/// socket, and wait only if it is empty.
#[derive(Debug)]
pub struct Readable(AsyncFd<OwnedFd>);

impl Readable {
    /// Duplicates `fd` and watches the duplicate, which stays open until this value is dropped.
    ///
    /// # Errors
    /// Returns an error if `fd` cannot be duplicated or registered.
    ///
    /// # Panics
    /// Panics outside of a Tokio runtime.
    pub fn new(fd: BorrowedFd<'_>) -> io::Result<Self> {
        let fd = fd.try_clone_to_owned()?;
        // SAFETY: `fd` is open, and an `OwnedFd` always returns the same descriptor. The `AsyncFd` owns it, and this
        // module never takes or replaces it. So it stays open and refers to the same file until the `AsyncFd` is
        // dropped.
        let registered = unsafe { AsyncFd::register_with_interest(fd, tokio::io::Interest::READABLE) };
        Ok(Self(registered.map_err(io::Error::from)?))
    }

    /// Waits until the doorbell rings or a message arrives.
    ///
    /// # Cancel safety
    /// This function is cancel safe.
    pub async fn wait(&self) -> io::Result<()> {
        self.0.readable().await?.clear_ready();
        Ok(())
    }

    /// Like [`Readable::wait`], but stays ready until the caller clears the result.
    pub fn poll(&self, cx: &mut Context<'_>) -> Poll<io::Result<AsyncFdReadyGuard<'_, OwnedFd>>> {
        self.0.poll_read_ready(cx)
    }
}
