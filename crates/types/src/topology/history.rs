//! Histories: they identify the Raft log from which a cluster's state was built.
//!
//! A control plane that lost its disks starts with an empty log. Gateways and agents must not replace their
//! topology with that empty state. Therefore, each log has a random ID, which processes store with their topology.

use std::collections::BTreeSet;
use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Topology;

/// Random ID of a control plane's Raft log, formatted as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HistoryId(NonZeroU64);

/// History of a control plane: the ID of its log and the histories that it replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterHistory {
    pub id: HistoryId,
    /// Earlier histories that this one replaces. Processes that follow one of them switch to this history.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub replaces: BTreeSet<HistoryId>,
    /// Whether the state was restored from a backup. Processes then ignore their own history, and accept the state if
    /// its version is later than theirs. This is safe, because only operators restore backups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restored: bool,
}

/// Error for text that is not a valid history ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid history ID {text:?}: expected 16 hexadecimal digits, as shown by `mosectl status`")]
pub struct InvalidHistoryId {
    text: String,
}

impl HistoryId {
    /// Returns the ID with this number, or `None` for zero, which means "no history" in messages.
    pub fn new(number: u64) -> Option<Self> {
        NonZeroU64::new(number).map(Self)
    }

    pub fn get(self) -> u64 {
        self.0.get()
    }
}

impl From<NonZeroU64> for HistoryId {
    fn from(number: NonZeroU64) -> Self {
        Self(number)
    }
}

impl fmt::Display for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for HistoryId {
    type Err = InvalidHistoryId;

    fn from_str(text: &str) -> Result<Self, InvalidHistoryId> {
        let is_hex = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = is_hex.then(|| u64::from_str_radix(text, 16).ok()).flatten();
        number.and_then(Self::new).ok_or_else(|| InvalidHistoryId {
            text: text.chars().take(80).collect(),
        })
    }
}

impl TryFrom<String> for HistoryId {
    type Error = InvalidHistoryId;

    fn try_from(text: String) -> Result<Self, InvalidHistoryId> {
        text.parse()
    }
}

impl From<HistoryId> for String {
    fn from(id: HistoryId) -> String {
        id.to_string()
    }
}

impl ClusterHistory {
    /// Creates a history that replaces no other.
    pub fn new(id: HistoryId) -> Self {
        Self {
            id,
            replaces: BTreeSet::new(),
            restored: false,
        }
    }

    /// Changes this history to that of a restored backup, with a new ID. `version` is the topology version of the
    /// restored state.
    ///
    /// The new ID depends only on the previous ID and `version`, so all members that restore the same file get the
    /// same ID. Members that still have their old disk keep the previous ID, so processes stop following them.
    pub fn restore(&mut self, version: u64) {
        // Multiplying by an odd number gives each version a different ID.
        let number = self.id.get() ^ version.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.replaces.insert(self.id);
        self.id = HistoryId::new(number).unwrap_or(self.id);
        self.restored = true;
    }

    /// Returns whether `id` is this history or one that it replaces. Processes that follow such a history may switch
    /// to this one.
    pub fn includes(&self, id: HistoryId) -> bool {
        self.id == id || self.replaces.contains(&id)
    }
}

impl Topology {
    /// Returns whether a process may replace this topology with `offered`.
    ///
    /// A process without a history accepts every topology. It has just started, or its control plane had
    /// no history yet.
    pub fn may_be_replaced_by(&self, offered: &Self) -> bool {
        match (&self.history, &offered.history) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(current), Some(offered_history)) => {
                // Members with an old disk have an earlier version than the restored state.
                let is_restored = offered_history.restored && offered.version > self.version;
                is_restored || offered_history.includes(current.id)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn topology(history: Option<u64>, replaces: &[u64]) -> Topology {
        let id = |number: u64| HistoryId::new(number).unwrap();
        let history = history.map(|number| ClusterHistory {
            id: id(number),
            replaces: replaces.iter().copied().map(id).collect(),
            restored: false,
        });
        Topology {
            history,
            ..Topology::default()
        }
    }

    #[test]
    fn a_topology_is_only_replaced_within_its_history() {
        let cases = [
            // current history, offered history, histories that the offered one replaces, whether it is accepted
            (None, None, &[][..], true),
            (None, Some(2), &[], true),
            (Some(1), Some(1), &[], true),
            (Some(1), Some(2), &[], false),
            (Some(1), None, &[], false),
            (Some(1), Some(2), &[1], true),
            (Some(1), Some(2), &[3, 4], false),
            (Some(1), Some(2), &[1, 3], true),
        ];
        for (current, offered, replaces, expected) in cases {
            let accepted = topology(current, &[]).may_be_replaced_by(&topology(offered, replaces));
            assert_eq!(
                accepted, expected,
                "{current:?} to {offered:?}, which replaces {replaces:?}"
            );
        }
    }

    proptest! {
        /// A replaced history does not replace its successor when a member with an old disk returns.
        #[test]
        fn replacing_works_in_one_direction(first in 1u64.., second in 1u64..) {
            prop_assume!(first != second);
            let (older, newer) = (topology(Some(first), &[]), topology(Some(second), &[first]));
            prop_assert!(older.may_be_replaced_by(&newer));
            prop_assert!(!newer.may_be_replaced_by(&older));
        }

        #[test]
        fn ids_can_be_formatted_and_parsed(number in 1u64..) {
            let id = HistoryId::new(number).unwrap();
            prop_assert_eq!(id.to_string().parse(), Ok(id));
        }
    }

    #[test]
    fn an_old_disk_does_not_replace_the_restored_state() {
        let mut old = topology(Some(1), &[]);
        old.version = 1200;
        let mut restored = topology(Some(1), &[]);
        restored.version = 100_000_900;
        restored.history.as_mut().unwrap().restore(restored.version);
        assert!(old.may_be_replaced_by(&restored));
        assert!(!restored.may_be_replaced_by(&old));
    }

    #[test]
    fn invalid_ids_are_rejected() {
        for bad in [
            "",
            "0000000000000000",
            "+123456789abcdef",
            "123",
            "12345678901234567",
        ] {
            let error = bad.parse::<HistoryId>().unwrap_err().to_string();
            assert!(error.contains("expected 16 hexadecimal digits"), "{error}");
        }
    }
}
