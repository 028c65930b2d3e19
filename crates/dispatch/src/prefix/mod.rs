//! Finds the key of a request with `affinity: prefix` (ADR 108).
//!
//! `prompt` divides the text of a request into blocks. The `table` of its stage knows which blocks many requests
//! share, and chooses the block whose hash becomes the key.

mod prompt;
mod table;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;

use mosec_link::AffinityKey;
use mosec_types::{StageKey, Topology};
use parking_lot::Mutex;

use self::prompt::Prompt;
use self::table::PrefixTable;

/// Size of the part of a body that is searched: about a million tokens. It exceeds the text that counts, because clients send
/// `model` and `tools` after the messages, and a conversation would move when they no longer fit.
pub const MAX_SCANNED_BYTES: usize = 4 * 1024 * 1024;

/// The tables of the stages that have had a request with this affinity.
#[derive(Default)]
pub struct Prefixes(Mutex<HashMap<StageKey, StagePrefixes>>);

impl Prefixes {
    pub fn of(&self, stage: StageKey) -> StagePrefixes {
        self.0.lock().entry(stage).or_default().clone()
    }

    /// Removes the tables of revisions that no longer exist.
    pub fn apply(&self, topology: &Topology) {
        self.0
            .lock()
            .retain(|stage, _| topology.deployment(stage.revision).is_some());
    }
}

/// A handle for the table of one stage.
#[derive(Clone, Default)]
pub struct StagePrefixes(Arc<Mutex<PrefixTable>>);

impl StagePrefixes {
    /// Counts a request, and returns its key. Returns `None` if all replicas suit it equally.
    ///
    /// The end of `body` may be missing.
    pub fn find_key(&self, body: &[u8], replicas: u32) -> Option<AffinityKey> {
        let prompt = Prompt::read(&body[..body.len().min(MAX_SCANNED_BYTES)])?;
        let hash = self.0.lock().choose_block(&prompt, replicas)?;
        Some(AffinityKey::of(&hash.to_le_bytes()))
    }
}
