//! Finds the prefixes that too many requests share for one replica to serve them. Pure.
//!
//! A block is a *common fork* if a large share of the recent requests have passed it, and have continued in several
//! ways. The key of a request is the block after its last common fork, or else its first block. Gateways see similar
//! shares, so they agree without shared state.

use std::collections::HashMap;

use super::prompt::Prompt;

/// Number of requests after which all counts are halved. A share is thus measured with 512 to 1,024 requests.
pub(super) const HALF_LIFE: u32 = 512;
/// The table then has about 7 MiB. Blocks of a single request stay only until the next halving.
pub(super) const MAX_ENTRIES: usize = 65_536;
/// Number of different blocks that must follow a fork. A single conversation has fewer, even if its user edits a message.
const MIN_BRANCHES: usize = 4;
/// Standard deviations by which a count must exceed that of a common fork. A smaller share could otherwise pass it by
/// chance, above all among the first requests, and would then stay common.
const DEVIATIONS: f64 = 3.0;

/// The blocks of the recent requests of one stage.
#[derive(Default)]
pub(super) struct PrefixTable {
    entries: HashMap<u64, Entry>,
    requests: u32,
    since_halving: u32,
}

#[derive(Default)]
struct Entry {
    requests: u32,
    is_common_fork: bool,
    /// The first different blocks that have followed this one.
    branches: [Option<Branch>; MIN_BRANCHES],
}

#[derive(Clone, Copy)]
struct Branch {
    /// The lower half is enough to tell four blocks apart.
    hash: u32,
    length: u16,
}

impl PrefixTable {
    /// Counts a request, and returns the hash of the block that selects its replica. Returns `None` if the prompt ends
    /// with a common fork, which all replicas have.
    pub(super) fn choose_block(&mut self, prompt: &Prompt, replicas: u32) -> Option<u64> {
        self.count_request();
        let mut chosen = 0;
        for (index, block) in prompt.blocks().iter().enumerate() {
            if self.entries.len() >= MAX_ENTRIES && !self.entries.contains_key(&block.hash) {
                break;
            }
            self.make_room();
            let entry = self.entries.entry(block.hash).or_default();
            entry.requests += 1;
            entry.add_branch(prompt, index + 1);
            entry.judge(self.requests, replicas);
            if entry.is_common_fork {
                chosen = index + 1;
            }
        }
        Some(prompt.blocks().get(chosen)?.hash)
    }

    #[cfg(test)]
    pub(super) fn entries(&self) -> usize {
        self.entries.len()
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.entries.capacity()
    }

    /// Replaces a full map. The marks of removed entries also fill it, and it would then double beyond [`MAX_ENTRIES`].
    fn make_room(&mut self) {
        let count = self.entries.len();
        if count == self.entries.capacity() && count < MAX_ENTRIES {
            let larger = HashMap::with_capacity((2 * count).min(MAX_ENTRIES));
            let full = std::mem::replace(&mut self.entries, larger);
            self.entries.extend(full);
        }
    }

    fn count_request(&mut self) {
        if self.since_halving == HALF_LIFE {
            self.since_halving = 0;
            self.requests /= 2;
            self.entries.retain(|_, entry| {
                entry.requests /= 2;
                entry.requests > 0
            });
        }
        self.since_halving += 1;
        self.requests += 1;
    }
}

impl Entry {
    /// Records that the block with this index follows, if the prompt has one.
    fn add_branch(&mut self, prompt: &Prompt, index: usize) {
        let Some(block) = prompt.blocks().get(index).filter(|_| !self.is_fork()) else {
            return;
        };
        // A plain text that grows with each request remains one branch.
        let is_continued = |known: Branch| {
            let hash = prompt.hash_if_cut(index, known.length.into());
            hash.unwrap_or(block.hash) as u32 == known.hash
        };
        if let Some(branch) = self.branches.iter_mut().find(|it| it.is_none_or(is_continued)) {
            *branch = Some(Branch {
                hash: block.hash as u32,
                length: block.range.len() as u16,
            });
        }
    }

    fn is_fork(&self) -> bool {
        self.branches.iter().all(Option::is_some)
    }

    /// A fork becomes common if its requests would keep half of a replica busy. It stays common down to a quarter,
    /// because each change moves its conversations.
    fn judge(&mut self, all_requests: u32, replicas: u32) {
        let half_replica = f64::from(all_requests) / f64::from(replicas) / 2.0;
        let threshold = match self.is_common_fork {
            true => half_replica / 2.0,
            false => half_replica + DEVIATIONS * half_replica.sqrt(),
        };
        self.is_common_fork = self.is_fork() && f64::from(self.requests) >= threshold;
    }
}
