//! Hot path. The memory of a batch that a worker has, and the checks of the worker's responses.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::prepare::PreparedBatch;
use crate::arena::{Extent, Slice};
use crate::descriptor::{
    ITEM_CANCELLED_OFFSET, ITEM_DEADLINE_OFFSET, ITEM_ENTRY_BYTES, RESPONSE_ENTRY_BYTES, Region,
    ResponseEntry,
};
use crate::turn::TurnReport;

/// An invalid descriptor or response table from a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProtocolViolation {
    #[error("unexpected kind of descriptor")]
    UnexpectedKind,
    #[error("descriptor is of generation {0}, which is not that of this channel")]
    WrongGeneration(u32),
    #[error("batch {0} is not in flight")]
    UnknownBatch(u64),
    #[error("response is outside of the memory provided for it")]
    OutOfBounds,
    #[error("invalid response table: {count} rows in {bytes} bytes")]
    InvalidTable { count: u32, bytes: u32 },
    #[error("item {0} is not in the batch or already has its final response")]
    ItemNotOpen(u32),
    #[error("batch {0} has no memory to release")]
    NothingToRelease(u64),
    #[error("requested memory again before the first request was completed")]
    RepeatedAlloc,
}

/// Responses to some items of a batch, which the worker has sent together.
#[derive(Debug, Clone)]
pub struct BatchResponse {
    pub batch: u64,
    pub items: Vec<ResponseItem>,
    /// Time since the worker received the batch or began its current turn, as measured by the worker.
    pub worker_nanos: u64,
    /// Whether all items of the batch now have their last response.
    pub done: bool,
    /// Set if the worker has sent a report instead of responses. Its batch is not checked.
    pub turn: Option<TurnReport>,
}

/// The response to one item, or an event of its stream.
#[derive(Debug, Clone)]
pub struct ResponseItem {
    /// Position in the batch.
    pub item: u32,
    /// Not checked. Convert it with `mosec_types::ErrorCode::from_wire`.
    pub code: u16,
    /// False for an event, which is followed by further responses to the same item.
    pub last: bool,
    pub payload: Slice,
}

/// A batch that a worker has. Its memory is freed on drop.
pub(super) struct InFlightBatch {
    /// For each item, whether it has its last response.
    finished: Vec<bool>,
    /// Number of items without their last response.
    open_items: usize,
    /// Memory for responses. The payloads of received responses refer to it, too.
    response_memory: Arc<Extent>,
    /// Starts with the item table.
    request_memory: Extent,
    inputs: Vec<Slice>,
    /// Whether the worker uses the payloads even after the batch is finished.
    is_held: bool,
}

/// Payloads of a finished batch that the worker still uses. Their memory is freed on drop.
pub(super) struct HeldPayloads {
    _request_memory: Extent,
    _inputs: Vec<Slice>,
}

impl InFlightBatch {
    pub(super) fn new(batch: PreparedBatch) -> Self {
        Self {
            finished: vec![false; batch.items],
            open_items: batch.items,
            response_memory: Arc::new(batch.response_memory),
            request_memory: batch.request_memory,
            inputs: batch.inputs,
            is_held: false,
        }
    }

    pub(super) fn set_held(&mut self, is_held: bool) {
        self.is_held = is_held;
    }

    /// Returns the payloads if the worker still uses them.
    pub(super) fn into_held(self) -> Option<HeldPayloads> {
        self.is_held.then_some(HeldPayloads {
            _request_memory: self.request_memory,
            _inputs: self.inputs,
        })
    }

    /// Returns whether all items have their last response.
    pub(super) fn is_done(&self) -> bool {
        self.open_items == 0
    }

    /// Marks an item as cancelled in the item table.
    pub(super) fn cancel(&self, item: u32) {
        if let Some(row) = self.row_offset(item)
            && let Ok(word) = self.request_memory.atomic_u32(row + ITEM_CANCELLED_OFFSET)
        {
            word.store(1, Ordering::Relaxed); // no other data depends on this value
        }
    }

    /// Changes the deadline of an item in the item table.
    pub(super) fn set_deadline(&self, item: u32, deadline_micros: u64) {
        if let Some(row) = self.row_offset(item)
            && let Ok(word) = self.request_memory.atomic_u64(row + ITEM_DEADLINE_OFFSET)
        {
            word.store(deadline_micros, Ordering::Relaxed); // no other data depends on this value
        }
    }

    fn row_offset(&self, item: u32) -> Option<usize> {
        let item = item as usize;
        (item < self.finished.len()).then_some(item * ITEM_ENTRY_BYTES)
    }

    /// Replaces the memory for responses. The previous extent is freed when no response refers to it.
    pub(super) fn replace_response_memory(&mut self, extent: Extent) {
        self.response_memory = Arc::new(extent);
    }

    /// Reads and checks the responses in `region`, which starts with a table of `count` rows.
    pub(super) fn read_responses(
        &mut self,
        count: u32,
        region: Region,
    ) -> Result<Vec<ResponseItem>, ProtocolViolation> {
        let table = self
            .response_memory
            .locate(region)
            .ok_or(ProtocolViolation::OutOfBounds)?;
        let table_bytes = u64::from(count) * RESPONSE_ENTRY_BYTES as u64;
        if count == 0 || table_bytes > u64::from(region.len) {
            return Err(ProtocolViolation::InvalidTable {
                count,
                bytes: region.len,
            });
        }
        (0..count as usize)
            .map(|row| self.read_response(table, region.len, row))
            .collect()
    }

    /// Reads one row of the table at offset `table`, and its payload. `region_len`: size of the table and all payloads.
    fn read_response(
        &mut self,
        table: usize,
        region_len: u32,
        row: usize,
    ) -> Result<ResponseItem, ProtocolViolation> {
        let mut bytes = [0; RESPONSE_ENTRY_BYTES];
        self.response_memory
            .read_once(table + row * RESPONSE_ENTRY_BYTES, &mut bytes)
            .map_err(|_| ProtocolViolation::OutOfBounds)?;
        let entry = ResponseEntry::decode(&bytes);
        match entry.offset.checked_add(entry.len) {
            Some(end) if end <= region_len => {}
            _ => return Err(ProtocolViolation::OutOfBounds),
        }
        self.record_response(entry.item, entry.last)?;
        let payload = self.payload(table + entry.offset as usize, entry.len as usize)?;
        Ok(ResponseItem {
            item: entry.item,
            code: entry.code,
            last: entry.last,
            payload,
        })
    }

    /// Returns the last response to an item that failed without a payload.
    pub(super) fn fail_item(&mut self, item: u32, code: u16) -> Result<ResponseItem, ProtocolViolation> {
        self.record_response(item, true)?;
        Ok(ResponseItem {
            item,
            code,
            last: true,
            payload: self.payload(0, 0)?,
        })
    }

    fn payload(&self, offset: usize, len: usize) -> Result<Slice, ProtocolViolation> {
        Slice::new(Arc::clone(&self.response_memory), offset, len).map_err(|_| ProtocolViolation::OutOfBounds)
    }

    /// Records a response. Returns an error if the item already has its last one.
    fn record_response(&mut self, item: u32, last: bool) -> Result<(), ProtocolViolation> {
        match self.finished.get_mut(item as usize) {
            Some(finished @ false) => {
                *finished = last;
                self.open_items -= usize::from(last);
                Ok(())
            }
            _ => Err(ProtocolViolation::ItemNotOpen(item)),
        }
    }
}
