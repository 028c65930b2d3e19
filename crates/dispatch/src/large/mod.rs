//! Payloads that pass through tunnels instead of frames (ADR 87).
//!
//! A batch has a [placeholder](to_placeholder) for a large request, and the agent fetches it with a [`REQUEST_TUNNEL`]. It sends
//! a large result through a [`RESULT_TUNNEL`], and then a response without a payload.

mod oversize;
mod spool;
pub(crate) mod throttle;

use std::io;

use bytes::{Buf as _, Bytes};
use mosec_link::{Item, Payload};
use mosec_types::RouteIndex;
use mosec_types::spec::MAX_CLUSTER_REQUEST_BYTES;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

pub use self::oversize::OversizeResult;
pub use self::spool::Spool;
pub use self::throttle::give_way;

/// In a pipeline with large payloads, those above this size are large. It limits the memory of a request in a gateway.
pub const THRESHOLD_BYTES: usize = 8 << 20;
/// The largest request, plus room for the head of a response or the structure of a pickle.
pub const MAX_BYTES: usize = MAX_CLUSTER_REQUEST_BYTES as usize + (1 << 20);
/// Flag in the position of a tunnel. The upstream sends the payload of the request.
pub const REQUEST_TUNNEL: u32 = 1 << 31;
/// Flag in the position of a tunnel. The agent sends a size (8 bytes) and the result. The upstream confirms with one byte.
pub const RESULT_TUNNEL: u32 = 1 << 30;
/// Lets the frames of other requests go first.
pub const PRIORITY: i32 = -1;

/// The data that a task handles before it lets others run.
const PIECE_BYTES: usize = 64 << 10;
/// No pipeline has this route, so agents of earlier releases reject a placeholder.
const PLACEHOLDER: RouteIndex = RouteIndex(u16::MAX);

/// Replaces the payload with the route (2 bytes) and the size (8 bytes).
pub fn to_placeholder(item: &mut Item) {
    let route = item.route.0.to_le_bytes();
    let size = (item.payload.len() as u64).to_le_bytes();
    item.payload = Payload::Bytes([&route[..], &size].concat().into());
    item.route = PLACEHOLDER;
}

/// If the item is a valid placeholder, restores its route and returns the size of its payload.
#[inline]
pub fn from_placeholder(item: &mut Item) -> Option<usize> {
    let mut fields = (item.route == PLACEHOLDER).then(|| item.payload.to_bytes())?;
    let route = fields.try_get_u16_le().ok()?;
    let size = fields.try_get_u64_le().ok()?;
    let size = usize::try_from(size).ok().filter(|&size| size <= MAX_BYTES)?;
    item.route = RouteIndex(route);
    Some(size)
}

/// Reads a payload from its start, in pieces that do not delay other tasks.
pub struct Pieces {
    payload: Payload,
    offset: usize,
    buffer: Bytes,
}

impl Pieces {
    pub fn new(payload: Payload) -> Self {
        Self {
            payload,
            offset: 0,
            buffer: Bytes::new(),
        }
    }

    /// Returns `None` at the end. Only a file can cause an error.
    pub async fn next(&mut self) -> io::Result<Option<Bytes>> {
        if self.buffer.is_empty() {
            self.buffer = match &self.payload {
                payload if self.offset >= payload.len() => return Ok(None),
                Payload::Bytes(bytes) => bytes.clone(),
                Payload::Slice(slice) => slice.skip(self.offset).prefix(PIECE_BYTES).to_bytes(),
                Payload::File(file) => file.clone().read(self.offset).await?,
            };
            self.offset += self.buffer.len();
        }
        give_way().await;
        Ok(Some(self.buffer.split_to(self.buffer.len().min(PIECE_BYTES))))
    }

    /// Writes all pieces.
    pub async fn write_to(mut self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        while let Some(piece) = self.next().await? {
            writer.write_all(&piece).await?;
        }
        Ok(())
    }
}

/// Reads the next piece of a payload of which `missing` bytes have not arrived yet.
pub async fn read_piece(reader: &mut (impl AsyncRead + Unpin), missing: usize) -> io::Result<Vec<u8>> {
    give_way().await;
    let mut piece = vec![0; missing.min(PIECE_BYTES)];
    reader.read_exact(&mut piece).await?;
    Ok(piece)
}
