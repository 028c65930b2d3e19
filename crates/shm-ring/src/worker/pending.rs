//! Hot path. Responses that a worker has yet to send, and the memory that they need.

use super::WorkerError;
use crate::descriptor::{PAYLOAD_ALIGN, RESPONSE_ENTRY_BYTES};
use crate::ring::CorruptRing;

/// Errors from sending responses.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RespondError {
    #[error("batch {0} is unknown or already finished")]
    UnknownBatch(u64),
    #[error("item {item} is not in batch {batch} or already has its final response")]
    ItemNotOpen { batch: u64, item: u32 },
    #[error("the response has no items")]
    Empty,
    #[error(transparent)]
    Channel(#[from] WorkerError),
}

impl From<CorruptRing> for RespondError {
    fn from(error: CorruptRing) -> Self {
        Self::Channel(error.into())
    }
}

/// The response to one item, or an event of its stream.
#[derive(Clone, Copy)]
pub struct Response<'a> {
    /// Position in the batch.
    pub item: u32,
    /// An `ErrorCode` as a number.
    pub code: u16,
    /// False for an event, which is followed by further responses to the same item. A batch is finished when each item
    /// has its last response.
    pub last: bool,
    pub payload: Payload<'a>,
}

/// The payload of a [`Response`].
#[derive(Clone, Copy)]
pub enum Payload<'a> {
    Bytes(&'a [u8]),
    /// A payload that only its owner can copy, such as a Python buffer. `fill` must overwrite a slice of `len` bytes,
    /// which has arbitrary contents. If it returns false, the item fails with `Internal`.
    Fill {
        len: usize,
        fill: &'a dyn Fn(&mut [u8]) -> bool,
    },
}

impl Payload<'_> {
    fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Fill { len, .. } => *len,
        }
    }
}

/// Responses that [`WorkerChannel::try_send`](super::WorkerChannel::try_send) sends.
pub struct PendingResponses<'a> {
    pub(super) batch: u64,
    pub(super) responses: &'a [Response<'a>],
    pub(super) nanos: u64,
    pub(super) is_checked: bool,
    /// Whether the last call of `try_send` returned `Wait`.
    pub(super) has_waited: bool,
    /// For each response, whether its payload was dropped because the arena is full. Empty if none was dropped.
    pub(super) dropped: Vec<bool>,
    /// Whether there is not even enough memory for a response table. All items then fail, with one descriptor each.
    pub(super) has_no_memory: bool,
}

impl<'a> PendingResponses<'a> {
    /// `responses`: at least one, for items of `batch`. `nanos`: time since the worker received the batch.
    pub fn new(batch: u64, responses: &'a [Response<'a>], nanos: u64) -> Self {
        Self {
            batch,
            responses,
            nanos,
            is_checked: false,
            has_waited: false,
            dropped: Vec::new(),
            has_no_memory: false,
        }
    }

    /// Returns whether the payload of a response was dropped.
    pub(super) fn is_dropped(&self, index: usize) -> bool {
        self.dropped.get(index).copied().unwrap_or(false)
    }

    /// Returns the length of a payload, or zero if it was dropped.
    pub(super) fn payload_len(&self, index: usize) -> usize {
        if self.is_dropped(index) {
            0
        } else {
            self.responses[index].payload.len()
        }
    }

    pub(super) fn table_bytes(&self) -> usize {
        self.responses.len() * RESPONSE_ENTRY_BYTES
    }

    /// Returns the maximum size of the table and its payloads. The sum saturates, because a payload can have any
    /// length.
    pub(super) fn total_bytes(&self) -> usize {
        (0..self.responses.len())
            .map(|index| self.payload_len(index))
            .filter(|&len| len > 0)
            .fold(self.table_bytes(), |end, len| {
                end.saturating_add(len).saturating_add(PAYLOAD_ALIGN - 1)
            })
    }

    /// Drops the largest payloads until the rest needs at most half of `failed_bytes`. Returns false if all payloads
    /// were dropped without reaching this.
    pub(super) fn drop_largest(&mut self, failed_bytes: usize) -> bool {
        self.dropped.resize(self.responses.len(), false);
        loop {
            let largest = (0..self.responses.len()).max_by_key(|&index| self.payload_len(index));
            let Some(largest) = largest.filter(|&index| self.payload_len(index) > 0) else {
                return false;
            };
            self.dropped[largest] = true;
            if self.total_bytes() <= failed_bytes / 2 {
                return true;
            }
        }
    }
}
