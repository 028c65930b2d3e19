//! A stream that fails when its peer may no longer use it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::certificate::Certificate;
use crate::identity::live::LiveIdentity;

/// A stream whose reads fail after a future has completed. HTTP/2 always reads, so this ends all its calls.
pub struct LimitedStream<S> {
    stream: S,
    /// Returns the error. `None` after it has completed.
    end: Option<BoxFuture<'static, io::Error>>,
}

impl<S> LimitedStream<S> {
    pub fn new(stream: S, end: impl Future<Output = io::Error> + Send + 'static) -> Self {
        let end = Some(end.boxed());
        Self { stream, end }
    }

    /// Limits a stream to the time in which `identity` trusts the certificate of the peer.
    pub fn while_trusted(stream: S, identity: LiveIdentity, peer: Certificate) -> Self {
        Self::new(stream, async move {
            let reason = identity.until_distrusted(&peer, |_| true).await;
            io::Error::new(io::ErrorKind::ConnectionAborted, reason)
        })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.end.as_mut().map(|end| end.poll_unpin(context)) {
            Some(Poll::Pending) => Pin::new(&mut self.stream).poll_read(context, buffer),
            Some(Poll::Ready(error)) => {
                self.end = None;
                Poll::Ready(Err(error))
            }
            None => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
