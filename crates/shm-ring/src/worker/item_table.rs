//! Hot path. Reads the item table of a batch, which the agent may change while the batch is running.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::RwLock;

use crate::descriptor::{ITEM_CANCELLED_OFFSET, ITEM_DEADLINE_OFFSET, ITEM_ENTRY_BYTES, ItemEntry, Region};
use crate::segment::{OutOfBounds, Segment};

/// The item table of a batch. Must not be used after the batch is finished, because its memory may then be reused.
#[derive(Debug, Clone)]
pub(super) struct ItemTable {
    segment: Arc<Segment>,
    offset: usize,
}

impl ItemTable {
    /// Returns the table at `offset`, which has `items` rows.
    pub(super) fn new(segment: Arc<Segment>, offset: usize, items: usize) -> Result<Self, OutOfBounds> {
        segment.address(offset, items.saturating_mul(ITEM_ENTRY_BYTES))?;
        if offset.is_multiple_of(8) {
            return Ok(Self { segment, offset });
        }
        let (len, bytes) = (ITEM_ENTRY_BYTES, segment.len());
        Err(OutOfBounds { offset, len, bytes })
    }

    pub(super) fn row(&self, item: usize) -> Result<ItemEntry, OutOfBounds> {
        let mut bytes = [0; ITEM_ENTRY_BYTES];
        // SAFETY: rows are only read before the batch is finished. Until then, this memory is an item table, and
        // threads of this process never write to item tables.
        unsafe {
            self.segment
                .read_once(self.offset + item * ITEM_ENTRY_BYTES, &mut bytes)?;
        }
        Ok(ItemEntry::decode(&bytes))
    }

    /// Copies the headers of a row. They are in the same segment as the table.
    fn headers(&self, row: &ItemEntry) -> Result<Arc<[u8]>, OutOfBounds> {
        let Region { offset, len, .. } = row.headers;
        if len == 0 {
            return Ok(Arc::default());
        }
        // SAFETY: as in `row`. Threads of this process never write to headers either.
        let copy = unsafe { self.segment.to_vec(offset as usize, len as usize)? };
        Ok(copy.into())
    }

    pub(super) fn is_cancelled(&self, item: usize) -> bool {
        let word = self
            .segment
            .atomic_u32(self.offset + item * ITEM_ENTRY_BYTES + ITEM_CANCELLED_OFFSET);
        word.is_ok_and(|word| word.load(Ordering::Relaxed) != 0)
    }

    fn deadline_micros(&self, item: usize) -> u64 {
        let word = self
            .segment
            .atomic_u64(self.offset + item * ITEM_ENTRY_BYTES + ITEM_DEADLINE_OFFSET);
        word.map_or(0, |word| word.load(Ordering::Relaxed))
    }
}

/// An item table that several threads can use, even if another thread finishes the batch.
#[derive(Debug)]
pub(super) struct SharedItemTable {
    table: ItemTable,
    /// Whether the batch is finished. The table must not be read then.
    is_finished: RwLock<bool>,
}

impl SharedItemTable {
    pub(super) fn new(table: ItemTable) -> Arc<Self> {
        let is_finished = RwLock::new(false);
        Arc::new(Self { table, is_finished })
    }

    /// Marks the batch as finished. Waits until no thread reads the table.
    pub(super) fn finish(&self) {
        *self.is_finished.write() = true;
    }
}

/// The current state of an item. Any thread can read it, and this is cheap.
#[derive(Debug, Clone)]
pub struct Watch {
    table: Arc<SharedItemTable>,
    item: usize,
    request_id: u64,
    flags: u32,
    headers: Arc<[u8]>,
}

impl Watch {
    /// `item` must be in the table, and the batch must not be finished.
    pub(super) fn new(table: Arc<SharedItemTable>, item: usize) -> Result<Self, OutOfBounds> {
        let row = table.table.row(item)?;
        let headers = table.table.headers(&row)?;
        Ok(Self {
            table,
            item,
            request_id: row.request_id,
            flags: row.flags,
            headers,
        })
    }

    /// Returns the client headers for the worker, one `name:value` per line. Each line ends with a line feed.
    pub fn headers(&self) -> &[u8] {
        &self.headers
    }

    pub fn flags(&self) -> u32 {
        self.flags
    }

    pub fn request_id(&self) -> u64 {
        self.request_id
    }

    /// Returns whether the response to the item is no longer needed. Always returns true after the batch is finished.
    pub fn is_cancelled(&self) -> bool {
        let is_finished = self.table.is_finished.read();
        *is_finished || self.table.table.is_cancelled(self.item)
    }

    /// Returns the current deadline, or zero if there is none. Returns `None` after the batch is finished.
    pub fn deadline_micros(&self) -> Option<u64> {
        let is_finished = self.table.is_finished.read();
        (!*is_finished).then(|| self.table.table.deadline_micros(self.item))
    }
}
