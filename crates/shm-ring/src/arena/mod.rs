//! Hot path. The shared memory of a node for payloads.
//!
//! Only the agent allocates memory. The state of the allocator is in its private memory, so a faulty worker cannot
//! damage it.
//!
//! As soon as half of the arena is in use, it grows by a segment that is twice as large as the last one. This takes up
//! to a millisecond per MiB, so a separate thread does it. Allocations never wait for this thread. The arena never
//! shrinks, and `max_bytes` limits its size.
//!
//! An [`Extent`] frees its block on drop. If it was converted into a [`Slice`], this happens when the last clone is
//! dropped.

mod buddy;
mod extent;
mod large;

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

pub use extent::{Extent, Slice};
use mosec_os::doorbell::Doorbell;
use parking_lot::Mutex;

use self::buddy::{BuddyAllocator, MAX_BLOCK_BYTES, MIN_BLOCK_BYTES, block_bytes, order_of};
use crate::segment::{Segment, SegmentError, ShmConfig};

/// Maximum number of segments, which limits the mappings of a worker. Each segment is twice as large as the last one,
/// so an arena normally has far fewer.
pub(crate) const MAX_SEGMENTS: usize = 256;
// A worker reads the messages for all segments, and two others, only after its start.
const _: () = assert!(MAX_SEGMENTS + 2 <= mosec_os::socket::BUFFERED_MESSAGES);
/// Time without further attempts after a segment could not be created. Each attempt may use up the memory of the
/// machine before it fails.
const GROWTH_PAUSE: Duration = Duration::from_secs(1);

/// Size and source of the memory of an arena.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArenaConfig {
    /// Size of the first segment. Rounded up to a power of two.
    pub initial_bytes: usize,
    /// Maximum size of all segments together.
    pub max_bytes: usize,
    pub shm: ShmConfig,
}

impl Default for ArenaConfig {
    /// 16 MiB are enough for a few hundred small batches. All payloads of a node together can use 1 GiB.
    fn default() -> Self {
        Self {
            initial_bytes: 16 << 20,
            max_bytes: 1 << 30,
            shm: ShmConfig::default(),
        }
    }
}

/// The arena has no free block of the requested size. If it can grow, a later attempt may succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not enough shared memory for {requested_bytes} bytes: {used_bytes} of {max_bytes} bytes are in use")]
pub struct ArenaFull {
    pub requested_bytes: usize,
    pub used_bytes: usize,
    pub max_bytes: usize,
}

/// Statistics of an arena.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ArenaStats {
    pub segments: usize,
    /// Size of all segments.
    pub bytes: usize,
    /// Size of all blocks in use.
    pub used_bytes: usize,
    /// Number of allocations that failed because no block was free.
    pub failed_allocations: u64,
}

/// The shared memory of a node for payloads. Clones refer to the same arena.
#[derive(Clone)]
pub struct Arena(Arc<Inner>);

struct Inner {
    config: ArenaConfig,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Descriptors refer to segments by their position in this list.
    segments: Vec<(Arc<Segment>, BuddyAllocator)>,
    stats: ArenaStats,
    /// Whether a thread is adding a segment.
    is_growing: bool,
    /// Doorbells to ring when the thread that adds a segment has finished.
    waiting: Vec<Arc<Doorbell>>,
    /// Earliest time for a new segment. `None` if all attempts have succeeded.
    next_growth: Option<Instant>,
    large: large::Blocks,
}

impl Arena {
    /// Creates an arena with one segment.
    pub fn new(config: ArenaConfig) -> Result<Self, SegmentError> {
        let bytes = config
            .initial_bytes
            .clamp(MIN_BLOCK_BYTES, MAX_BLOCK_BYTES)
            .next_power_of_two();
        let mut state = State::default();
        state.add_segment(Segment::create(&config.shm, bytes)?, new_allocator(bytes));
        Ok(Self(Arc::new(Inner {
            config,
            state: Mutex::new(state),
        })))
    }

    /// Allocates a block of at least `bytes` bytes. It still contains the data of its previous use.
    ///
    /// Blocks have sizes of 1 KiB, 2 KiB, 4 KiB and so on, and are aligned to their size. An allocation takes time
    /// proportional to the logarithm of a segment's size.
    pub fn alloc(&self, bytes: usize) -> Result<Extent, ArenaFull> {
        self.alloc_locked(&mut self.0.state.lock(), bytes)
    }

    /// Like [`Arena::alloc`], but returns `None` if no block is free and the arena is growing. `doorbell` then rings
    /// when the caller should try again.
    pub(crate) fn alloc_or_wait(
        &self,
        bytes: usize,
        doorbell: &Arc<Doorbell>,
    ) -> Result<Option<Extent>, ArenaFull> {
        let mut state = self.0.state.lock();
        match self.alloc_locked(&mut state, bytes) {
            Err(_) if state.is_growing => {
                if !state.waiting.iter().any(|other| Arc::ptr_eq(other, doorbell)) {
                    state.waiting.push(Arc::clone(doorbell));
                }
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Like [`Arena::alloc`], but returns `None` if less than half of the arena would stay free.
    ///
    /// This is for data that can also be in private memory. It leaves enough shared memory for batches and responses.
    pub fn alloc_if_half_free(&self, bytes: usize) -> Option<Extent> {
        let needed_bytes = block_bytes(order_of(bytes)?);
        let mut state = self.0.state.lock();
        let arena_bytes = match state.next_growth {
            None => self.0.config.max_bytes,
            // The machine had no memory for another segment, so the arena may never reach its maximum size.
            Some(_) => state.stats.bytes,
        };
        if state.stats.used_bytes + needed_bytes > arena_bytes / 2 {
            return None;
        }
        self.alloc_locked(&mut state, bytes).ok()
    }

    fn alloc_locked(&self, state: &mut State, bytes: usize) -> Result<Extent, ArenaFull> {
        if bytes > large::THRESHOLD_BYTES
            && let Some(block) = state.alloc_large(bytes, state.large.max_bytes)
        {
            return Ok(Extent::new(&self.0, state, block));
        }
        let order = order_of(bytes);
        let found = order.and_then(|order| state.alloc(order));
        if found.is_none() {
            self.0.start_growth(state, order.map_or(usize::MAX, block_bytes));
        } else if state.stats.used_bytes > state.stats.bytes / 2 && state.next_growth.is_none() {
            // The arena grows before it is full, unless `max_bytes` leaves no space for another segment as large as the
            // first, or an earlier segment could not be created. In these cases, it grows when an allocation fails.
            let first_bytes = state.segments[0].0.len();
            self.0.start_growth(state, first_bytes);
        }
        let Some(block) = found else {
            state.stats.failed_allocations += 1;
            let (used_bytes, max_bytes) = (state.stats.used_bytes, self.0.config.max_bytes);
            return Err(ArenaFull {
                requested_bytes: bytes,
                used_bytes,
                max_bytes,
            });
        };
        Ok(Extent::new(&self.0, state, block))
    }

    pub fn stats(&self) -> ArenaStats {
        self.0.state.lock().stats
    }

    pub(crate) fn config(&self) -> &ArenaConfig {
        &self.0.config
    }

    /// Returns a segment by its number in descriptors.
    pub(crate) fn segment(&self, index: usize) -> Option<Arc<Segment>> {
        self.0
            .state
            .lock()
            .segments
            .get(index)
            .map(|(segment, _)| Arc::clone(segment))
    }
}

impl Inner {
    /// Starts a thread that adds a segment of at least `min_bytes` bytes, which must be a power of two. Does nothing if
    /// there already is a thread, if the limits do not allow this segment, or if an attempt has failed recently.
    fn start_growth(self: &Arc<Self>, state: &mut State, min_bytes: usize) {
        let available = self
            .config
            .max_bytes
            .saturating_sub(state.stats.bytes)
            .min(MAX_BLOCK_BYTES);
        if state.is_growing || min_bytes > available || state.segments.len() >= MAX_SEGMENTS {
            return;
        }
        if state.next_growth.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let last = (0..state.segments.len()).rfind(|&index| !state.large.contains(index));
        let doubled = last.map_or(0, |index| 2 * state.segments[index].0.len());
        let Some(largest) = available.checked_ilog2().map(|log| 1 << log) else {
            return;
        };
        let bytes = doubled.max(min_bytes).min(largest);
        let arena = Arc::clone(self);
        let thread = thread::Builder::new().name("mosec-arena".to_owned());
        match thread.spawn(move || arena.grow(bytes)) {
            Ok(_) => state.is_growing = true,
            Err(error) => state.pause_growth(bytes, &error),
        }
    }

    /// Adds a segment of `bytes` bytes. The lock is held only after the segment has been created.
    fn grow(&self, bytes: usize) {
        let segment = Segment::create(&self.config.shm, bytes);
        let blocks = new_allocator(bytes);
        let mut state = self.state.lock();
        match segment {
            Ok(segment) => {
                state.add_segment(segment, blocks);
                let total_bytes = state.stats.bytes;
                tracing::info!(bytes, total_bytes, "allocated more shared memory");
            }
            Err(error) => state.pause_growth(bytes, &error),
        }
        state.is_growing = false;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting.iter().for_each(|doorbell| doorbell.ring());
    }
}

/// Returns the allocator for a new segment.
fn new_allocator(segment_bytes: usize) -> BuddyAllocator {
    let order = order_of(segment_bytes).expect("segments are not larger than the largest block");
    BuddyAllocator::new(order)
}

impl State {
    fn add_segment(&mut self, segment: Segment, blocks: BuddyAllocator) {
        self.stats.segments += 1;
        self.stats.bytes += segment.len();
        self.segments.push((Arc::new(segment), blocks));
    }

    /// Records that a segment could not be created.
    fn pause_growth(&mut self, bytes: usize, error: &(dyn std::error::Error + 'static)) {
        self.next_growth = Some(Instant::now() + GROWTH_PAUSE);
        tracing::warn!(error, bytes, "cannot allocate more shared memory");
    }

    /// Allocates a block in the first segment that has one, so that the others keep large free blocks. Returns the
    /// segment, the offset and the order of the block.
    fn alloc(&mut self, order: u8) -> Option<(usize, usize, u8)> {
        let found = self
            .segments
            .iter_mut()
            .enumerate()
            .find_map(|(index, (_, blocks))| blocks.alloc(order).map(|offset| (index, offset, order)))?;
        self.stats.used_bytes += block_bytes(order);
        Some(found)
    }
}

impl std::fmt::Debug for Arena {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Arena").field(&self.stats()).finish()
    }
}

#[cfg(test)]
mod tests;
