//! Hot path. Reads large frames.
//!
//! Each byte is copied once from the buffers of QUIC or TLS: large payloads of a batch into the arena, where workers read
//! them, and everything else into private memory.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mosec_shm_ring::{Arena, Extent, Slice};
use mosec_types::StageKey;
use quinn::RecvStream;
use tokio::time::Instant;

use super::config::MAX_INLINE_BYTES;
use super::reader::{ReadError, max_growth};
use crate::frame::{Frame, FrameError, FrameKind, HEADER_BYTES, Header};

/// The shared memory in which the large payloads of batches are received.
#[derive(Clone)]
pub enum Arenas {
    /// All stages use this arena.
    Shared(Arena),
    /// The function returns the arena of a stage, if it has one. Workers of other stages may have no access to it.
    ByStage(Arc<dyn Fn(StageKey) -> Option<Arena> + Send + Sync>),
}

impl Arenas {
    fn select(self, stage: StageKey) -> Option<Arena> {
        match self {
            Self::Shared(arena) => Some(arena),
            Self::ByStage(find) => find(stage),
        }
    }
}

impl From<Arena> for Arenas {
    fn from(arena: Arena) -> Self {
        Self::Shared(arena)
    }
}

/// A frame, and the time between its first and its last byte.
pub(super) type TimedFrame = (Frame, Duration);

/// A stream from which large frames are read.
pub(super) trait FrameSource: Send {
    /// Passes the next data to `copy`, at most `max_bytes`. Returns its size, which is 0 at the end of the stream.
    fn read(
        &mut self,
        max_bytes: usize,
        copy: impl FnMut(&[u8]) + Send,
    ) -> impl Future<Output = io::Result<usize>> + Send;
}

impl FrameSource for RecvStream {
    async fn read(&mut self, max_bytes: usize, mut copy: impl FnMut(&[u8]) + Send) -> io::Result<usize> {
        let chunk = self.read_chunk(max_bytes, true).await?;
        Ok(chunk.map_or(0, |chunk| {
            copy(&chunk.bytes);
            chunk.bytes.len()
        }))
    }
}

/// Reads the only frame of a QUIC stream. `arena`: see [`read_frame`].
pub(super) async fn read_only_frame(
    mut stream: RecvStream,
    max_body_bytes: usize,
    arena: Option<Arenas>,
) -> Result<TimedFrame, ReadError> {
    let frame = read_frame(&mut stream, max_body_bytes, arena).await?;
    match FrameSource::read(&mut stream, usize::MAX, |_| ()).await? {
        0 => Ok(frame),
        bytes => Err(FrameError::Trailing(bytes).into()),
    }
}

/// Reads a frame. `arena`: memory for payloads of more than [`MAX_INLINE_BYTES`] in batches.
pub(super) async fn read_frame(
    stream: &mut impl FrameSource,
    max_body_bytes: usize,
    arena: Option<Arenas>,
) -> Result<TimedFrame, ReadError> {
    let mut header = Vec::new();
    read_until(stream, &mut header, HEADER_BYTES).await?;
    let header = header.first_chunk().ok_or(FrameError::Truncated)?;
    let header = Header::decode(header, max_body_bytes)?;
    let arena = arena.filter(|_| header.kind == FrameKind::Batch);
    let began = Instant::now();
    let frame = match arena.and_then(|arenas| arenas.select(header.stage)) {
        Some(arena) => read_batch(stream, &header, &arena).await?,
        None => {
            let mut body = Vec::new();
            read_until(stream, &mut body, header.body_bytes).await?;
            header.decode_body(&Bytes::from(body))?
        }
    };
    Ok((frame, began.elapsed()))
}

/// Reads the body of a batch.
///
/// The memory for a payload is allocated when the data before it has arrived, and freed if the stream fails. Payloads for
/// which the arena has no memory stay in the body.
async fn read_batch(
    stream: &mut impl FrameSource,
    header: &Header,
    arena: &Arena,
) -> Result<Frame, ReadError> {
    let mut body = Vec::new();
    read_until(stream, &mut body, header.table_bytes()).await?;
    let payloads = header.payload_ranges(&body)?;
    let mut slices = Vec::with_capacity(payloads.len());
    let mut arena_bytes = 0;
    for payload in payloads {
        let mut slice = None;
        if payload.len() > MAX_INLINE_BYTES {
            read_until(stream, &mut body, payload.start - arena_bytes).await?;
            if let Some(extent) = arena.alloc_if_half_free(payload.len()) {
                slice = Some(read_payload(stream, extent, payload.len()).await?);
                arena_bytes += payload.len();
            }
        }
        slices.push(slice);
    }
    read_until(stream, &mut body, header.body_bytes - arena_bytes).await?;
    Ok(header.decode_batch(&Bytes::from(body), slices)?)
}

/// Reads a payload into a block of the arena that is large enough.
async fn read_payload(
    stream: &mut impl FrameSource,
    mut extent: Extent,
    payload_bytes: usize,
) -> Result<Slice, ReadError> {
    let mut received = 0;
    while received < payload_bytes {
        let copy = |data: &[u8]| {
            let written = extent.write(received, data);
            written.expect("the block is large enough for the payload");
        };
        received += read_some(stream, payload_bytes - received, copy).await?;
    }
    let slice = extent.into_slice(0, payload_bytes);
    Ok(slice.expect("the block is large enough for the payload"))
}

/// Reads until `buffer` has `end` bytes.
async fn read_until(
    stream: &mut impl FrameSource,
    buffer: &mut Vec<u8>,
    end: usize,
) -> Result<(), ReadError> {
    while buffer.len() < end {
        let missing = end - buffer.len();
        let copy = |data: &[u8]| {
            if buffer.capacity() - buffer.len() < data.len() {
                buffer.reserve(missing.min(max_growth(buffer.len())));
            }
            buffer.extend_from_slice(data);
        };
        read_some(stream, missing, copy).await?;
    }
    Ok(())
}

/// Passes the next data to `copy`, and returns its size.
async fn read_some(
    stream: &mut impl FrameSource,
    max_bytes: usize,
    copy: impl FnMut(&[u8]) + Send,
) -> Result<usize, ReadError> {
    match stream.read(max_bytes, copy).await? {
        0 => Err(FrameError::Truncated.into()),
        bytes => Ok(bytes),
    }
}
