//! Position of the two rings of a channel in their segment.
//!
//! | Part        | Content                                                                      |
//! |-------------|------------------------------------------------------------------------------|
//! | first half  | request ring (agent to worker): 256 bytes of positions and flags, then slots |
//! | second half | response ring (worker to agent), in the same format                          |
//!
//! The protocol version, the generation and the number of slots are not in shared memory. They are in the first message
//! on the control socket, so a faulty worker cannot overwrite them.

use std::ptr::NonNull;
use std::sync::Arc;

use crate::descriptor::{DESCRIPTOR_BYTES, Words};
use crate::ring::sync::AtomicU32;
use crate::ring::{
    CONSUMER_WAITING_OFFSET, HEAD_OFFSET, PRODUCER_WAITING_OFFSET, RingMemory, SLOTS_OFFSET, TAIL_OFFSET,
};
use crate::segment::{OutOfBounds, Segment};

/// Returns the size of a segment for two rings of `capacity` slots each.
pub(crate) fn channel_bytes(capacity: u32) -> usize {
    2 * ring_bytes(capacity)
}

fn ring_bytes(capacity: u32) -> usize {
    SLOTS_OFFSET + capacity as usize * DESCRIPTOR_BYTES
}

/// A ring in shared memory.
pub(crate) struct SharedRing {
    start: NonNull<u8>,
    /// Keeps the memory mapped.
    _segment: Arc<Segment>,
}

// SAFETY: `start` points into a mapping that `_segment` keeps alive. Any thread may access the mapping.
unsafe impl Send for SharedRing {}

impl SharedRing {
    /// Returns the request ring and the response ring of a channel.
    ///
    /// # Errors
    /// Returns an error if `segment` is too small for both.
    pub(crate) fn pair(segment: &Arc<Segment>, capacity: u32) -> Result<(Self, Self), OutOfBounds> {
        let bytes = ring_bytes(capacity);
        let ring = |offset| {
            segment.address(offset, bytes).map(|start| Self {
                start,
                _segment: Arc::clone(segment),
            })
        };
        Ok((ring(0)?, ring(bytes)?))
    }

    /// Returns the atomic at one of the four offsets below `SLOTS_OFFSET`.
    fn word(&self, offset: usize) -> &AtomicU32 {
        // SAFETY: the four offsets are inside the ring. They are multiples of 64, and so is the address of the ring, so
        // the pointer is aligned. The memory stays mapped while `self` exists. This process accesses these words only
        // as atomics, and any value that the other process writes is a valid `u32`.
        unsafe { AtomicU32::from_ptr(self.start.as_ptr().add(offset).cast()) }
    }

    /// Returns the address of a slot. `slot` must be less than the capacity.
    fn slot(&self, slot: u32) -> *mut u64 {
        // SAFETY: `pair` has checked that the segment contains all slots below the capacity. `Producer` and `Consumer`
        // only use such slots, because they mask the number.
        unsafe {
            self.start
                .as_ptr()
                .add(SLOTS_OFFSET + slot as usize * DESCRIPTOR_BYTES)
                .cast()
        }
    }
}

impl RingMemory for SharedRing {
    fn tail(&self) -> &AtomicU32 {
        self.word(TAIL_OFFSET)
    }

    fn head(&self) -> &AtomicU32 {
        self.word(HEAD_OFFSET)
    }

    fn consumer_waiting(&self) -> &AtomicU32 {
        self.word(CONSUMER_WAITING_OFFSET)
    }

    fn producer_waiting(&self) -> &AtomicU32 {
        self.word(PRODUCER_WAITING_OFFSET)
    }

    fn read(&self, slot: u32) -> Words {
        let slot = self.slot(slot);
        // SAFETY: a slot has eight aligned words, and stays mapped while `self` exists. The producer does not write to
        // a published slot. If a faulty process does so anyway, the result is arbitrary, but still a valid `u64`. The
        // volatile read gets each word exactly once, so a value cannot change after it has been checked.
        std::array::from_fn(|word| unsafe { slot.add(word).read_volatile() })
    }

    fn write(&self, slot: u32, words: &Words) {
        let slot = self.slot(slot);
        for (index, word) in words.iter().enumerate() {
            // SAFETY: a slot has eight aligned words, and stays mapped while `self` exists. The consumer does not read
            // a slot before it is published. If a faulty process does so anyway, only that process gets wrong values.
            unsafe { slot.add(index).write_volatile(*word) };
        }
    }
}
