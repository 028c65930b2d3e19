//! Hot path. The frames of a link, version 6. Numbers are little-endian.
//!
//! | offset | bytes | header field | used by |
//! |---|---|---|---|
//! | 0 | 4 | magic `msec` | all |
//! | 4 | 1 | version, 6 | all |
//! | 5 | 1 | kind | all |
//! | 6 | 2 | number of items | `Batch`, `Responses`, `Cancel` |
//! | 8 | 8 | number of the batch | `Batch`, `Responses`, `Cancel`, `Credit` |
//! | 16 | 8 | revision | `Batch`, `Window`, `Idle`, `Demand`, `Room` |
//! | 24 | 2 | stage | `Batch`, `Window`, `Idle`, `Demand`, `Room` |
//! | 26 | 2 | part or offer (`extension.rs`), 0 with the ALPN name `mosec/1` | `Batch`, `Window` |
//! | 28 | 4 | bytes of the body | all |
//!
//! Unused fields are 0. The bodies are:
//!
//! | kind | body |
//! |---|---|
//! | `Batch` | a row for each request, then the headers and the payload of each request |
//! | `Responses` | a row for each response, then all spans, then all payloads |
//! | `Cancel` | the position of each request in its batch (4 bytes) |
//! | `Hello` | incarnation (8 bytes), name of the node |
//! | `Window` | replicas (4 bytes), limit (4 bytes) |
//! | `Demand`, `Room` | see `places.rs`; only with the ALPN name `mosec/3` |
//! | `Credit`, `Idle`, `Drain`, `Heartbeat` | empty |
//! | `Ping` | empty; only with `mosec/3` |
//!
//! The decoder trusts no length: it compares each one with the available bytes before it allocates memory. Payloads are
//! slices of the body, except for large ones that were received in the arena.
//!
//! This version is released and must not change: its decoders reject other kinds, error codes, span kinds and set reserved
//! fields. Another version needs its own [ALPN](crate::transport::ALPN) name, offered before the current one, so that both ends
//! agree on the newest version that they have (ADR 28).

mod extension;
mod fields;
mod places;
#[cfg(test)]
mod tests;

use std::num::NonZeroU32;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use mosec_shm_ring::Slice;
use mosec_types::id::MAX_NAME_BYTES;
use mosec_types::spec::{MAX_HEADER_BYTES, MAX_LINK_REQUEST_BYTES, RouteIndex};
use mosec_types::{
    AffinityKey, ErrorCode, Incarnation, NodeId, RequestId, Revision, Span, SpanKind, StageIndex, StageKey,
};

pub use self::fields::FrameBuffer;
use self::fields::{FieldReader, Payloads};
use self::places::{DEMAND_BYTES, ROOM_BYTES};
use crate::values::{Batch, Demand, Disposition, Item, ItemResponse, Payload, Room, Window};

/// Bytes of a header.
pub const HEADER_BYTES: usize = 32;
/// Maximum number of items in a frame.
pub const MAX_ITEMS: usize = u16::MAX as usize;
/// Default size limit of a body. A batch can contain the largest request, or smaller ones with the same total size.
pub const DEFAULT_MAX_BODY_BYTES: usize =
    MAX_LINK_REQUEST_BYTES as usize + MAX_HEADER_BYTES + MAX_ITEMS * ITEM_BYTES;

const MAGIC: [u8; 4] = *b"msec";
pub(crate) const VERSION: u8 = 6;

/// Row of a request: ID (8 bytes), remaining microseconds (8), size of the payload (4), size of the headers (4), route (2),
/// losses (1), traced (1), affinity key or 0 (4).
const ITEM_BYTES: usize = 32;
/// Row of a response: position of the request (4 bytes), size of the payload (4), error code (2), number of spans (2),
/// last (1), disposition (1), losses (1), reserved (1).
const RESPONSE_BYTES: usize = 16;
/// A span: kind (1 byte), stage (2), microseconds (4).
const SPAN_BYTES: usize = 7;
const POSITION_BYTES: usize = 4;
const WINDOW_BYTES: usize = 8;

/// Error of a frame that cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    #[error("not a frame: it starts with {0:02x?}")]
    Magic([u8; 4]),
    #[error("it uses version {0} of the link protocol, but this build uses {VERSION}: upgrade the older one")]
    Version(u8),
    #[error("unknown frame kind {0}")]
    Kind(u8),
    #[error("a field of the frame has an invalid value")]
    InvalidField,
    #[error("body of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge { bytes: usize, limit: usize },
    #[error("{0} items exceed the limit of {MAX_ITEMS}")]
    TooManyItems(usize),
    #[error("{0} spans of one response exceed the limit of 65535")]
    TooManySpans(usize),
    #[error("frame has no items")]
    NoItems,
    #[error("frame is truncated")]
    Truncated,
    #[error("frame has {0} extra bytes")]
    Trailing(usize),
    #[error("unknown error code {0}")]
    Code(u16),
    #[error("unknown span kind {0}")]
    SpanKind(u8),
    #[error("invalid node name")]
    Name,
    #[error("unexpected frame of kind {0:?}")]
    Unexpected(FrameKind),
    #[error("peer is node {found}, expected {expected}")]
    WrongPeer { expected: String, found: String },
}

/// Kind of a frame, with its number in the header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    Batch = 1,
    Responses = 2,
    Credit = 3,
    Cancel = 4,
    Hello = 16,
    Window = 17,
    Drain = 18,
    Heartbeat = 19,
    Idle = 20,
    Demand = 21,
    Room = 22,
    Ping = 23,
}

impl FrameKind {
    const ALL: [Self; 12] = [
        Self::Batch,
        Self::Responses,
        Self::Credit,
        Self::Cancel,
        Self::Hello,
        Self::Window,
        Self::Drain,
        Self::Heartbeat,
        Self::Idle,
        Self::Demand,
        Self::Room,
        Self::Ping,
    ];

    fn has_items(self) -> bool {
        matches!(self, Self::Batch | Self::Responses | Self::Cancel)
    }

    fn has_batch(self) -> bool {
        self.has_items() || self == Self::Credit
    }

    fn has_stage(self) -> bool {
        matches!(
            self,
            Self::Batch | Self::Window | Self::Idle | Self::Demand | Self::Room
        )
    }
}

/// Message between an upstream and an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Upstream to agent.
    Batch(Batch),
    /// Upstream to agent: these items of a batch are no longer needed. The agent still responds to them.
    Cancel { batch: u64, items: Vec<u32> },
    /// Agent to upstream.
    Responses {
        batch: u64,
        responses: Vec<ItemResponse>,
    },
    /// Agent to upstream: the stage has finished the batch and returns its credit, but later stages still process some of
    /// its requests. If all items have a response, the credit returns without this frame.
    Credit { batch: u64 },
    /// Agent to upstream: the first frame of each connection.
    Hello { node: NodeId, incarnation: Incarnation },
    /// Agent to upstream: the new window of a stage. Until the first one arrives, the window is zero.
    Window { stage: StageKey, window: Window },
    /// Agent to upstream: a replica of the stage has become idle. The agent tells only one upstream, because the
    /// replica needs only one batch.
    Idle { stage: StageKey },
    /// Upstream to agent: the requests that wait for a place.
    Demand { stage: StageKey, demand: Demand },
    /// Agent to upstream: the free places that it may use.
    Room { stage: StageKey, room: Room },
    /// Agent to upstream, which sends it back at once.
    Ping,
    /// Agent to upstream: the agent stops. It finishes the batches that it has, and then closes the link.
    Drain,
    /// Agent to upstream: sent if there is nothing else to send, so that the upstream detects a frozen agent.
    Heartbeat,
}

impl Frame {
    pub fn kind(&self) -> FrameKind {
        match self {
            Self::Batch(_) => FrameKind::Batch,
            Self::Cancel { .. } => FrameKind::Cancel,
            Self::Responses { .. } => FrameKind::Responses,
            Self::Credit { .. } => FrameKind::Credit,
            Self::Hello { .. } => FrameKind::Hello,
            Self::Window { .. } => FrameKind::Window,
            Self::Idle { .. } => FrameKind::Idle,
            Self::Demand { .. } => FrameKind::Demand,
            Self::Room { .. } => FrameKind::Room,
            Self::Ping => FrameKind::Ping,
            Self::Drain => FrameKind::Drain,
            Self::Heartbeat => FrameKind::Heartbeat,
        }
    }

    /// Returns the size of the body.
    ///
    /// # Errors
    ///
    /// Returns an error if the body is larger than `limit`, if a frame that requires items has none or too many, or if
    /// a response has too many spans.
    pub fn body_bytes(&self, limit: usize) -> Result<usize, FrameError> {
        let (items, bytes) = match self {
            Self::Batch(batch) => {
                let sizes = batch.items.iter();
                let sizes = sizes.map(|item| ITEM_BYTES + item.headers.len() + item.payload.len());
                (batch.items.len(), sizes.sum())
            }
            Self::Cancel { items, .. } => (items.len(), items.len() * POSITION_BYTES),
            Self::Responses { responses, .. } => {
                if let Some(response) = responses.iter().find(|response| response.spans.len() > MAX_ITEMS) {
                    return Err(FrameError::TooManySpans(response.spans.len()));
                }
                let sizes = responses.iter().map(|response| {
                    RESPONSE_BYTES + response.spans.len() * SPAN_BYTES + response.payload.len()
                });
                (responses.len(), sizes.sum())
            }
            Self::Hello { node, .. } => return Ok(8 + node.as_str().len()),
            Self::Window { .. } => return Ok(WINDOW_BYTES),
            Self::Demand { .. } => return Ok(DEMAND_BYTES),
            Self::Room { .. } => return Ok(ROOM_BYTES),
            Self::Credit { .. } | Self::Idle { .. } | Self::Ping | Self::Drain | Self::Heartbeat => {
                return Ok(0);
            }
        };
        match items {
            0 => Err(FrameError::NoItems),
            1..=MAX_ITEMS if bytes <= limit && u32::try_from(bytes).is_ok() => Ok(bytes),
            1..=MAX_ITEMS => Err(FrameError::TooLarge { bytes, limit }),
            _ => Err(FrameError::TooManyItems(items)),
        }
    }

    /// Appends the frame to `buffer`. `body_bytes`: the result of [`Frame::body_bytes`].
    pub fn encode(&self, body_bytes: usize, buffer: &mut FrameBuffer) {
        let unused_stage = StageKey {
            revision: Revision(0),
            stage: StageIndex(0),
        };
        let (items, batch, stage) = match self {
            Self::Batch(batch) => (batch.items.len(), batch.number, batch.stage),
            Self::Cancel { batch, items } => (items.len(), *batch, unused_stage),
            Self::Responses { batch, responses } => (responses.len(), *batch, unused_stage),
            Self::Credit { batch } => (0, *batch, unused_stage),
            Self::Window { stage, .. }
            | Self::Idle { stage }
            | Self::Demand { stage, .. }
            | Self::Room { stage, .. } => (0, 0, *stage),
            Self::Hello { .. } | Self::Ping | Self::Drain | Self::Heartbeat => (0, 0, unused_stage),
        };
        buffer.put(&MAGIC);
        buffer.put(&[VERSION, self.kind() as u8]);
        buffer.put(&(items as u16).to_le_bytes());
        buffer.put(&batch.to_le_bytes());
        buffer.put(&stage.revision.0.to_le_bytes());
        buffer.put(&stage.stage.0.to_le_bytes());
        buffer.put(&extension::encode(self).to_le_bytes());
        buffer.put(&(body_bytes as u32).to_le_bytes());
        match self {
            Self::Batch(batch) => encode_items(&batch.items, buffer),
            Self::Cancel { items, .. } => items.iter().for_each(|item| buffer.put(&item.to_le_bytes())),
            Self::Responses { responses, .. } => encode_responses(responses, buffer),
            Self::Hello { node, incarnation } => {
                buffer.put(&incarnation.0.to_le_bytes());
                buffer.put(node.as_str().as_bytes());
            }
            Self::Window { window, .. } => {
                buffer.put(&window.replicas.to_le_bytes());
                buffer.put(&window.limit.to_le_bytes());
            }
            Self::Demand { demand, .. } => places::encode_demand(demand, buffer),
            Self::Room { room, .. } => places::encode_room(room, buffer),
            Self::Credit { .. } | Self::Idle { .. } | Self::Ping | Self::Drain | Self::Heartbeat => {}
        }
    }
}

fn encode_items(items: &[Item], buffer: &mut FrameBuffer) {
    for item in items {
        let remaining = u64::try_from(item.remaining.as_micros()).unwrap_or(u64::MAX);
        buffer.put(&item.id.0.to_le_bytes());
        buffer.put(&remaining.to_le_bytes());
        buffer.put(&(item.payload.len() as u32).to_le_bytes());
        buffer.put(&(item.headers.len() as u32).to_le_bytes());
        buffer.put(&item.route.0.to_le_bytes());
        buffer.put(&[item.losses, u8::from(item.traced)]);
        buffer.put(&item.affinity.map_or(0, |key| key.0.get()).to_le_bytes());
    }
    for item in items {
        buffer.put_payload(&item.headers);
        match &item.payload {
            Payload::Bytes(bytes) => buffer.put_payload(bytes),
            other => buffer.put_payload(&other.to_bytes()),
        }
    }
}

fn encode_responses(responses: &[ItemResponse], buffer: &mut FrameBuffer) {
    for response in responses {
        let (disposition, losses) = match response.disposition {
            Disposition::Final => (0, 0),
            Disposition::Rejected { losses } => (1, losses),
            Disposition::Lost { losses } => (2, losses),
            Disposition::NoPlace { losses } => (3, losses),
        };
        buffer.put(&response.item.to_le_bytes());
        buffer.put(&(response.payload.len() as u32).to_le_bytes());
        buffer.put(&response.code.to_wire().to_le_bytes());
        buffer.put(&(response.spans.len() as u16).to_le_bytes());
        buffer.put(&[u8::from(response.last), disposition, losses, 0]);
    }
    for span in responses.iter().flat_map(|response| &response.spans) {
        buffer.put(&[span.kind.to_wire()]);
        buffer.put(&span.stage.0.to_le_bytes());
        buffer.put(&span.micros.to_le_bytes());
    }
    for response in responses {
        buffer.put_payload(&response.payload);
    }
}

/// A valid header. The size of its body is within the limit, and enough for its kind and number of items.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub kind: FrameKind,
    pub body_bytes: usize,
    items: usize,
    batch: u64,
    pub(crate) stage: StageKey,
    extension: u16,
}

impl Header {
    pub fn decode(bytes: &[u8; HEADER_BYTES], max_body_bytes: usize) -> Result<Self, FrameError> {
        let mut fields = FieldReader(bytes);
        let magic = fields.take()?;
        if magic != MAGIC {
            return Err(FrameError::Magic(magic));
        }
        let version = fields.u8()?;
        if version != VERSION {
            return Err(FrameError::Version(version));
        }
        let number = fields.u8()?;
        let kind = FrameKind::ALL.into_iter().find(|kind| *kind as u8 == number);
        let kind = kind.ok_or(FrameError::Kind(number))?;
        let (items, batch) = (usize::from(fields.u16()?), fields.u64()?);
        let stage = StageKey {
            revision: Revision(fields.u64()?),
            stage: StageIndex(fields.u16()?),
        };
        let (extension, body_bytes) = (fields.u16()?, fields.u32()? as usize);
        let is_unused_field_set = (!kind.has_items() && items != 0)
            || (!kind.has_batch() && batch != 0)
            || (!kind.has_stage() && (stage.revision.0, stage.stage.0) != (0, 0));
        if is_unused_field_set || !extension::is_valid(kind, extension) {
            return Err(FrameError::InvalidField);
        }
        if kind.has_items() && items == 0 {
            return Err(FrameError::NoItems);
        }
        if body_bytes > max_body_bytes {
            return Err(FrameError::TooLarge {
                bytes: body_bytes,
                limit: max_body_bytes,
            });
        }
        let (min, max) = match kind {
            FrameKind::Batch => (items * ITEM_BYTES, usize::MAX),
            FrameKind::Responses => (items * RESPONSE_BYTES, usize::MAX),
            FrameKind::Cancel => (items * POSITION_BYTES, items * POSITION_BYTES),
            FrameKind::Hello => (8 + 1, 8 + MAX_NAME_BYTES),
            FrameKind::Window => (WINDOW_BYTES, WINDOW_BYTES),
            FrameKind::Demand => (DEMAND_BYTES, DEMAND_BYTES),
            FrameKind::Room => (ROOM_BYTES, ROOM_BYTES),
            FrameKind::Credit
            | FrameKind::Idle
            | FrameKind::Ping
            | FrameKind::Drain
            | FrameKind::Heartbeat => (0, 0),
        };
        if body_bytes < min {
            return Err(FrameError::Truncated);
        }
        if body_bytes > max {
            return Err(FrameError::Trailing(body_bytes - max));
        }
        Ok(Self {
            kind,
            body_bytes,
            items,
            batch,
            stage,
            extension,
        })
    }

    /// Returns the size of the table at the start of a batch's body, which has a row for each request.
    pub(crate) fn table_bytes(&self) -> usize {
        self.items * ITEM_BYTES
    }

    /// Returns the positions of the payloads in the body of a batch. `table`: the start of the body, with a size of
    /// [`Header::table_bytes`].
    ///
    /// # Errors
    ///
    /// Returns an error if the sizes in the table do not add up to [`Header::body_bytes`].
    pub(crate) fn payload_ranges(&self, table: &[u8]) -> Result<Vec<Range<usize>>, FrameError> {
        let mut end = table.len();
        let mut ranges = Vec::with_capacity(self.items);
        for row in table.as_chunks::<ITEM_BYTES>().0 {
            // The sizes come after the ID and the remaining time.
            let mut sizes = FieldReader(&row[16..]);
            let (payload_bytes, headers_bytes) = (sizes.u32()? as usize, sizes.u32()? as usize);
            let start = end + headers_bytes;
            end = start + payload_bytes;
            ranges.push(start..end);
        }
        match self.body_bytes.checked_sub(end) {
            Some(0) => Ok(ranges),
            Some(rest) => Err(FrameError::Trailing(rest)),
            None => Err(FrameError::Truncated),
        }
    }

    /// Decodes the body, which has a size of [`Header::body_bytes`].
    pub fn decode_body(&self, body: &Bytes) -> Result<Frame, FrameError> {
        let (batch, mut fields) = (self.batch, FieldReader(body));
        Ok(match self.kind {
            FrameKind::Batch => self.decode_batch(body, Vec::new())?,
            FrameKind::Responses => Frame::Responses {
                batch,
                responses: decode_responses(self.items, body)?,
            },
            FrameKind::Cancel => Frame::Cancel {
                batch,
                items: (0..self.items).map(|_| fields.u32()).collect::<Result<_, _>>()?,
            },
            FrameKind::Credit => Frame::Credit { batch },
            FrameKind::Hello => {
                let incarnation = Incarnation(fields.u64()?);
                let name = std::str::from_utf8(fields.0).map_err(|_| FrameError::Name)?;
                let node = NodeId::new(name).map_err(|_| FrameError::Name)?;
                Frame::Hello { node, incarnation }
            }
            FrameKind::Window => Frame::Window {
                stage: self.stage,
                window: Window {
                    replicas: fields.u32()?,
                    limit: fields.u32()?,
                    offer: extension::offer(self.extension),
                    is_shared: extension::is_shared(self.extension),
                },
            },
            FrameKind::Idle => Frame::Idle { stage: self.stage },
            FrameKind::Demand => Frame::Demand {
                stage: self.stage,
                demand: places::decode_demand(fields)?,
            },
            FrameKind::Room => Frame::Room {
                stage: self.stage,
                room: places::decode_room(fields)?,
            },
            FrameKind::Ping => Frame::Ping,
            FrameKind::Drain => Frame::Drain,
            FrameKind::Heartbeat => Frame::Heartbeat,
        })
    }

    /// Decodes a batch. For each request, `slices` may contain the payload, which is then missing in `body`.
    pub(crate) fn decode_batch(&self, body: &Bytes, slices: Vec<Option<Slice>>) -> Result<Frame, FrameError> {
        Ok(Frame::Batch(Batch {
            number: self.batch,
            stage: self.stage,
            items: decode_items(self.items, body, slices)?,
            part: extension::part(self.extension),
            is_movable: extension::is_movable(self.extension),
        }))
    }
}

fn decode_items(count: usize, body: &Bytes, slices: Vec<Option<Slice>>) -> Result<Vec<Item>, FrameError> {
    let table = body.get(..count * ITEM_BYTES).ok_or(FrameError::Truncated)?;
    let mut payloads = Payloads::new(body, table.len());
    let mut slices = slices.into_iter();
    let mut items = Vec::with_capacity(count);
    for row in table.as_chunks::<ITEM_BYTES>().0 {
        let mut fields = FieldReader(row);
        let (id, remaining) = (RequestId(fields.u64()?), Duration::from_micros(fields.u64()?));
        let (payload_bytes, headers_bytes) = (fields.u32()?, fields.u32()?);
        items.push(Item {
            id,
            remaining,
            route: RouteIndex(fields.u16()?),
            losses: fields.u8()?,
            traced: fields.flag()?,
            affinity: NonZeroU32::new(fields.u32()?).map(AffinityKey),
            headers: payloads.next(headers_bytes)?,
            payload: match slices.next().flatten() {
                Some(slice) => Payload::Slice(slice),
                None => Payload::Bytes(payloads.next(payload_bytes)?),
            },
        });
    }
    payloads.finish()?;
    Ok(items)
}

fn decode_responses(count: usize, body: &Bytes) -> Result<Vec<ItemResponse>, FrameError> {
    let table = body.get(..count * RESPONSE_BYTES).ok_or(FrameError::Truncated)?;
    let rows = || table.as_chunks::<RESPONSE_BYTES>().0.iter();
    let span_count: usize = rows()
        .map(|row| usize::from(u16::from_le_bytes([row[10], row[11]])))
        .sum();
    let spans_end = table.len() + span_count * SPAN_BYTES;
    let mut spans = FieldReader(body.get(table.len()..spans_end).ok_or(FrameError::Truncated)?);
    let mut payloads = Payloads::new(body, spans_end);
    let mut responses = Vec::with_capacity(count);
    for row in rows() {
        let mut fields = FieldReader(row);
        let (item, payload_bytes, code) = (fields.u32()?, fields.u32()?, fields.u16()?);
        let (span_count, last) = (fields.u16()?, fields.flag()?);
        let disposition = match fields.take()? {
            [0, 0, 0] => Disposition::Final,
            [1, losses, 0] => Disposition::Rejected { losses },
            [2, losses, 0] => Disposition::Lost { losses },
            [3, losses, 0] => Disposition::NoPlace { losses },
            _ => return Err(FrameError::InvalidField),
        };
        responses.push(ItemResponse {
            item,
            code: ErrorCode::from_wire(code).ok_or(FrameError::Code(code))?,
            disposition,
            last,
            payload: payloads.next(payload_bytes)?,
            spans: (0..span_count)
                .map(|_| decode_span(&mut spans))
                .collect::<Result<_, _>>()?,
        });
    }
    payloads.finish()?;
    Ok(responses)
}

fn decode_span(fields: &mut FieldReader<'_>) -> Result<Span, FrameError> {
    let number = fields.u8()?;
    Ok(Span {
        kind: SpanKind::from_wire(number).ok_or(FrameError::SpanKind(number))?,
        stage: StageIndex(fields.u16()?),
        micros: fields.u32()?,
    })
}
