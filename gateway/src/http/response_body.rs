//! Hot path. The bodies of responses: complete ones and streams.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

use super::stall::ReadProgress;

pub(crate) type BodyError = Box<dyn Error + Send + Sync>;
type BoxedBody = Pin<Box<dyn Body<Data = Bytes, Error = BodyError> + Send>>;

/// Body of a response. The boxes keep it small, because each response is moved many times.
pub(crate) enum ResponseBody {
    Full(FullBody),
    Events(BoxedBody),
    Tunnel(BoxedBody),
    /// A complete result that is not in memory, or that has trailers.
    File(BoxedBody),
    /// One of the others, which the access log measures. Only hyper sees it.
    Logged(BoxedBody),
}

/// A body whose bytes are all available.
///
/// Over HTTP/1, hyper gets all bytes at once. Over HTTP/2, it gets large bodies in chunks. Otherwise, all
/// unread bytes would be in the buffers of the connection, and [`ReadProgress`] could not detect whether the
/// client reads them.
pub(crate) struct FullBody {
    remaining: Bytes,
    /// `None` for small bodies, and if the kernel detects clients that do not read.
    progress: Option<Arc<ReadProgress>>,
    has_started: bool,
}

/// Chunk size for large bodies over HTTP/2. Clients must read one chunk within the write timeout.
const CHUNK_BYTES: usize = 64 * 1024;
/// Maximum size of a body that is not watched. A connection has at most 200 streams, so such bodies need
/// little memory even if its client does not read them.
pub(crate) const MAX_UNWATCHED_BYTES: usize = 1024;

impl FullBody {
    fn next_chunk(&mut self) -> Option<Bytes> {
        let is_first = !std::mem::replace(&mut self.has_started, true);
        if is_first && self.remaining.len() > MAX_UNWATCHED_BYTES {
            self.progress = ReadProgress::watch();
        }
        let remaining = self.remaining.len();
        let chunk = match &self.progress {
            None => remaining,
            Some(progress) => {
                progress.mark_unread();
                // Hyper polls for a chunk when the client's window has space for all previous ones. The last
                // byte is a chunk of its own, so that the body exists, and is watched, until the client has
                // read the others.
                CHUNK_BYTES.min(remaining.saturating_sub(1)).max(1)
            }
        };
        (remaining > 0).then(|| self.remaining.split_to(chunk))
    }
}

impl ResponseBody {
    pub(crate) fn is_stream(&self) -> bool {
        matches!(self, Self::Events(_) | Self::Tunnel(_))
    }

    /// Returns the bytes, or `None` if the body is a stream or empty. Must be called before the body is sent.
    pub(crate) fn full_bytes(&self) -> Option<&Bytes> {
        match self {
            Self::Full(body) => Some(&body.remaining).filter(|bytes| !bytes.is_empty()),
            Self::Events(_) | Self::Tunnel(_) | Self::File(_) | Self::Logged(_) => None,
        }
    }
}

impl From<Bytes> for ResponseBody {
    fn from(bytes: Bytes) -> Self {
        Self::Full(FullBody {
            remaining: bytes,
            progress: None,
            has_started: false,
        })
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            Self::Full(body) => Poll::Ready(body.next_chunk().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Events(body) | Self::Tunnel(body) | Self::File(body) | Self::Logged(body) => {
                body.as_mut().poll_frame(context)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Full(body) => body.remaining.is_empty(),
            Self::Events(body) | Self::Tunnel(body) | Self::File(body) | Self::Logged(body) => {
                body.is_end_stream()
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Full(body) => SizeHint::with_exact(body.remaining.len() as u64),
            Self::Events(body) | Self::Tunnel(body) | Self::File(body) | Self::Logged(body) => {
                body.size_hint()
            }
        }
    }
}
