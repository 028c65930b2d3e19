//! Hot path. Picks the target of a part, and counts parts against credits.

use mosec_link::Offer;
use mosec_types::{AffinityKey, StageKey};

use super::{TargetEntry, TargetId, TargetRank, Targets};

/// Sorts offers. The number is a hash of the node's name and the stage, so all upstreams prefer the same node.
pub(super) type OfferKey = (Offer, u32, TargetId);

/// The unfinished parts at one target.
#[derive(Default)]
pub(super) struct SentPartialBatches {
    key: Option<OfferKey>,
    pub(super) requests: usize,
    /// Number of batches that the requests would fill. Each uses a credit.
    pub(super) batches: usize,
    /// Whether the target has returned a part since its last window or batch.
    pub(super) was_returned: bool,
}

/// The target of the next part.
pub(crate) struct PartTarget {
    pub(crate) id: TargetId,
    /// Maximum number of requests in the part.
    pub(crate) room: usize,
    /// Whether the part may have to move to another node. A node with a shared window only accepts it if it has room.
    pub(crate) has_other_nodes: bool,
}

impl<T: Clone> Targets<T> {
    /// Applies the offer in the window that was just set.
    pub(crate) fn update_offer(&mut self, id: TargetId, node: &str, stage: StageKey) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        let offer = entry.window.offer;
        let key = offer.map(|offer| {
            let name = [
                node.as_bytes(),
                &stage.revision.0.to_le_bytes(),
                &stage.stage.0.to_le_bytes(),
            ];
            (offer, AffinityKey::of(&name.concat()).0.get(), id)
        });
        if let Some(old) = std::mem::replace(&mut entry.parts.key, key) {
            self.offers.remove(&old);
        }
        self.offers.extend(key);
        entry.parts.was_returned = false;
        self.change(id, |entry| entry.has_reported_idle &= offer != Some(Offer::Busy));
    }

    pub(crate) fn has_offers(&self) -> bool {
        !self.offers.is_empty()
    }

    /// Picks the first target with an idle worker, or the only target. As for batches, one that waits for a trial
    /// comes first, then the local one, and then one that fills a batch.
    ///
    /// `only_completes`: whether the part must fit into a batch that earlier parts have begun.
    pub(crate) fn pick_for_part(&self, only_completes: bool) -> Option<PartTarget> {
        let check = |id| {
            let entry = self.entries.get(&id)?;
            let has_other_nodes =
                !entry.window.is_shared && self.total.replicas > entry.window.replicas as usize;
            let is_open = entry.window.offer? != Offer::Busy || !has_other_nodes;
            let room = entry.room_for_part(only_completes);
            (is_open && room > 0).then_some(PartTarget {
                id,
                room,
                has_other_nodes,
            })
        };
        let local = self.local.and_then(|id| self.entries.get(&id));
        let is_idle = |entry: &TargetEntry<T>| entry.rank().is_some_and(|rank| rank != TargetRank::Busy);
        let needs_batch = |entry: &TargetEntry<T>| entry.window.offer.is_none() && is_idle(entry);
        let inviting = self.inviting.iter().map(|id| &self.entries[id]);
        if local.is_some_and(is_idle) && inviting.chain(local).any(needs_batch) {
            return None;
        }
        let offers = self.offers.iter().enumerate();
        let offers = offers.take_while(|&(index, &(offer, ..))| index == 0 || offer != Offer::Busy);
        let offers = offers.map(|(_, &(.., id))| id);
        let is_filling = |id: &TargetId| {
            self.room(*id)
                .is_some_and(|room| !room.is_multiple_of(self.batch_size))
        };
        let filling = self
            .has_shared()
            .then(|| offers.clone().find(is_filling))
            .flatten();
        (self.inviting.iter().copied())
            .chain(self.local)
            .chain(filling)
            .chain(offers)
            .find_map(check)
    }

    /// Records that a part is sent to a target. Returns the number of requests in all of its parts.
    pub(crate) fn start_part(&mut self, id: TargetId, requests: usize) -> usize {
        let mut unfinished = 0;
        self.inviting.remove(&id);
        self.change(id, |entry| {
            entry.parts.requests += requests;
            entry.parts.batches = entry.parts.requests.div_ceil(entry.batch_size);
            entry.has_reported_idle = false;
            unfinished = entry.parts.requests;
        });
        unfinished
    }

    pub(crate) fn finish_part(&mut self, id: TargetId, requests: usize) {
        self.change(id, |entry| {
            entry.parts.requests = entry.parts.requests.saturating_sub(requests);
            entry.parts.batches = entry.parts.requests.div_ceil(entry.batch_size);
        });
    }

    /// Sends no parts to a target until its next window or batch.
    pub(crate) fn record_returned_part(&mut self, id: TargetId) {
        self.change(id, |entry| entry.parts.was_returned = true);
    }
}

impl<T> TargetEntry<T> {
    /// Returns how many requests the target may get in parts. Only whole batches use the credits for prefetching.
    fn room_for_part(&self, only_completes: bool) -> usize {
        if self.parts.was_returned || self.paused_until.is_some() {
            return 0;
        }
        let room = match self.room() {
            Some(_) if self.load().credits == 0 => 0,
            // A node with shared places reports the rest of its batch, whichever upstream has begun it.
            Some(room) if only_completes && self.is_room_known() => return room % self.batch_size,
            Some(room) => room.min(self.batch_size),
            None => self.unused_by_own_batches(),
        };
        if !only_completes {
            room
        } else if self.batch_sizes.is_empty() {
            room.min(self.parts.batches * self.batch_size - self.parts.requests)
        } else {
            // Whole batches take earlier parts along. Further parts would only split them.
            0
        }
    }
}
