//! Finds the key of a request with `affinity: prefix` (ADR 108).
//!
//! [`prompt`] divides the text of a request into blocks. The [`table`] of its stage knows which blocks many requests
//! share, and chooses the block whose hash becomes the key.

mod prompt;
mod table;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;

use mosec_dispatch::AffinityKey;
use mosec_types::{StageKey, Topology};
use parking_lot::Mutex;

use self::prompt::Prompt;
use self::table::PrefixTable;

/// The tables of the stages that have had a request with this affinity.
#[derive(Default)]
pub(crate) struct Prefixes(Mutex<HashMap<StageKey, StagePrefixes>>);

impl Prefixes {
    pub(crate) fn of(&self, stage: StageKey) -> StagePrefixes {
        self.0.lock().entry(stage).or_default().clone()
    }

    /// Removes the tables of revisions that no longer exist.
    pub(crate) fn apply(&self, topology: &Topology) {
        self.0
            .lock()
            .retain(|stage, _| topology.deployment(stage.revision).is_some());
    }
}

/// A handle for the table of one stage.
#[derive(Clone, Default)]
pub(crate) struct StagePrefixes(Arc<Mutex<PrefixTable>>);

impl StagePrefixes {
    /// Counts a request, and returns its key. Returns `None` if all replicas suit it equally.
    ///
    /// The end of `body` may be missing.
    pub(crate) fn find_key(&self, body: &[u8], replicas: u32) -> Option<AffinityKey> {
        let prompt = Prompt::read(body)?;
        let hash = self.0.lock().choose_block(&prompt, replicas)?;
        Some(AffinityKey::of(&hash.to_le_bytes()))
    }
}
