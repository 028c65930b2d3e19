//! Hot path. Reads frames from a stream.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::config::MAX_INLINE_BYTES;
use crate::frame::{Frame, FrameError, HEADER_BYTES, Header};

/// Free space of the buffer before each read.
const READ_BYTES: usize = 64 * 1024;
/// Maximum memory for a large frame when only its header has arrived. This is as much as quinn stores for each stream.
const INITIAL_BYTES: usize = 2 * 1024 * 1024;
/// After that, the memory grows to at most this many times the received bytes.
const MAX_GROWTH: usize = 4;

/// Returns how much memory may be added to a buffer for data that has not arrived yet. A peer that announces large frames
/// but sends nothing therefore uses little memory.
pub(super) fn max_growth(received_bytes: usize) -> usize {
    INITIAL_BYTES.max(received_bytes * (MAX_GROWTH - 1))
}

/// Error while frames are read.
#[derive(Debug)]
pub(super) enum ReadError {
    Frame(FrameError),
    Io(io::Error),
}

impl From<FrameError> for ReadError {
    fn from(error: FrameError) -> Self {
        Self::Frame(error)
    }
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Reads frames from a stream.
pub(super) struct FrameReader<R> {
    stream: R,
    max_body_bytes: usize,
    buffer: BytesMut,
    /// Header of the first frame in the buffer, after [`FrameReader::buffered`] has decoded it.
    header: Option<Header>,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(stream: R, max_body_bytes: usize) -> Self {
        Self {
            stream,
            max_body_bytes,
            buffer: BytesMut::new(),
            header: None,
        }
    }

    pub(super) fn max_body_bytes(&self) -> usize {
        self.max_body_bytes
    }

    pub(super) fn boxed(self) -> FrameReader<Box<dyn AsyncRead + Send + Sync + Unpin>>
    where
        R: Send + Sync + 'static,
    {
        FrameReader {
            stream: Box::new(self.stream),
            max_body_bytes: self.max_body_bytes,
            buffer: self.buffer,
            header: self.header,
        }
    }

    /// Returns whether the buffer contains a frame or the start of one.
    pub(super) fn has_data(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Returns the next frame if it is completely in the buffer.
    pub(super) fn buffered(&mut self) -> Result<Option<Frame>, FrameError> {
        if self.header.is_none()
            && let Some(header) = self.buffer.first_chunk()
        {
            self.header = Some(Header::decode(header, self.max_body_bytes)?);
        }
        let is_complete = |header: &mut Header| self.buffer.len() >= HEADER_BYTES + header.body_bytes;
        let Some(header) = self.header.take_if(is_complete) else {
            return Ok(None);
        };
        let end = HEADER_BYTES + header.body_bytes;
        let body = if header.body_bytes <= MAX_INLINE_BYTES {
            // A slice would keep the whole buffer in memory.
            let body = Bytes::copy_from_slice(&self.buffer[HEADER_BYTES..end]);
            self.buffer.advance(end);
            body
        } else {
            self.buffer.split_to(end).freeze().slice(HEADER_BYTES..)
        };
        header.decode_body(&body).map(Some)
    }

    /// Reads from the stream into the buffer, after [`FrameReader::buffered`] has returned `None`. Returns false if the
    /// stream has ended after a complete frame.
    ///
    /// # Cancel safety
    ///
    /// No data is lost if the future is dropped.
    pub(super) async fn fill(&mut self) -> Result<bool, ReadError> {
        let frame_bytes = self.header.map_or(0, |header| HEADER_BYTES + header.body_bytes);
        let missing = frame_bytes.saturating_sub(self.buffer.len());
        if frame_bytes > READ_BYTES && missing > 0 {
            // Reserves no more than the frame needs. Otherwise, the buffer would grow again near the end of the frame,
            // and all its data would be copied.
            self.buffer.reserve(missing.min(max_growth(self.buffer.len())));
        } else {
            self.buffer.reserve(READ_BYTES);
        }
        match self.stream.read_buf(&mut self.buffer).await? {
            0 if self.buffer.is_empty() => Ok(false),
            0 => Err(FrameError::Truncated.into()),
            _ => Ok(true),
        }
    }

    /// Waits for the next frame.
    pub(super) async fn next(&mut self) -> Result<Frame, ReadError> {
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(frame);
            }
            if !self.fill().await? {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncWriteExt as _, duplex};

    use super::*;
    use crate::frame::{DEFAULT_MAX_BODY_BYTES, FrameBuffer};

    fn encode(frames: &[Frame]) -> Vec<u8> {
        let mut buffer = FrameBuffer::contiguous();
        for frame in frames {
            frame.encode(frame.body_bytes(DEFAULT_MAX_BODY_BYTES).unwrap(), &mut buffer);
        }
        buffer.into_chunks().concat()
    }

    /// Returns a frame whose body has four bytes for each item.
    fn cancel(items: u32) -> Frame {
        Frame::Cancel {
            batch: 1,
            items: (0..items).collect(),
        }
    }

    #[tokio::test]
    async fn frames_are_read_whatever_the_size_of_the_pieces() {
        let frames = [
            Frame::Heartbeat,
            cancel(3),
            cancel(20_000),
            Frame::Credit { batch: 2 },
        ];
        for piece_bytes in [1, 31, 32, 33, 1000, 200_000] {
            let (mut peer, stream) = duplex(piece_bytes);
            let bytes = encode(&frames);
            tokio::spawn(async move { peer.write_all(&bytes).await });
            let mut reader = FrameReader::new(stream, DEFAULT_MAX_BODY_BYTES);
            for frame in &frames {
                assert_eq!(reader.next().await.unwrap(), *frame);
            }
            assert!(!reader.fill().await.unwrap(), "the stream has ended");
        }
    }

    #[tokio::test]
    async fn a_large_frame_without_a_body_uses_little_memory() {
        let (mut peer, stream) = duplex(READ_BYTES);
        let mut reader = FrameReader::new(stream, DEFAULT_MAX_BODY_BYTES);
        let mut start = encode(&[cancel(1)]);
        // The body of a batch may have any size.
        start[5] = 1;
        start[28..HEADER_BYTES].copy_from_slice(&50_000_000u32.to_le_bytes());
        peer.write_all(&start).await.unwrap();
        assert!(reader.fill().await.unwrap());
        assert_eq!(reader.buffered().unwrap(), None);
        assert!(reader.fill().now_or_never().is_none(), "the body is missing");
        assert!(reader.buffer.capacity() <= 2 * INITIAL_BYTES);
    }
}
