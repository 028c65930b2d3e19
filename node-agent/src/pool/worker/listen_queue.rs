//! Distinguishes a busy Unix socket from a closed one on macOS, which refuses connections to both (ADR 93).
//!
//! A server accepts connections in their order. So its queue is empty once the newest one has delivered data or its end.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use tokio::net::UnixStream;
use tokio::sync::Mutex;

/// Tracks the connections that a server has not accepted yet.
#[derive(Debug, Default)]
pub(super) struct ListenQueue {
    /// Number of the newest connection. The lock keeps the numbers in the order of the queue.
    newest: Mutex<u64>,
    /// Number of the newest connection that has left the queue.
    left: Arc<AtomicU64>,
}

/// The place of a connection in the queue.
#[derive(Debug)]
pub(super) struct ListenTicket(Arc<AtomicU64>, u64);

impl ListenQueue {
    /// Connects to `path`. Like Linux, fails with `WouldBlock` if the queue may be full.
    pub(super) async fn connect(&self, path: &str) -> io::Result<(UnixStream, ListenTicket)> {
        let mut newest = self.newest.lock().await;
        let refusal = if self.left.load(Relaxed) < *newest {
            ErrorKind::WouldBlock
        } else {
            ErrorKind::ConnectionRefused
        };
        let stream = UnixStream::connect(path)
            .await
            .map_err(|error| match error.kind() {
                // Tests on Linux must not know more than macOS does.
                ErrorKind::ConnectionRefused | ErrorKind::WouldBlock => refusal.into(),
                _ => error,
            })?;
        mosec_os::imitate_small_buffer(&stream)?;
        *newest += 1;
        Ok((stream, ListenTicket(self.left.clone(), *newest)))
    }
}

impl ListenTicket {
    /// Records that the server has used or closed the connection.
    pub(super) fn leave(&self) {
        self.0.fetch_max(self.1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_queue_is_not_mistaken_for_a_closed_socket() {
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        let path = format!("{}/s", dir.path().display());
        let socket = tokio::net::UnixSocket::new_stream().unwrap();
        socket.bind(&path).unwrap();
        let (listener, queue) = (socket.listen(2).unwrap(), ListenQueue::default());
        let mut waiting = Vec::new();
        while let Ok(connection) = queue.connect(&path).await {
            waiting.push(connection);
        }
        let error = async || queue.connect(&path).await.unwrap_err().kind();
        assert_eq!(error().await, ErrorKind::WouldBlock);
        let _accepted = listener.accept().await.unwrap();
        waiting[0].1.leave();
        let (_stream, newest) = queue.connect(&path).await.unwrap();
        assert_eq!(error().await, ErrorKind::WouldBlock);
        drop(listener);
        newest.leave();
        assert_eq!(error().await, ErrorKind::ConnectionRefused);
    }
}
