//! Hot path. Copies a batch into the arena.

use bytes::Bytes;

use crate::arena::{Arena, ArenaFull, Extent, Slice};
use crate::descriptor::{Body, ITEM_ENTRY_BYTES, ItemEntry, PAYLOAD_ALIGN, RESPONSE_ENTRY_BYTES, align};

/// One item of a batch for a worker.
#[derive(Debug, Clone, Copy)]
pub struct RequestItem<'a> {
    /// [`crate::ITEM_INGRESS`] and the other flags of items.
    pub flags: u32,
    /// On the clock of [`crate::now_micros`]. Zero if there is no deadline.
    pub deadline_micros: u64,
    /// For the worker's logs and its user code.
    pub request_id: u64,
    /// Client headers for the worker. They are copied.
    pub headers: &'a [u8],
    pub payload: ItemPayload<'a>,
}

/// The payload of a [`RequestItem`].
#[derive(Debug, Clone, Copy)]
pub enum ItemPayload<'a> {
    /// In private memory. It is copied.
    Bytes(&'a Bytes),
    /// In an arena, for example because it is the response of another worker. It is copied only if this is not the
    /// arena of the channel.
    Slice(&'a Slice),
}

/// A batch in the arena that has not been sent yet. Its memory is freed on drop.
pub struct PreparedBatch {
    /// Number of items.
    pub(super) items: usize,
    /// Item table, followed by the headers and the copied payloads.
    pub(super) request_memory: Extent,
    pub(super) response_memory: Extent,
    /// Payloads that were already in the arena.
    pub(super) inputs: Vec<Slice>,
    /// Highest number of an arena segment that the batch uses.
    pub(super) highest_segment: usize,
}

impl PreparedBatch {
    pub(super) fn descriptor_body(&self) -> Body {
        Body::Batch {
            items: u32::try_from(self.items).expect("a table of more items does not fit into a segment"),
            table: self.request_memory.region(),
            response_memory: self.response_memory.region(),
        }
    }
}

/// Copies a batch into the arena, and allocates memory for its responses.
pub(super) fn prepare(
    arena: &Arena,
    items: &[RequestItem<'_>],
    response_bytes: usize,
) -> Result<PreparedBatch, ArenaFull> {
    let copied_bytes = |item: &RequestItem<'_>| match item.payload {
        ItemPayload::Bytes(bytes) => Some(bytes.len()),
        ItemPayload::Slice(slice) if slice.is_in(arena) => None,
        ItemPayload::Slice(slice) => Some(slice.len()),
    };
    let table_bytes = items.len() * ITEM_ENTRY_BYTES;
    let headers_end = table_bytes + items.iter().map(|item| item.headers.len()).sum::<usize>();
    let request_bytes = items
        .iter()
        .filter_map(copied_bytes)
        .fold(headers_end, |end, bytes| align(end) + bytes);
    let mut request_memory = arena.alloc(request_bytes)?;
    // Each response needs a row of the table, and less than `PAYLOAD_ALIGN` bytes to align its payload.
    let overhead_bytes = items.len() * (RESPONSE_ENTRY_BYTES + PAYLOAD_ALIGN);
    let response_memory = arena.alloc(overhead_bytes.saturating_add(response_bytes))?;

    let mut copy = |offset: usize, bytes: &[u8]| {
        request_memory
            .write(offset, bytes)
            .expect("the extent was sized for the table, all headers and all payloads");
        request_memory.region_at(offset, bytes.len())
    };
    let (mut headers_start, mut payloads_end) = (table_bytes, headers_end);
    let mut next_payload = |bytes: usize| {
        let start = align(payloads_end);
        payloads_end = start + bytes;
        start
    };
    let mut inputs = Vec::new();
    for (row, item) in items.iter().enumerate() {
        let payload = match item.payload {
            ItemPayload::Bytes(bytes) => copy(next_payload(bytes.len()), bytes),
            ItemPayload::Slice(slice) if slice.is_in(arena) => {
                inputs.push(slice.clone());
                slice.region()
            }
            // The worker has no access to other arenas.
            ItemPayload::Slice(slice) => copy(next_payload(slice.len()), &slice.to_bytes()),
        };
        let headers = copy(headers_start, item.headers);
        headers_start += item.headers.len();
        let entry = ItemEntry {
            payload,
            flags: item.flags,
            deadline_micros: item.deadline_micros,
            request_id: item.request_id,
            headers,
        };
        copy(row * ITEM_ENTRY_BYTES, &entry.encode());
    }

    let segments = inputs
        .iter()
        .map(Slice::segment)
        .chain([request_memory.segment(), response_memory.segment()]);
    let highest_segment = segments.max().unwrap_or(0);
    Ok(PreparedBatch {
        items: items.len(),
        request_memory,
        response_memory,
        inputs,
        highest_segment,
    })
}
