//! Hot path. A ring of 64-byte descriptors with one producer and one consumer, in two processes.
//!
//! Memory of one ring, little-endian. Each part has its own cache lines:
//!
//! | Bytes    | Name             | Written by | Meaning                                               |
//! |----------|------------------|------------|-------------------------------------------------------|
//! | 0..4     | tail             | producer   | number of slots published so far, modulo 2^32         |
//! | 64..68   | head             | consumer   | number of slots read so far, modulo 2^32              |
//! | 128..132 | consumer waiting | both       | 1: the consumer waits for its doorbell (ring empty)   |
//! | 192..196 | producer waiting | both       | 1: the producer waits for its doorbell (ring full)    |
//! | 256..    | slots            | producer   | `capacity` descriptors; `capacity` is a power of two  |
//!
//! The producer moves `tail` only after it has written the whole slot. If it dies before that, the consumer does not
//! see the slot. Each side keeps its own position in private memory, and returns an error if the other side's position
//! is impossible.

pub(crate) mod sync;

use self::sync::{AtomicU32, Ordering, fence};
use crate::descriptor::Words;

pub(crate) const TAIL_OFFSET: usize = 0;
pub(crate) const HEAD_OFFSET: usize = 64;
pub(crate) const CONSUMER_WAITING_OFFSET: usize = 128;
pub(crate) const PRODUCER_WAITING_OFFSET: usize = 192;
pub(crate) const SLOTS_OFFSET: usize = 256;

/// The other side's position is impossible. The other process has a defect, or its memory was overwritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("ring is corrupt: {distance} slots are marked as used, but it has only {capacity}")]
pub struct CorruptRing {
    distance: u32,
    capacity: u32,
}

/// Memory of a ring: shared memory, or the memory of a loom test.
pub(crate) trait RingMemory {
    fn tail(&self) -> &AtomicU32;
    fn head(&self) -> &AtomicU32;
    fn consumer_waiting(&self) -> &AtomicU32;
    fn producer_waiting(&self) -> &AtomicU32;
    /// `slot` must be less than the capacity of the ring.
    fn read(&self, slot: u32) -> Words;
    /// `slot` must be less than the capacity of the ring.
    fn write(&self, slot: u32, words: &Words);
}

/// Whether the other side waits for its doorbell.
#[must_use = "if the peer is asleep, its doorbell must be rung"]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerState {
    /// The caller must ring the peer's doorbell.
    Asleep,
    /// The peer does not wait, or its doorbell is already being rung.
    Awake,
}

impl PeerState {
    /// Reads the waiting flag of the other side, and resets it. Called after the caller has moved its own position.
    ///
    /// No wake-up is lost: the other side sets its flag before it checks the caller's position. Because of the two
    /// fences, either the caller sees the flag, or the other side sees the new position.
    fn take(flag: &AtomicU32) -> Self {
        fence(Ordering::SeqCst); // SYNC waiting: pairs with the fence in `announce_wait`
        if flag.load(Ordering::Relaxed) != 0 && flag.swap(0, Ordering::AcqRel) != 0 {
            Self::Asleep
        } else {
            Self::Awake
        }
    }
}

/// Sets the caller's waiting flag, so that the other side rings the doorbell. Then calls `is_ready`. If that returns
/// true, resets the flag and returns false, because the caller must not wait.
fn announce_wait(flag: &AtomicU32, is_ready: impl FnOnce() -> bool) -> bool {
    // This side sets the flag with a swap, and the other side resets it with a swap. Each one therefore sees everything
    // that the other did before its last swap, and cannot mistake an old flag for a new one. With a store instead of
    // this swap, the loom tests fail.
    flag.swap(1, Ordering::AcqRel);
    fence(Ordering::SeqCst); // SYNC waiting: pairs with the fence in `PeerState::take`
    if is_ready() {
        flag.store(0, Ordering::Relaxed);
        return false;
    }
    true
}

/// Adds descriptors to a ring.
pub(crate) struct Producer<M> {
    memory: M,
    capacity: u32,
    tail: u32,
    /// Last known position of the consumer. Read again only if too few slots seem to be free, because the consumer
    /// often changes this cache line.
    known_head: u32,
}

impl<M: RingMemory> Producer<M> {
    /// `memory`: a new ring of `capacity` slots, which must be a power of two.
    pub(crate) fn new(memory: M, capacity: u32) -> Self {
        debug_assert!(capacity.is_power_of_two());
        Self {
            memory,
            capacity,
            tail: 0,
            known_head: 0,
        }
    }

    /// Returns the number of slots that are known to be free. If these are fewer than `wanted`, first reads the
    /// consumer's current position.
    pub(crate) fn free_slots(&mut self, wanted: u32) -> Result<u32, CorruptRing> {
        if self.capacity - self.tail.wrapping_sub(self.known_head) < wanted {
            // SYNC slot-read: pairs with the Release in `Consumer::pop`
            let head = self.memory.head().load(Ordering::Acquire);
            let distance = self.tail.wrapping_sub(head);
            if distance > self.capacity {
                return Err(CorruptRing {
                    distance,
                    capacity: self.capacity,
                });
            }
            self.known_head = head;
        }
        Ok(self.capacity - self.tail.wrapping_sub(self.known_head))
    }

    /// Adds a descriptor. Returns `None` if the ring is full.
    pub(crate) fn push(&mut self, words: &Words) -> Result<Option<PeerState>, CorruptRing> {
        if self.free_slots(1)? == 0 {
            return Ok(None);
        }
        self.memory.write(self.tail & (self.capacity - 1), words);
        self.tail = self.tail.wrapping_add(1);
        // SYNC slot-published: pairs with the Acquire in `Consumer::pending`
        self.memory.tail().store(self.tail, Ordering::Release);
        Ok(Some(PeerState::take(self.memory.consumer_waiting())))
    }

    /// Asks the consumer to ring the producer's doorbell when it has read a slot of the full ring. Returns false if a
    /// slot is already free. The caller must not wait then.
    pub(crate) fn announce_wait(&mut self) -> Result<bool, CorruptRing> {
        let head_if_full = self.tail.wrapping_sub(self.capacity);
        let head = self.memory.head();
        let must_wait = announce_wait(self.memory.producer_waiting(), || {
            head.load(Ordering::Acquire) != head_if_full
        });
        if !must_wait {
            self.free_slots(self.capacity)?;
        }
        Ok(must_wait)
    }
}

/// Removes descriptors from a ring.
pub(crate) struct Consumer<M> {
    memory: M,
    capacity: u32,
    head: u32,
    /// Last known position of the producer.
    known_tail: u32,
}

impl<M: RingMemory> Consumer<M> {
    /// `memory`: a ring of `capacity` slots, which must be a power of two. No descriptor has been removed from it yet.
    pub(crate) fn new(memory: M, capacity: u32) -> Self {
        debug_assert!(capacity.is_power_of_two());
        Self {
            memory,
            capacity,
            head: 0,
            known_tail: 0,
        }
    }

    /// Removes the oldest descriptor. Also returns whether the producer waits for the slot that is now free.
    pub(crate) fn pop(&mut self) -> Result<Option<(Words, PeerState)>, CorruptRing> {
        if self.known_tail == self.head && self.pending()? == 0 {
            return Ok(None);
        }
        let words = self.memory.read(self.head & (self.capacity - 1));
        self.head = self.head.wrapping_add(1);
        // SYNC slot-read: pairs with the Acquire in `Producer::free_slots`
        self.memory.head().store(self.head, Ordering::Release);
        Ok(Some((words, PeerState::take(self.memory.producer_waiting()))))
    }

    /// Returns the number of descriptors in the ring.
    pub(crate) fn pending(&mut self) -> Result<u32, CorruptRing> {
        // SYNC slot-published: pairs with the Release in `Producer::push`
        let tail = self.memory.tail().load(Ordering::Acquire);
        let distance = tail.wrapping_sub(self.head);
        if distance > self.capacity {
            return Err(CorruptRing {
                distance,
                capacity: self.capacity,
            });
        }
        self.known_tail = tail;
        Ok(distance)
    }

    /// Asks the producer to ring the consumer's doorbell for the next descriptor. Returns false if the ring already has
    /// one. The caller must not wait then.
    pub(crate) fn announce_wait(&mut self) -> bool {
        let head = self.head;
        let tail = self.memory.tail();
        announce_wait(self.memory.consumer_waiting(), || {
            tail.load(Ordering::Acquire) != head
        })
    }

    /// Withdraws [`Consumer::announce_wait`] after a wait, which may have ended without the doorbell.
    pub(crate) fn end_wait(&self) {
        self.memory.consumer_waiting().store(0, Ordering::Relaxed);
    }
}

#[cfg(all(test, loom))]
mod models;

#[cfg(all(test, not(loom)))]
mod tests;
