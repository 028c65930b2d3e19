//! Hot path. Allocated blocks of the arena, and the payloads in them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};

use bytes::Bytes;

use super::buddy::block_bytes;
use super::{Arena, Inner, State};
use crate::descriptor::Region;
use crate::segment::{OutOfBounds, Segment};

/// An allocated block of the arena. It is freed on drop.
pub struct Extent {
    arena: Arc<Inner>,
    memory: Arc<Segment>,
    segment: usize,
    offset: usize,
    /// The block has `block_bytes(order)` bytes.
    order: u8,
}

impl Extent {
    /// Takes a block that [`State::alloc`] has just returned.
    pub(super) fn new(
        arena: &Arc<Inner>,
        state: &State,
        (segment, offset, order): (usize, usize, u8),
    ) -> Self {
        Self {
            arena: Arc::clone(arena),
            memory: Arc::clone(&state.segments[segment].0),
            segment,
            offset,
            order,
        }
    }

    /// Returns the size of the block, which may be larger than requested.
    pub fn capacity(&self) -> usize {
        block_bytes(self.order)
    }

    /// Copies `source` into the block, starting at `offset`.
    pub fn write(&mut self, offset: usize, source: &[u8]) -> Result<(), OutOfBounds> {
        self.check_bounds(offset, source.len())?;
        // SAFETY: in this process, the block can only be accessed through this extent, and `&mut self` excludes other
        // threads.
        unsafe { self.memory.write(self.offset + offset, source) }
    }

    /// Converts `len` bytes at `offset` into a payload that can be cloned. The block is freed when the last clone is
    /// dropped.
    pub fn into_slice(self, offset: usize, len: usize) -> Result<Slice, OutOfBounds> {
        Slice::new(Arc::new(self), offset, len)
    }

    fn check_bounds(&self, offset: usize, len: usize) -> Result<(), OutOfBounds> {
        let bytes = self.capacity();
        match offset.checked_add(len) {
            Some(end) if end <= bytes => Ok(()),
            _ => Err(OutOfBounds { offset, len, bytes }),
        }
    }

    /// Copies the bytes at `offset` into `target`, and reads each of them exactly once. Must not be used for
    /// item tables, because the agent may change them at the same time.
    pub(crate) fn read_once(&self, offset: usize, target: &mut [u8]) -> Result<(), OutOfBounds> {
        self.check_bounds(offset, target.len())?;
        // SAFETY: `write` needs `&mut self`, so no other thread of this process can call it now. Atomics can change
        // memory without `&mut self`, but only in item tables, which are not read with this method.
        unsafe { self.memory.read_once(self.offset + offset, target) }
    }

    /// Returns the word at `offset` as an atomic, which a worker can read at the same time.
    pub(crate) fn atomic_u32(&self, offset: usize) -> Result<&AtomicU32, OutOfBounds> {
        self.check_bounds(offset, 4)?;
        self.memory.atomic_u32(self.offset + offset)
    }

    /// Like [`Extent::atomic_u32`], for eight bytes.
    pub(crate) fn atomic_u64(&self, offset: usize) -> Result<&AtomicU64, OutOfBounds> {
        self.check_bounds(offset, 8)?;
        self.memory.atomic_u64(self.offset + offset)
    }

    pub(crate) fn segment(&self) -> usize {
        self.segment
    }

    /// Returns the region of the whole block, for a descriptor.
    pub(crate) fn region(&self) -> Region {
        self.region_at(0, self.capacity())
    }

    /// Returns the region of `len` bytes at `offset`.
    pub(crate) fn region_at(&self, offset: usize, len: usize) -> Region {
        let narrow =
            |number| u32::try_from(number).expect("an arena has few segments, and none is larger than 2 GiB");
        Region {
            segment: narrow(self.segment),
            offset: narrow(self.offset + offset),
            len: narrow(len),
        }
    }

    /// Returns the offset of a region in this block, or `None` if the region is not inside of it. Regions from workers
    /// must be checked with this method.
    pub(crate) fn locate(&self, region: Region) -> Option<usize> {
        if region.segment as usize != self.segment {
            return None;
        }
        let offset = (region.offset as usize).checked_sub(self.offset)?;
        self.check_bounds(offset, region.len as usize)
            .ok()
            .map(|()| offset)
    }
}

impl Drop for Extent {
    fn drop(&mut self) {
        let mut state = self.arena.state.lock();
        if state.large.contains(self.segment) {
            drop(state);
            return self.arena.free_large(self.segment, &self.memory);
        }
        state.segments[self.segment].1.free(self.offset, self.order);
        state.stats.used_bytes -= block_bytes(self.order);
    }
}

impl std::fmt::Debug for Extent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Extent")
            .field("segment", &self.segment)
            .field("offset", &self.offset)
            .field("capacity", &self.capacity())
            .finish()
    }
}

/// A payload in the arena. Clones refer to the same memory, which is freed when the last one is dropped.
#[derive(Debug, Clone)]
pub struct Slice {
    extent: Arc<Extent>,
    /// Position in the extent.
    offset: usize,
    len: usize,
}

impl Slice {
    pub(crate) fn new(extent: Arc<Extent>, offset: usize, len: usize) -> Result<Self, OutOfBounds> {
        extent.check_bounds(offset, len)?;
        Ok(Self { extent, offset, len })
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the start of the payload, with at most `len` bytes.
    pub fn prefix(&self, len: usize) -> Self {
        Self {
            len: len.min(self.len),
            ..self.clone()
        }
    }

    /// Returns the payload without its first `len` bytes.
    pub fn skip(&self, len: usize) -> Self {
        let len = len.min(self.len);
        Self {
            extent: self.extent.clone(),
            offset: self.offset + len,
            len: self.len - len,
        }
    }

    /// Copies the payload out of shared memory. This is necessary before it is sent to another process, because the
    /// worker still has this memory mapped and could change it.
    pub fn to_bytes(&self) -> Bytes {
        if self.len == 0 {
            return Bytes::new();
        }
        // SAFETY: `Extent::write` needs `&mut Extent`, which no thread can get while slices share the extent. The agent
        // also changes item tables through atomics, but there are no slices of these.
        let copy = unsafe {
            self.extent
                .memory
                .to_vec(self.extent.offset + self.offset, self.len)
        };
        Bytes::from(copy.expect("`new` has checked that the payload is inside of the extent"))
    }

    pub(crate) fn is_in(&self, arena: &Arena) -> bool {
        Arc::ptr_eq(&arena.0, &self.extent.arena)
    }

    pub(crate) fn region(&self) -> Region {
        self.extent.region_at(self.offset, self.len)
    }

    pub(crate) fn segment(&self) -> usize {
        self.extent.segment
    }
}
