//! Decides whether a changed file is damaged, or may have been changed by the program in its directory. Pure.

use mosec_types::StageKey;

/// The attempt of a replica to start a process.
#[derive(Debug, Clone, Copy)]
pub struct Start {
    pub stage: StageKey,
    /// The number of its failed starts in a row.
    pub failed_starts: u32,
}

impl Start {
    /// Returns whether this start takes the costly measures against damage.
    ///
    /// The third start is the last one of a new revision. Most starts that still fail have other reasons, so the measures
    /// become rare: 128 starts take about an hour.
    pub fn suspects_damage(self) -> bool {
        matches!(self.failed_starts, 2 | 8 | 32)
            || (self.failed_starts > 0 && self.failed_starts.is_multiple_of(128))
    }
}

/// How a file differs from the one that was unpacked or installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// It does not exist, or has lost a permission.
    Missing,
    /// It is empty, or has only zeros.
    Blank,
    Shorter,
    Rewritten,
    /// Only the content differs. A write would also have changed the modification time.
    Corrupt,
}

/// The use of a directory since its files were last compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Period {
    Idle,
    Starting,
    Serving,
    /// The agent has ended without a record, so its processes were serving for only a part of the time.
    Crashed,
}

/// Returns whether the first change of a file cannot be the work of a program.
pub(super) fn is_damage(change: Change, is_code: bool, period: Period) -> bool {
    match (change, period) {
        (Change::Corrupt, _) | (_, Period::Idle) => true,
        (Change::Blank, Period::Serving | Period::Crashed) => is_code,
        _ => false,
    }
}

/// Returns whether a change that may be the program's is worth a trial without it. Rewritten data may be a database.
pub(super) fn is_doubtful(change: Change, is_code: bool) -> bool {
    is_code || change != Change::Rewritten
}

#[cfg(test)]
mod tests {
    use super::Change::*;
    use super::*;

    #[test]
    fn only_changes_that_no_program_makes_are_damage() {
        const ALL: [Change; 5] = [Missing, Blank, Shorter, Rewritten, Corrupt];
        for (is_code, period, expected) in [
            (true, Period::Idle, &ALL[..]),
            (false, Period::Idle, &ALL),
            (true, Period::Starting, &[Corrupt]),
            (false, Period::Starting, &[Corrupt]),
            (true, Period::Serving, &[Blank, Corrupt]),
            (false, Period::Serving, &[Corrupt]),
        ] {
            let found = ALL.into_iter().filter(|&it| is_damage(it, is_code, period));
            assert_eq!(Vec::from_iter(found), expected, "{is_code}, {period:?}");
        }
    }
}
