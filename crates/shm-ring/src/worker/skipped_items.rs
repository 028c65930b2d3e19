//! Hot path. Expired and cancelled items, which workers do not run.

use mosec_types::ErrorCode;

use super::{Batch, Payload, Response};

/// The items of a batch that expired or were cancelled before the batch started.
#[derive(Debug, Default, Clone)]
pub struct SkippedItems {
    batch: u64,
    /// Positions in the batch, in ascending order, and the error for each item.
    items: Vec<(u32, ErrorCode)>,
}

impl SkippedItems {
    /// Finds the expired and cancelled items of a batch. `now_micros`: result of [`crate::now_micros`].
    pub fn find(batch: &Batch, now_micros: u64) -> Self {
        let error = |index: usize, deadline: u64| {
            if deadline != 0 && deadline <= now_micros {
                Some(ErrorCode::DeadlineExceeded)
            } else if batch.is_cancelled(index) {
                Some(ErrorCode::Cancelled)
            } else {
                None
            }
        };
        let items = (0..).zip(&batch.items).enumerate();
        let skipped = items
            .filter_map(|(index, (position, item))| Some((position, error(index, item.deadline_micros)?)));
        Self {
            batch: batch.id,
            items: skipped.collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub fn batch(&self) -> u64 {
        self.batch
    }

    /// Returns whether all items of the batch are skipped.
    pub fn includes_all(&self, batch: &Batch) -> bool {
        self.items.len() == batch.items.len()
    }

    /// Returns whether the item at this position in the batch is skipped.
    pub fn contains(&self, position: usize) -> bool {
        self.items
            .binary_search_by_key(&position, |(skipped, _)| *skipped as usize)
            .is_ok()
    }

    /// Returns an item's position in the batch. `index`: its position if skipped items are not counted.
    pub fn position_in_batch(&self, batch: u64, index: u32) -> u32 {
        if self.batch != batch {
            return index;
        }
        let mut position = index;
        for (skipped, _) in &self.items {
            if *skipped > position {
                break;
            }
            position = position.saturating_add(1);
        }
        position
    }

    /// Returns the error responses for the skipped items.
    pub fn responses(&self) -> Vec<Response<'_>> {
        let response = |&(item, code): &(u32, ErrorCode)| Response {
            item,
            code: code.to_wire(),
            last: true,
            payload: Payload::Bytes(code.text().as_bytes()),
        };
        self.items.iter().map(response).collect()
    }
}
