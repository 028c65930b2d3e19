//! Hot path. A batch that a worker has received, and the memory for its responses.

use std::sync::Arc;

use mosec_types::ErrorCode;

use super::item_table::{ItemTable, SharedItemTable, Watch};
use super::pending::{Payload, PendingResponses, RespondError, Response};
use super::view::ViewedBatch;
use crate::descriptor::{RESPONSE_ENTRY_BYTES, Region, ResponseEntry, align};
use crate::segment::{OutOfBounds, Segment};

#[derive(Clone, Copy, PartialEq, Eq)]
enum ItemState {
    /// The last response has not been sent.
    Open,
    /// The item has failed early, because the payload of an event could not be sent. User code does not know this, so
    /// it will still produce a last response, which is discarded.
    Aborted,
    /// The last response has been sent or discarded.
    Finished,
}

/// A batch that the worker has received and that is not finished.
pub(super) struct RunningBatch {
    items: Vec<ItemState>,
    /// Number of items in the state `Open`.
    pub(super) open_items: usize,
    /// Number of items in the state `Aborted`.
    pub(super) aborted_items: usize,
    table: ItemTable,
    /// Created for the first [`Watch`].
    shared_table: Option<Arc<SharedItemTable>>,
    /// Created for the first view of a payload.
    pub(super) viewed: Option<Arc<ViewedBatch>>,
    /// Whether `Hold` has been sent.
    pub(super) is_held: bool,
    /// The segment of `response_memory`.
    segment: Arc<Segment>,
    pub(super) response_memory: Region,
    /// Size of the part of `response_memory` that contains sent responses.
    used_bytes: usize,
    /// Whether an `Alloc` has been sent, and the agent has not responded to it.
    pub(super) is_waiting_for_memory: bool,
    /// Size of the last `Alloc` if it has failed.
    pub(super) failed_alloc: Option<usize>,
}

impl RunningBatch {
    /// `response_memory` must be inside of `segment`.
    pub(super) fn new(
        items: usize,
        table: ItemTable,
        segment: Arc<Segment>,
        response_memory: Region,
    ) -> Self {
        Self {
            items: vec![ItemState::Open; items],
            open_items: items,
            aborted_items: 0,
            table,
            shared_table: None,
            viewed: None,
            is_held: false,
            segment,
            response_memory,
            used_bytes: 0,
            is_waiting_for_memory: false,
            failed_alloc: None,
        }
    }

    /// Returns the current state of an open item.
    pub(super) fn watch(&mut self, item: usize) -> Option<Watch> {
        if !self.is_open(item) {
            return None;
        }
        let table = self
            .shared_table
            .get_or_insert_with(|| SharedItemTable::new(self.table.clone()));
        Watch::new(Arc::clone(table), item).ok()
    }

    /// Returns the counter of views. `add` creates it for the first view, and may return `None`.
    ///
    /// Returns `None` after `Hold` has been sent, because the agent may free the payloads when the existing views are
    /// dropped.
    pub(super) fn viewed_batch(
        &mut self,
        add: impl FnOnce() -> Option<Arc<ViewedBatch>>,
    ) -> Option<Arc<ViewedBatch>> {
        if self.is_held {
            return None;
        }
        if self.viewed.is_none() {
            self.viewed = add();
        }
        self.viewed.clone()
    }

    fn is_open(&self, item: usize) -> bool {
        self.items.get(item) == Some(&ItemState::Open)
    }

    pub(super) fn is_finished_or_cancelled(&self, item: usize) -> bool {
        !self.is_open(item) || self.table.is_cancelled(item)
    }

    /// Handles `Grant`, which replaces the memory for responses.
    pub(super) fn on_grant(&mut self, segment: Arc<Segment>, response_memory: Region) {
        self.segment = segment;
        self.response_memory = response_memory;
        self.used_bytes = 0;
        self.is_waiting_for_memory = false;
    }

    /// Handles `AllocFailed`.
    pub(super) fn on_alloc_failed(&mut self, bytes: u64) {
        self.failed_alloc = Some(usize::try_from(bytes).unwrap_or(usize::MAX));
        self.is_waiting_for_memory = false;
    }

    /// Returns an error if a response is for an unknown item, or follows the last response to its item.
    pub(super) fn check(&self, batch: u64, responses: &[Response<'_>]) -> Result<(), RespondError> {
        if responses.is_empty() {
            return Err(RespondError::Empty);
        }
        let mut items = self.items.clone();
        for &Response { item, last, .. } in responses {
            match items.get_mut(item as usize) {
                Some(ItemState::Finished) | None => return Err(RespondError::ItemNotOpen { batch, item }),
                Some(state) if last => *state = ItemState::Finished,
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Records the last response to an open item. `is_expected`: false if this response is an error that replaces an
    /// event.
    pub(super) fn finish_item(&mut self, item: u32, is_expected: bool) {
        self.open_items -= 1;
        self.items[item as usize] = if is_expected {
            ItemState::Finished
        } else {
            self.aborted_items += 1;
            ItemState::Aborted
        };
        if self.open_items == 0
            && let Some(table) = self.shared_table.take()
        {
            // This must happen before the agent gets the response, because it then reuses the memory of the table.
            table.finish();
        }
    }

    /// Returns the first response to an open item.
    pub(super) fn first_open<'a>(&self, pending: &PendingResponses<'a>) -> Option<Response<'a>> {
        let mut responses = pending.responses.iter();
        responses
            .find(|response| self.is_open(response.item as usize))
            .copied()
    }

    /// Called after responses have been sent. Finishes aborted items whose last response was among them and was
    /// discarded.
    pub(super) fn finish_aborted_items(&mut self, pending: &PendingResponses<'_>) {
        for response in pending.responses.iter().filter(|response| response.last) {
            let state = &mut self.items[response.item as usize];
            if *state == ItemState::Aborted {
                *state = ItemState::Finished;
                self.aborted_items -= 1;
            }
        }
    }

    /// Returns the offset in `response_memory` at which the next responses start.
    fn next_offset(&self) -> usize {
        align(self.used_bytes)
    }

    /// Returns whether the responses fit into the free part of `response_memory`.
    pub(super) fn has_space(&self, pending: &PendingResponses<'_>) -> bool {
        let free_bytes = (self.response_memory.len as usize).saturating_sub(self.next_offset());
        pending.total_bytes() <= free_bytes
    }

    /// Writes a response table and its payloads, which must fit. Returns the number of rows, and the region of the
    /// table and the payloads.
    pub(super) fn write(&mut self, pending: &PendingResponses<'_>) -> Result<(u32, Region), OutOfBounds> {
        let start = self.next_offset();
        let base = self.response_memory.offset as usize + start;
        let mut table = Vec::with_capacity(pending.table_bytes());
        let mut end = pending.table_bytes();
        for (index, response) in pending.responses.iter().enumerate() {
            if !self.is_open(response.item as usize) {
                continue; // the item was aborted, so this response is discarded
            }
            let mut entry = ResponseEntry {
                item: response.item,
                code: response.code,
                last: response.last,
                offset: 0,
                len: 0,
            };
            let len = pending.payload_len(index);
            if pending.is_dropped(index) {
                // The item fails, even if this is only an event of its stream.
                (entry.code, entry.last) = (ErrorCode::ArenaFull.to_wire(), true);
            } else if len > 0 {
                let offset = align(end);
                if self.write_payload(base + offset, &response.payload)? {
                    (entry.offset, entry.len) = (narrow(offset), narrow(len));
                    end = offset + len;
                } else {
                    (entry.code, entry.last) = (ErrorCode::Internal.to_wire(), true);
                }
            }
            if entry.last {
                self.finish_item(response.item, response.last);
            }
            table.extend_from_slice(&entry.encode());
        }
        // SAFETY: only this batch uses its response memory, and `&mut self` excludes other threads. The bytes do not
        // contain any responses that have already been sent.
        unsafe { self.segment.write(base, &table)? };
        self.used_bytes = start + end;
        let region = Region {
            segment: self.response_memory.segment,
            offset: narrow(base),
            len: narrow(end),
        };
        Ok((narrow(table.len() / RESPONSE_ENTRY_BYTES), region))
    }

    /// Writes a payload at `offset` of the segment. Returns false if its owner cannot copy it.
    fn write_payload(&mut self, offset: usize, payload: &Payload<'_>) -> Result<bool, OutOfBounds> {
        match payload {
            Payload::Bytes(bytes) => {
                // SAFETY: as in `write`.
                unsafe { self.segment.write(offset, bytes)? };
                Ok(true)
            }
            Payload::Fill { len, fill } => {
                let target = self.segment.address(offset, *len)?;
                // SAFETY: `address` has checked that `len` bytes are mapped at `target`, and they stay mapped during
                // the call. Any value is valid for a byte. As in `write`, no other thread uses these bytes. The agent
                // does not access them before it receives the responses.
                Ok(fill(unsafe {
                    std::slice::from_raw_parts_mut(target.as_ptr(), *len)
                }))
            }
        }
    }
}

/// Converts an offset or a length inside of a segment. Both always fit into 32 bits.
fn narrow(number: usize) -> u32 {
    u32::try_from(number).expect("a segment has at most 2 GiB")
}
