//! Blocks for large payloads (ADR 87). Each has a segment of its own, which uses memory only while it has a payload.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use mosec_os::memory::has_room;

use super::buddy::{BuddyAllocator, MAX_BLOCK_BYTES, block_bytes, order_of};
use super::{Arena, Extent, Inner, MAX_SEGMENTS, State};
use crate::segment::Segment;

/// Payloads up to this size use ordinary blocks.
pub(super) const THRESHOLD_BYTES: usize = mosec_types::spec::MAX_LINK_REQUEST_BYTES as usize;

/// Size of the large payloads in all arenas, because isolated pipelines still share the memory of their node.
static USED_BYTES: AtomicUsize = AtomicUsize::new(0);

#[derive(Default)]
pub(super) struct Blocks {
    pub(super) max_bytes: usize,
    /// By segment, the size of its payload. Zero if it is free.
    sizes: BTreeMap<usize, usize>,
}

impl Blocks {
    pub(super) fn contains(&self, segment: usize) -> bool {
        self.sizes.contains_key(&segment)
    }
}

impl Arena {
    /// Gives memory to large payloads beside the arena's own limit, while those of this process have up to `max_bytes`.
    pub fn allow_large(&self, max_bytes: usize) {
        self.0.state.lock().large.max_bytes = max_bytes;
    }

    /// Returns the value of [`Self::allow_large`].
    pub fn max_large_bytes(&self) -> usize {
        self.0.state.lock().large.max_bytes
    }

    /// Allocates a block for a large request. Unless it is the only one, half of the memory must stay free for results.
    pub fn alloc_large_request(&self, bytes: usize) -> Option<Extent> {
        let mut state = self.0.state.lock();
        let limit = bytes.clamp(state.large.max_bytes / 2, state.large.max_bytes);
        let block = state.alloc_large(bytes, limit)?;
        Some(Extent::new(&self.0, &state, block))
    }
}

impl State {
    #[cold]
    pub(super) fn alloc_large(&mut self, bytes: usize, limit: usize) -> Option<(usize, usize, u8)> {
        let order = order_of(bytes).filter(|_| bytes > 0 && USED_BYTES.load(Relaxed) + bytes <= limit)?;
        // All segments are on one disk, and other payloads may not have been written yet.
        if !has_room(self.segments.first()?.0.fd(), USED_BYTES.load(Relaxed) + bytes) {
            return None;
        }
        let mut free = self.large.sizes.iter().filter(|(_, size)| **size == 0);
        let index = match free.find(|(index, _)| self.segments[**index].0.len() >= bytes) {
            Some((&index, _)) => index,
            // The rest is for ordinary segments.
            None if self.segments.len() >= MAX_SEGMENTS - 32 => return None,
            None => {
                // Segments stay forever, so the last ones must fit any payload.
                let size = match self.segments.len() < MAX_SEGMENTS - 64 {
                    true => block_bytes(order),
                    false => MAX_BLOCK_BYTES,
                };
                let segment = Segment::create_sparse(size).ok()?;
                // Other payloads must find no block in it.
                let mut full = BuddyAllocator::new(0);
                full.alloc(0);
                self.segments.push((Arc::new(segment), full));
                self.segments.len() - 1
            }
        };
        self.large.sizes.insert(index, bytes);
        USED_BYTES.fetch_add(bytes, Relaxed);
        Some((index, 0, order))
    }
}

impl Inner {
    /// Frees a block on another thread, because that would delay other requests.
    #[cold]
    pub(super) fn free_large(self: &Arc<Self>, index: usize, segment: &Arc<Segment>) {
        let (arena, segment) = (self.clone(), segment.clone());
        let free = move || {
            if let Err(error) = segment.clear() {
                tracing::warn!(%error, "cannot free the shared memory of a large payload");
            }
            let bytes = arena.state.lock().large.sizes.insert(index, 0);
            USED_BYTES.fetch_sub(bytes.unwrap_or(0), Relaxed);
        };
        if std::thread::Builder::new().spawn(free.clone()).is_err() {
            free();
        }
    }
}
