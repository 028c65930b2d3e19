//! Decides which replicas write a file, although the kernel only reports that somebody has written it. Pure.
//!
//! The kernel also counts the bytes that each process writes to any file. If only one replica's count has changed
//! between two writes of the file, the second write was that replica's. A file that only one replica writes can
//! therefore never be attributed to another.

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
    /// A file that nobody reads, such as a log, cannot change a response.
    was_read: bool,
    /// Whether a write has begun, but not ended.
    is_changing: bool,
    /// The counts after the last write and before the next one, if they are known.
    before: Option<WrittenBytes>,
    attributed: BTreeMap<u32, u32>,
}

impl FileHistory {
    pub(super) fn record_change(&mut self) {
        self.is_changing = true;
    }

    /// Records that a writer has closed the file.
    pub(super) fn record_write(&mut self) {
        self.is_changing = false;
        self.writes = self.writes.saturating_add(1);
    }

    pub(super) fn record_read(&mut self) {
        self.was_read = true;
    }

    /// Returns whether its writes need [`Self::attribute`]. A name that is used for one request never does.
    pub(super) fn is_examined(&self) -> bool {
        self.was_read && (2..=MAX_WRITES).contains(&self.writes)
    }

    /// Takes the counts after a write. Record the changes up to this moment first.
    pub(super) fn attribute(&mut self, now: &WrittenBytes) {
        // The counts may already include the next write, whose replica would then seem to have written nothing.
        let next = (!self.is_changing).then(|| now.clone());
        let Some(before) = std::mem::replace(&mut self.before, next) else {
            return;
        };
        let mut writers = Vec::new();
        for (&pid, bytes) in now {
            match bytes.zip(before.get(&pid).copied().flatten()) {
                Some((now, before)) if now == before => {}
                Some(_) => writers.push(pid),
                None => return,
            }
        }
        match writers[..] {
            // Another program writes the file, or the kernel does not count these writes.
            [] => self.attributed.clear(),
            [only] => *self.attributed.entry(only).or_default() += 1,
            _ => {}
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

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Each step names the replicas that have written any file up to a write of this one.
    fn writers_after(steps: &[Vec<u32>]) -> Vec<u32> {
        let mut history = FileHistory::default();
        let mut counts = WrittenBytes::from([1, 2, 3].map(|pid| (pid, Some(0))));
        history.attribute(&counts);
        for step in steps {
            for pid in step {
                *counts.get_mut(pid).unwrap().as_mut().unwrap() += 4096;
            }
            history.attribute(&counts);
        }
        history.several_writers()
    }

    #[test]
    fn replicas_that_take_turns_are_named() {
        assert_eq!(
            writers_after(&[vec![1], vec![3], vec![1, 2], vec![1], vec![3]]),
            [1, 3]
        );
    }

    #[test]
    fn a_write_by_no_replica_shows_that_the_file_is_foreign() {
        assert!(writers_after(&[vec![1], vec![2], vec![1], vec![], vec![2]]).is_empty());
    }

    #[test]
    fn counts_during_a_write_attribute_nothing() {
        let mut history = FileHistory::default();
        for step in 0..10_u64 {
            history.record_change();
            history.attribute(&[(1, Some(step / 2)), (2, Some(step.div_ceil(2)))].into());
        }
        assert!(history.several_writers().is_empty());
    }

    #[test]
    fn only_a_name_that_is_reused_and_read_is_examined() {
        let mut history = FileHistory::default();
        history.record_write();
        history.record_read();
        assert!(!history.is_examined());
        history.record_write();
        assert!(history.is_examined());
        let mut log = FileHistory::default();
        (0..10).for_each(|_| log.record_write());
        assert!(!log.is_examined());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_file_of_one_replica_is_never_shared(mut steps in vec(vec(1..4_u32, 0..3), 0..50)) {
            steps.iter_mut().for_each(|others| others.push(2));
            prop_assert!(writers_after(&steps).is_empty());
        }
    }
}
