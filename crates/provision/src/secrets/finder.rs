//! Finds many texts in bytes, with little more memory than the texts have. Pure.
//!
//! A table of hashes excludes most positions, and a binary search decides the others. An automaton would need more than
//! 30 bytes for each byte of the texts.

use super::forms::MIN_BYTES;

/// Entries of the table for each text. About one position in this many is searched in vain.
const SLOTS_PER_TEXT: usize = 16;

pub(super) struct Finder {
    sorted: Box<[Box<[u8]>]>,
    max_bytes: usize,
    /// By [`slot`]: whether a text may begin in this way.
    beginnings: Vec<bool>,
}

impl Finder {
    /// Returns `None` if there are no texts. Each must have at least [`MIN_BYTES`].
    pub(super) fn new(texts: impl Iterator<Item = Vec<u8>>) -> Option<Self> {
        let mut sorted: Vec<Box<[u8]>> = texts.map(|text| text.as_slice().into()).collect();
        sorted.sort_unstable();
        sorted.dedup();
        let slots = sorted.len() * SLOTS_PER_TEXT;
        let mut beginnings = vec![false; slots];
        for slot in sorted.iter().filter_map(|text| slot(text, slots)) {
            beginnings[slot] = true;
        }
        Some(Self {
            max_bytes: sorted.iter().map(|text| text.len()).max()?,
            sorted: sorted.into(),
            beginnings,
        })
    }

    /// Returns the length of the longest text with which `bytes` begin.
    pub(super) fn longest_at(&self, mut bytes: &[u8]) -> Option<usize> {
        while self.beginnings[slot(bytes, self.beginnings.len())?] {
            let before = self.sorted[..self.index_after(bytes)].last()?;
            if bytes.starts_with(before) {
                return Some(before.len());
            }
            // Because of the order, each text with which `bytes` begin is also a beginning of `before`.
            bytes = &bytes[..common_length(bytes, before)];
        }
        None
    }

    /// Returns the first position from which `bytes` are the beginning of a longer text, or else their length.
    pub(super) fn start_of_incomplete(&self, bytes: &[u8]) -> usize {
        let is_incomplete = |&start: &usize| {
            let rest = &bytes[start..];
            let next = || self.sorted.get(self.index_after(rest));
            slot(rest, self.beginnings.len()).is_none_or(|slot| self.beginnings[slot])
                && next().is_some_and(|text| text.starts_with(rest))
        };
        let mut starts = bytes.len().saturating_sub(self.max_bytes)..bytes.len();
        starts.find(is_incomplete).unwrap_or(bytes.len())
    }

    fn index_after(&self, bytes: &[u8]) -> usize {
        self.sorted.partition_point(|text| **text <= *bytes)
    }
}

/// Returns a hash of the first [`MIN_BYTES`] that is below `slots` (Fibonacci hashing). `None` if there are fewer bytes.
fn slot(bytes: &[u8], slots: usize) -> Option<usize> {
    let mut word = [0; 8];
    word[..MIN_BYTES].copy_from_slice(bytes.get(..MIN_BYTES)?);
    let hash = u64::from_le_bytes(word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    Some(((u128::from(hash) * slots as u128) >> 64) as usize)
}

/// Returns the length of the common beginning. Compares blocks first, because repetitive texts have long ones.
fn common_length(one: &[u8], other: &[u8]) -> usize {
    [256, 1].into_iter().fold(0, |done, size| {
        let blocks = one[done..]
            .chunks_exact(size)
            .zip(other[done..].chunks_exact(size));
        done + size * blocks.take_while(|(one, other)| one == other).count()
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_longest_text_is_found(
            start in "x{6,300}",
            ends in prop::collection::vec("[ab]{0,5}", 1..12),
            end in "[ab]{0,6}",
        ) {
            let finder = Finder::new(ends.iter().map(|end| format!("{start}{end}").into())).unwrap();
            let matching = ends.iter().filter(|other| end.starts_with(*other));
            let expected = matching.map(|end| start.len() + end.len()).max();
            prop_assert_eq!(finder.longest_at((start + &end).as_bytes()), expected);
        }
    }
}
