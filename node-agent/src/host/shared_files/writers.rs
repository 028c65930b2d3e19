//! Decides which replicas write a file, although the kernel only reports that it was written. Pure.
//!
//! The kernel also counts the bytes that each process writes to any file. If only one replica's count has changed
//! since the last write of any file, this write was that replica's.

use std::collections::BTreeMap;

/// The bytes that each replica has written to files, by its process ID. `None` if they are unknown.
pub(super) type WrittenBytes = BTreeMap<u32, Option<u64>>;

/// Number of writes that must be attributed to a replica. One could be a coincidence with another program.
const MIN_ATTRIBUTED: u32 = 2;
/// Number of writes after which a file is no longer examined, so that a file of one replica costs nothing in the end.
const MAX_WRITES: u32 = 500;

#[derive(Debug, Default)]
pub(super) struct FileHistory {
    writes: u32,
    /// A file that is never read, such as a log, cannot change a response.
    was_read: bool,
    /// Whether a write has begun, but not ended.
    is_changing: bool,
    /// Whether the last write was that of another name, whose bytes may already have been counted.
    is_replaced: bool,
    before: Option<CountsBetweenWrites>,
    attributed: BTreeMap<u32, u32>,
}

/// The state at a moment between two writes of a file.
#[derive(Debug)]
struct CountsBetweenWrites {
    counts: WrittenBytes,
    writes: u32,
    all_writes: u64,
}

impl FileHistory {
    pub(super) fn record_change(&mut self) {
        self.is_changing = true;
    }

    /// Records that a writer has closed the file.
    pub(super) fn record_write(&mut self) {
        self.is_changing = false;
        self.is_replaced = false;
        self.writes = self.writes.saturating_add(1);
    }

    /// Records that another file was moved to the name, or that a directory was deleted with its files.
    pub(super) fn record_replacement(&mut self) {
        self.record_write();
        self.is_replaced = true;
    }

    pub(super) fn record_read(&mut self) {
        self.was_read = true;
    }

    /// Returns whether its writes need [`Self::attribute`]. A name that is used for one request never does.
    pub(super) fn is_suspicious(&self) -> bool {
        self.was_read && (2..=MAX_WRITES).contains(&self.writes)
    }

    /// Call this if other files may have been written since the last counts.
    pub(super) fn forget_counts(&mut self) {
        self.before = None;
    }

    /// Takes the counts after a write of any file, and the number of writes of all watched files. Record the changes up to this
    /// moment first.
    pub(super) fn attribute(&mut self, counts: &WrittenBytes, all_writes: u64) {
        // The counts may include a part of the next write, whose replica would then seem to have written nothing.
        if self.is_changing {
            return;
        }
        let now = CountsBetweenWrites {
            counts: counts.clone(),
            writes: self.writes,
            all_writes,
        };
        let Some(before) = self.before.replace(now) else {
            return;
        };
        let Some(grown) = growth(&before.counts, counts) else {
            return;
        };
        let writes = u64::from(self.writes - before.writes);
        if writes == 0 {
            return;
        }
        let is_only_file = all_writes - before.all_writes == writes;
        let are_equal = grown.windows(2).all(|pair| pair[0].1 == pair[1].1);
        // Replicas with the same work often write at the same moment.
        let have_one_write_each = is_only_file && are_equal && grown.len() as u64 == writes;
        if grown.is_empty() && !self.is_replaced {
            // Another program writes the file, or the kernel does not count these writes.
            self.attributed.clear();
        } else if grown.len() == 1 || have_one_write_each {
            for (pid, _) in grown {
                *self.attributed.entry(pid).or_default() += 1;
            }
        }
    }

    /// Returns the replicas that write the file, or none unless there are several.
    pub(super) fn several_writers(&self) -> Vec<u32> {
        let certain = self
            .attributed
            .iter()
            .filter(|(_, count)| **count >= MIN_ATTRIBUTED);
        let writers = Vec::from_iter(certain.map(|(&pid, _)| pid));
        if writers.len() > 1 { writers } else { Vec::new() }
    }
}

/// Returns the replicas whose count has changed, with the difference. `None` if a count is unknown.
fn growth(before: &WrittenBytes, now: &WrittenBytes) -> Option<Vec<(u32, u64)>> {
    let mut grown = Vec::new();
    for (&pid, &bytes) in now {
        let difference = bytes?.abs_diff((*before.get(&pid)?)?);
        if difference > 0 {
            grown.push((pid, difference));
        }
    }
    Some(grown)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Each text has the writes between two readings of the counts. A digit is a replica that writes the file, `a` to `c`
    /// are the same replicas with another watched file, and `A` to `C` with one elsewhere. `x` is another program.
    fn writers_after(steps: &[impl AsRef<str>]) -> Vec<u32> {
        let mut history = FileHistory::default();
        let mut counts = WrittenBytes::from([1, 2, 3].map(|pid| (pid, Some(0))));
        let mut all_writes = 0;
        history.attribute(&counts, all_writes);
        for step in steps {
            for letter in step.as_ref().chars() {
                if let Some(at) = "123abcABC".find(letter) {
                    let count = counts.get_mut(&(at as u32 % 3 + 1)).unwrap();
                    *count = count.map(|bytes| bytes + 4096);
                }
                if "123x".contains(letter) {
                    history.record_write();
                }
                all_writes += u64::from(!letter.is_uppercase());
            }
            history.attribute(&counts, all_writes);
        }
        history.several_writers()
    }

    #[test]
    fn replicas_are_named_if_they_take_turns_or_write_together() {
        assert_eq!(writers_after(&["1", "c3", "1b", "1", "3"]), [1, 3]);
        assert_eq!(writers_after(&["12", "21"]), [1, 2]);
    }

    #[test]
    fn a_write_by_no_replica_shows_that_the_file_is_foreign() {
        assert!(writers_after(&["xA", "xB", "xA", "x", "xB"]).is_empty());
        assert!(writers_after(&["a", "x", "b", "x"].repeat(3)).is_empty());
    }

    #[test]
    fn counts_during_a_write_attribute_nothing() {
        let mut history = FileHistory::default();
        for step in 0..10_u64 {
            history.record_write();
            history.record_change();
            history.attribute(
                &[(1, Some(step / 2)), (2, Some(step.div_ceil(2)))].into(),
                step + 1,
            );
        }
        assert!(history.several_writers().is_empty());
    }

    #[test]
    fn only_a_name_that_is_reused_and_read_is_suspicious() {
        let mut history = FileHistory::default();
        history.record_write();
        history.record_read();
        assert!(!history.is_suspicious());
        history.record_write();
        assert!(history.is_suspicious());
        let mut log = FileHistory::default();
        (0..10).for_each(|_| log.record_write());
        assert!(!log.is_suspicious());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_file_of_one_replica_is_never_shared(steps in vec("[abc]{0,3}2{1,3}[AB]?", 0..50)) {
            prop_assert!(writers_after(&steps).is_empty());
        }
    }
}
