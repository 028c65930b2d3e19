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

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use self::buddy::{BuddyAllocator, MAX_BLOCK_BYTES, MIN_BLOCK_BYTES, block_bytes, order_of};
use crate::descriptor::Region;
use crate::doorbell::Doorbell;
use crate::segment::{OutOfBounds, Segment, SegmentError, ShmConfig};

/// Maximum number of segments, which limits the mappings of a worker. Each segment is twice as large as the last one,
/// so an arena normally has far fewer.
pub(crate) const MAX_SEGMENTS: usize = 256;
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
    /// Highest value of `used_bytes` so far.
    pub high_water_bytes: usize,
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
        let Some((segment, offset, order)) = found else {
            state.stats.failed_allocations += 1;
            let (used_bytes, max_bytes) = (state.stats.used_bytes, self.0.config.max_bytes);
            return Err(ArenaFull {
                requested_bytes: bytes,
                used_bytes,
                max_bytes,
            });
        };
        let memory = Arc::clone(&state.segments[segment].0);
        Ok(Extent {
            arena: Arc::clone(&self.0),
            memory,
            segment,
            offset,
            order,
        })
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

    pub(crate) fn owns(&self, slice: &Slice) -> bool {
        Arc::ptr_eq(&self.0, &slice.extent.arena)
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
        let doubled = state.segments.last().map_or(0, |(segment, _)| 2 * segment.len());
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
        self.stats.high_water_bytes = self.stats.high_water_bytes.max(self.stats.used_bytes);
        Some(found)
    }
}

impl std::fmt::Debug for Arena {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Arena").field(&self.stats()).finish()
    }
}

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

    pub(crate) fn region(&self) -> Region {
        self.extent.region_at(self.offset, self.len)
    }

    pub(crate) fn segment(&self) -> usize {
        self.extent.segment
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::segment::ShmBackend;

    fn arena(initial_bytes: usize, max_bytes: usize) -> Arena {
        let shm = ShmConfig {
            backend: ShmBackend::Memfd,
            ..ShmConfig::default()
        };
        Arena::new(ArenaConfig {
            initial_bytes,
            max_bytes,
            shm,
        })
        .unwrap()
    }

    #[test]
    fn a_payload_stays_until_its_last_clone_is_dropped() {
        let arena = arena(64 << 10, 64 << 10);
        let mut extent = arena.alloc(3000).unwrap();
        extent.write(100, b"payload").unwrap();
        let slice = extent.into_slice(100, 7).unwrap();
        let clone = slice.clone();
        drop(slice);
        assert_eq!(clone.to_bytes(), "payload");
        assert_eq!(arena.stats().used_bytes, 4096);
        drop(clone);
        assert_eq!(arena.stats().used_bytes, 0);
        assert_eq!(arena.stats().high_water_bytes, 4096);
    }

    /// Waits until no thread adds a segment.
    fn finish_growth(arena: &Arena) {
        while arena.0.state.lock().is_growing {
            thread::yield_now();
        }
    }

    #[test]
    fn the_arena_doubles_its_size_up_to_the_limit() {
        let arena = arena(4 << 10, 32 << 10);
        let size = || {
            finish_growth(&arena);
            (arena.stats().segments, arena.stats().bytes)
        };
        let first = arena.alloc(4 << 10).unwrap();
        assert_eq!(size(), (2, 12 << 10));
        let second = arena.alloc(1).unwrap();
        assert_eq!(size(), (2, 12 << 10), "more than half is free");
        let third = arena.alloc(4 << 10).unwrap();
        assert_eq!(size(), (3, 28 << 10));
        let fourth = arena.alloc(16 << 10).unwrap();
        assert_eq!(size(), (4, 32 << 10));
        let error = arena.alloc(8 << 10).unwrap_err();
        assert_eq!(
            error,
            ArenaFull {
                requested_bytes: 8 << 10,
                used_bytes: 25 << 10,
                max_bytes: 32 << 10
            }
        );
        assert_eq!(arena.stats().failed_allocations, 1);
        drop((first, second, third, fourth));
        assert!(arena.alloc(16 << 10).is_ok());
        assert!(arena.alloc(usize::MAX).is_err());
        assert_eq!(size(), (4, 32 << 10));
    }

    /// An event loop allocates memory, so it must not wait until a segment has been created.
    #[test]
    fn allocations_do_not_wait_for_a_new_segment() {
        let arena = arena(4 << 10, 1 << 20);
        let doorbell = Arc::new(Doorbell::new().unwrap());
        assert!(arena.alloc(64 << 10).is_err());
        finish_growth(&arena);
        let _first = arena.alloc(64 << 10).expect("the arena has grown");
        finish_growth(&arena);
        let large = || arena.alloc_or_wait(256 << 10, &doorbell).unwrap();
        assert!(large().is_none());
        doorbell.wait(None).unwrap();
        assert!(large().is_some());
        finish_growth(&arena);
        let too_large = arena.alloc_or_wait(1 << 20, &doorbell);
        assert!(too_large.is_err(), "the arena cannot grow enough");
    }

    #[test]
    fn data_that_can_be_elsewhere_uses_at_most_half_of_the_arena() {
        let arena = arena(8 << 10, 32 << 10);
        assert!(
            arena.alloc_if_half_free(9 << 10).is_none(),
            "the arena must grow first"
        );
        finish_growth(&arena);
        let half = arena.alloc_if_half_free(9 << 10).unwrap();
        assert_eq!(half.capacity(), 16 << 10);
        assert!(arena.alloc_if_half_free(1).is_none());
        let _other = arena.alloc(8 << 10).unwrap();
        drop(half);
        assert!(arena.alloc_if_half_free(8 << 10).is_some());
        assert!(arena.alloc_if_half_free(usize::MAX).is_none());
    }

    #[test]
    fn accesses_outside_of_a_block_are_rejected() {
        let arena = arena(64 << 10, 64 << 10);
        let mut extent = arena.alloc(1024).unwrap();
        assert!(extent.write(1020, b"12345").is_err());
        assert!(extent.write(usize::MAX, b"1").is_err());
        assert!(extent.into_slice(1000, 25).is_err());
    }

    #[test]
    fn only_regions_inside_of_the_block_are_located() {
        let arena = arena(64 << 10, 64 << 10);
        let (_first, second) = (arena.alloc(1024).unwrap(), arena.alloc(1024).unwrap());
        assert_eq!(second.locate(second.region_at(64, 960)), Some(64));
        for (offset, len) in [(1023, 1), (1024, 1025), (2048, 1), (u32::MAX, u32::MAX)] {
            assert_eq!(
                second.locate(Region {
                    segment: 0,
                    offset,
                    len
                }),
                None,
                "{offset} {len}"
            );
        }
        assert_eq!(
            second.locate(Region {
                segment: 1,
                offset: 1024,
                len: 1
            }),
            None
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[test]
        fn payloads_do_not_overlap_and_all_memory_is_freed(
            steps in prop::collection::vec((any::<bool>(), 0_usize..6000, any::<u8>()), 1..60),
        ) {
            let arena = arena(8 << 10, 128 << 10);
            let mut payloads: Vec<(Slice, Vec<u8>)> = Vec::new();
            for (alloc, len, byte) in steps {
                if alloc {
                    let Ok(mut extent) = arena.alloc(len) else { continue };
                    let bytes = vec![byte; len];
                    extent.write(0, &bytes).unwrap();
                    payloads.push((extent.into_slice(0, len).unwrap(), bytes));
                } else if !payloads.is_empty() {
                    payloads.swap_remove(len % payloads.len());
                }
                for (slice, bytes) in &payloads {
                    prop_assert_eq!(&slice.to_bytes()[..], &bytes[..]);
                }
            }
            payloads.clear();
            let stats = arena.stats();
            prop_assert_eq!(stats.used_bytes, 0);
            prop_assert!(stats.bytes <= 128 << 10 && stats.high_water_bytes <= stats.bytes);
        }
    }
}
