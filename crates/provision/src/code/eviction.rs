//! Decides which unused directories a cache removes. Pure.

use std::time::Duration;

/// A directory of a cache that is not in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnusedDir {
    pub(crate) name: String,
    /// Time since the last use.
    pub(crate) unused_for: Duration,
    pub(crate) bytes: u64,
}

/// Limits for the unused directories that a cache keeps, so that a rollback to a recent revision finds its code.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CacheLimits {
    pub(crate) count: usize,
    pub(crate) bytes: u64,
}

/// Size and free space of a disk, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Space {
    pub(super) total: u64,
    pub(crate) free: u64,
}

impl Space {
    /// Returns the space that unused files leave free. The kubelet evicts pods below 10 %, or 15 % on a disk with images.
    pub(crate) fn headroom(self) -> u64 {
        self.total / 5
    }

    pub(super) fn missing(self) -> u64 {
        self.headroom().saturating_sub(self.free)
    }

    /// Returns the size of unused files that a cache may always keep, because their removal would hardly help.
    pub(super) fn negligible(self) -> u64 {
        self.total / 200
    }
}

/// Returns the names of the directories that exceed the limits. Those that were used last are kept.
pub(crate) fn select_evicted(mut unused: Vec<UnusedDir>, limits: CacheLimits) -> Vec<String> {
    unused.sort_by(|a, b| a.unused_for.cmp(&b.unused_for).then_with(|| a.name.cmp(&b.name)));
    let mut total_bytes = 0u64;
    let exceeds_limits = |(index, dir): (usize, UnusedDir)| {
        // A directory that can never stay does not displace the others.
        if dir.bytes > limits.bytes {
            return Some(dir.name);
        }
        total_bytes = total_bytes.saturating_add(dir.bytes);
        (index >= limits.count || total_bytes > limits.bytes).then_some(dir.name)
    };
    unused
        .into_iter()
        .enumerate()
        .filter_map(exceeds_limits)
        .collect()
}

/// Returns the names of the least recently used directories that have `needed` bytes, or none if all have fewer.
pub(crate) fn select_for_space(mut unused: Vec<UnusedDir>, mut needed: u64) -> Vec<String> {
    unused.sort_by_key(|dir| dir.unused_for);
    let mut selected = Vec::new();
    while needed > 0 {
        let Some(oldest) = unused.pop() else {
            return Vec::new();
        };
        needed = needed.saturating_sub(oldest.bytes);
        selected.push(oldest.name);
    }
    selected
}

/// Like [`select_for_space`], but gains as much as it can while more than `kept` bytes remain.
pub(super) fn select_for_headroom(unused: Vec<UnusedDir>, needed: u64, kept: u64) -> Vec<String> {
    let total = unused.iter().map(|dir| dir.bytes).fold(0, u64::saturating_add);
    select_for_space(unused, needed.min(total.saturating_sub(kept)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_recently_used_directories_within_the_limits_are_kept() {
        let unused = |name: &str, seconds, bytes| UnusedDir {
            name: name.into(),
            unused_for: Duration::from_secs(seconds),
            bytes,
        };
        let limits = CacheLimits { count: 3, bytes: 100 };
        let evicted = |dirs: &[UnusedDir]| select_evicted(dirs.to_vec(), limits);
        assert_eq!(evicted(&[]), [""; 0]);
        let few = [unused("a", 9, 10), unused("b", 1, 10), unused("c", 5, 10)];
        assert_eq!(evicted(&few), [""; 0]);
        let many = [few.as_slice(), &[unused("d", 7, 10)]].concat();
        assert_eq!(evicted(&many), ["a"], "its last use was first");
        let large = [unused("old", 9, 10), unused("new", 1, 95)];
        assert_eq!(evicted(&large), ["old"]);
        assert_eq!(evicted(&[unused("huge", 0, 101), unused("old", 9, 10)]), ["huge"]);
        for (needed, expected) in [(10, &["a"][..]), (11, &["a", "c"]), (31, &[])] {
            assert_eq!(select_for_space(few.to_vec(), needed), expected);
        }
        for (needed, kept, expected) in [(1, 0, &["a"][..]), (99, 10, &["a", "c"]), (99, 30, &[])] {
            assert_eq!(select_for_headroom(few.to_vec(), needed, kept), expected);
        }
    }
}
