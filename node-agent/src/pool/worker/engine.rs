//! Connects requests with an engine, which is an HTTP server of this node.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Buf as _;
use mosec_dispatch::{Payload, Tunnel};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::oneshot;

use super::engine_activity::Activity;

/// Pause before another attempt to connect. An engine may not accept all connections at once if many requests arrive
/// together.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// An engine that accepts connections.
#[derive(Debug, Clone)]
pub(crate) struct Engine {
    /// Path of a Unix socket, or `host:port`.
    pub(crate) address: Arc<str>,
    /// Maximum number of requests at the same time.
    pub(crate) max_concurrency: u32,
    /// `None` if no health check depends on the connections.
    pub(crate) activity: Option<Activity>,
}

/// The data of a request for a Python worker. Only the agent may send it, because workers unpickle the results of earlier
/// stages.
pub(crate) struct Input {
    /// Selects the codec, see [`Pool::item_flags`](crate::pool::Pool::item_flags).
    pub(crate) flags: u32,
    pub(crate) payload: Payload,
}

/// The side that has closed a connection first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClosedBy {
    Gateway,
    Replica,
}

impl Engine {
    /// Opens a connection and sends `input`: its flags (4 bytes), its length (8 bytes) and its payload. The receiver
    /// completes when the tunnel is dropped.
    pub(crate) async fn connect(
        &self,
        input: Option<Input>,
    ) -> io::Result<(Tunnel, oneshot::Receiver<ClosedBy>)> {
        let mut stream = loop {
            match self.try_connect().await {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                result => break result?,
            }
        };
        if let Some(Input { flags, payload }) = input {
            let (flags, length) = (flags.to_le_bytes(), (payload.len() as u64).to_le_bytes());
            let mut data = flags.chain(&length[..]).chain(payload.to_bytes());
            stream.write_all_buf(&mut data).await?;
        }
        let (on_drop, closed) = oneshot::channel();
        let connection = EngineConnection {
            stream,
            activity: self.activity.clone(),
            closed_by: ClosedBy::Gateway,
            on_drop: Some(on_drop),
        };
        Ok((Box::new(connection), closed))
    }

    async fn try_connect(&self) -> io::Result<Tunnel> {
        if self.address.starts_with('/') {
            let stream = UnixStream::connect(&*self.address).await?;
            return Ok(Box::new(stream));
        }
        let stream = TcpStream::connect(&*self.address).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }
}

/// A connection to an engine.
struct EngineConnection {
    stream: Tunnel,
    activity: Option<Activity>,
    closed_by: ClosedBy,
    on_drop: Option<oneshot::Sender<ClosedBy>>,
}

impl Drop for EngineConnection {
    fn drop(&mut self) {
        if let Some(sender) = self.on_drop.take() {
            let _ = sender.send(self.closed_by);
        }
    }
}

impl AsyncRead for EngineConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let free = buffer.remaining();
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        // No data is read at the end of the stream and after an error.
        if free > 0 && buffer.remaining() == free {
            self.closed_by = ClosedBy::Replica;
        } else if let Some(activity) = &self.activity {
            activity.record();
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for EngineConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write(context, bytes));
        // An engine may respond and close its connection before it has read the complete request. The rest is discarded,
        // so that the response can still be read.
        Poll::Ready(result.or_else(|_| {
            self.closed_by = ClosedBy::Replica;
            Ok(bytes.len())
        }))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
