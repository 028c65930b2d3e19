//! A buddy allocator for the blocks of a segment. Its state is in the agent's private memory.
//!
//! The state is a complete binary tree. Each node stores the size of the largest free block below it, so allocating or
//! freeing a block only visits one path of the tree. If both halves of a block are free, they become one free block.

/// Size of the smallest block. This is enough for a short response and its table.
pub(crate) const MIN_BLOCK_BYTES: usize = 1024;

/// Order of the largest block and of the largest segment. It cannot be higher, because offsets and lengths in
/// descriptors have 32 bits.
const MAX_ORDER: u8 = 21;
pub(crate) const MAX_BLOCK_BYTES: usize = MIN_BLOCK_BYTES << MAX_ORDER;

/// Only blocks at the start of a segment become spare, because reusing another one could keep a large block split.
const SPARE_AREA_BYTES: usize = 16 * MIN_BLOCK_BYTES;

/// Allocates the blocks of one segment. A block of order `n` has `MIN_BLOCK_BYTES << n` bytes.
#[derive(Debug, Clone)]
pub(crate) struct BuddyAllocator {
    /// For each node, the order of the largest free block plus one, or zero if there is none. Node 1 is the whole
    /// segment, and the nodes `2n` and `2n + 1` are the halves of node `n`.
    tree: Vec<u8>,
    /// Order of the whole segment.
    segment_order: u8,
    /// Offsets of smallest blocks that are free, but not merged until a larger block is needed. In an idle segment, each
    /// short request would otherwise split and merge all levels.
    spare: Vec<usize>,
}

/// Returns the order of the smallest block with at least `bytes` bytes, or `None` if no block is that large.
pub(crate) fn order_of(bytes: usize) -> Option<u8> {
    let blocks = bytes
        .div_ceil(MIN_BLOCK_BYTES)
        .max(1)
        .checked_next_power_of_two()?;
    u8::try_from(blocks.trailing_zeros())
        .ok()
        .filter(|&order| order <= MAX_ORDER)
}

/// Returns the size of a block.
pub(crate) fn block_bytes(order: u8) -> usize {
    MIN_BLOCK_BYTES << order
}

impl BuddyAllocator {
    /// Creates the allocator for an empty segment of `block_bytes(segment_order)` bytes.
    pub(crate) fn new(segment_order: u8) -> Self {
        let mut tree = vec![0; 2 << segment_order];
        for (node, largest) in tree.iter_mut().enumerate().skip(1) {
            let depth = u8::try_from(node.ilog2()).expect("a tree of usize nodes is at most 64 deep");
            *largest = segment_order - depth + 1;
        }
        Self {
            tree,
            segment_order,
            spare: Vec::new(),
        }
    }

    /// Allocates a block, and returns its offset in bytes. Returns `None` if no block of this size is free.
    pub(crate) fn alloc(&mut self, order: u8) -> Option<usize> {
        while let Some(offset) = self.spare.pop() {
            if order == 0 {
                return Some(offset);
            }
            self.merge(offset, 0);
        }
        let wanted = order + 1;
        if self.tree[1] < wanted {
            return None;
        }
        let mut node = 1;
        for _ in order..self.segment_order {
            // If both halves have a free block of this size, use the one whose largest free block is smaller. This
            // preserves large blocks.
            let (left, right) = (self.tree[2 * node], self.tree[2 * node + 1]);
            let go_left = left >= wanted && (right < wanted || left <= right);
            node = 2 * node + usize::from(!go_left);
        }
        self.tree[node] = 0;
        self.update_parents(node, order);
        Some((node << order) * MIN_BLOCK_BYTES - block_bytes(self.segment_order))
    }

    /// Frees a block that was allocated by [`BuddyAllocator::alloc`].
    pub(crate) fn free(&mut self, offset: usize, order: u8) {
        if order == 0 && offset < SPARE_AREA_BYTES {
            debug_assert!(!self.spare.contains(&offset), "the block is allocated");
            self.spare.push(offset);
        } else {
            self.merge(offset, order);
        }
    }

    fn merge(&mut self, offset: usize, order: u8) {
        let node = ((offset + block_bytes(self.segment_order)) / MIN_BLOCK_BYTES) >> order;
        debug_assert_eq!(self.tree[node], 0, "the block is allocated");
        self.tree[node] = order + 1;
        self.update_parents(node, order);
    }

    fn update_parents(&mut self, mut node: usize, mut order: u8) {
        while node > 1 {
            node /= 2;
            order += 1;
            let (left, right) = (self.tree[2 * node], self.tree[2 * node + 1]);
            let both_free = left == order && right == order;
            let largest = if both_free { order + 1 } else { left.max(right) };
            // The nodes above depend only on this value.
            if std::mem::replace(&mut self.tree[node], largest) == largest {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_smallest_sufficient_block_is_chosen() {
        for (bytes, order) in [(0, 0), (1, 0), (1024, 0), (1025, 1), (2048, 1), (1 << 20, 10)] {
            assert_eq!(order_of(bytes), Some(order), "{bytes}");
        }
        assert_eq!(order_of(MAX_BLOCK_BYTES), Some(MAX_ORDER));
        assert_eq!(
            (order_of(MAX_BLOCK_BYTES + 1), order_of(usize::MAX)),
            (None, None)
        );
    }

    #[test]
    fn a_full_segment_has_no_block_until_one_is_freed() {
        let mut buddy = BuddyAllocator::new(2);
        let blocks: Vec<_> = (0..4).map(|_| buddy.alloc(0).unwrap()).collect();
        assert_eq!(blocks, [0, 1024, 2048, 3072]);
        assert_eq!(buddy.alloc(0), None);
        buddy.free(1024, 0);
        assert_eq!(buddy.alloc(1), None, "the other half is in use");
        buddy.free(0, 0);
        assert_eq!(buddy.alloc(1), Some(0));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        /// Compares the allocator with a list of the allocated blocks.
        #[test]
        fn blocks_never_overlap_and_can_all_be_freed(
            steps in prop::collection::vec((any::<bool>(), 0_u8..7, any::<prop::sample::Index>()), 1..200),
        ) {
            const SEGMENT_ORDER: u8 = 6;
            let mut buddy = BuddyAllocator::new(SEGMENT_ORDER);
            let mut allocated: Vec<(usize, u8)> = Vec::new();
            for (is_alloc, order, which) in steps {
                if is_alloc {
                    if let Some(offset) = buddy.alloc(order) {
                        let end = offset + block_bytes(order);
                        prop_assert!(end <= block_bytes(SEGMENT_ORDER) && offset % block_bytes(order) == 0);
                        for &(other, other_order) in &allocated {
                            prop_assert!(end <= other || other + block_bytes(other_order) <= offset);
                        }
                        allocated.push((offset, order));
                    } else {
                        // The allocator must only fail if there is no free space of this size and alignment.
                        let size = block_bytes(order);
                        let is_free = (0..block_bytes(SEGMENT_ORDER)).step_by(size).any(|at| {
                            allocated.iter().all(|&(o, k)| at + size <= o || o + block_bytes(k) <= at)
                        });
                        prop_assert!(!is_free);
                    }
                } else if !allocated.is_empty() {
                    let (offset, order) = allocated.swap_remove(which.index(allocated.len()));
                    buddy.free(offset, order);
                }
            }
            for (offset, order) in allocated {
                buddy.free(offset, order);
            }
            prop_assert_eq!(buddy.alloc(SEGMENT_ORDER), Some(0));
        }
    }
}
