//! Hot path. The targets of one dispatcher, and the choice between them. Callers pass the time and the random numbers.
//!
//! Each operation takes the same time for any number of targets, except for the choice by affinity and the search for an
//! open or starting window, for an offer, or for a target to ask.

mod offers;
pub(crate) mod rooms;

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

use mosec_link::{AffinityKey, Window};
use rustc_hash::FxHashMap;
use tokio::time::Instant;

use self::offers::{OfferKey, SentPartialBatches};
use self::rooms::{Demands, KnownRoom};
use crate::policy::affinity::{self, Candidate};
use crate::policy::batch::Availability;
use crate::policy::credit::{INVITATION, Load, STARTING};
use crate::policy::key_balance::KeyBalance;

/// Identifies a target. Unique within the process, also among targets that no longer exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TargetId(pub u64);

impl TargetId {
    #[expect(clippy::new_without_default, reason = "each call returns another value")]
    pub fn new() -> Self {
        static LAST: AtomicU64 = AtomicU64::new(0);
        Self(LAST.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

/// How soon a target would start another batch, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TargetRank {
    /// The target has reported an idle replica after the last batch was sent to it, or room while it has no such batch.
    ReportedIdle,
    /// It has room, or fewer batches of this dispatcher than replicas.
    MaybeIdle,
    /// The batch would wait behind another one of this dispatcher.
    Busy,
}

const RANKS: usize = 3;

/// One in this many choices ignores reports of idle replicas. Otherwise, a dispatcher with little traffic would always use
/// the same target, even if others are faster.
const CHOICES_PER_PROBE: u32 = 64;

/// Number of available targets, best rank first, that are compared for lists.
const MAX_COMPARED: usize = 8;

/// Targets of type `T`, with the batches that they have.
pub(crate) struct Targets<T> {
    entries: FxHashMap<TargetId, TargetEntry<T>>,
    /// The targets that may receive a batch now, by [`TargetRank`].
    available: [Vec<TargetId>; RANKS],
    local: Option<TargetId>,
    /// The targets that have sent an [`INVITATION`], and have had no batch since then.
    inviting: BTreeSet<TargetId>,
    /// The targets that accept parts, best first.
    offers: BTreeSet<OfferKey>,
    /// Targets that get no batches until a certain time, in the order in which they were paused.
    paused: VecDeque<(Instant, TargetId)>,
    total: Load,
    demands: Demands,
    key_balance: KeyBalance,
    batch_size: usize,
}

struct TargetEntry<T> {
    target: T,
    window: Window,
    /// Number of requests of each batch in flight, oldest first.
    batch_sizes: VecDeque<usize>,
    parts: SentPartialBatches,
    known: KnownRoom,
    batch_size: usize,
    paused_until: Option<Instant>,
    has_reported_idle: bool,
    /// Rank and index in [`Targets::available`].
    position: Option<(TargetRank, usize)>,
}

impl<T> TargetEntry<T> {
    #[inline(always)] // Most callers need only some fields, and the sum is the expensive one.
    fn load(&self) -> Load {
        let replicas = self.window.replicas as usize;
        let in_flight = self.batch_sizes.len() + self.parts.batches;
        let can_receive = replicas > 0 && self.paused_until.is_none();
        let limit = if can_receive {
            self.window.limit as usize
        } else {
            0
        };
        let credits = match self.room() {
            // The node may have joined small batches, so that each request has a credit of its own.
            Some(room) => (limit * self.batch_size)
                .saturating_sub(in_flight)
                .min(room.div_ceil(self.batch_size)),
            None => limit.saturating_sub(in_flight),
        };
        Load {
            replicas,
            in_flight,
            limit,
            credits,
            sent_ahead: self
                .batch_sizes
                .iter()
                .skip(replicas.saturating_sub(self.parts.batches))
                .sum(),
        }
    }

    /// Returns how many further requests the replicas would start at once, if no other upstream used them.
    fn unused_by_own_batches(&self) -> usize {
        let replicas = self.window.replicas.min(self.window.limit) as usize;
        let batches = replicas.saturating_sub(self.batch_sizes.len());
        (batches * self.batch_size).saturating_sub(self.parts.requests)
    }

    fn is_open(&self) -> bool {
        self.window.replicas > 0 && self.window.limit > 0
    }

    /// Returns `None` if the target may not receive a batch.
    fn rank(&self) -> Option<TargetRank> {
        let Load {
            replicas,
            in_flight,
            credits,
            ..
        } = self.load();
        match credits {
            0 => None,
            _ if in_flight == 0 && self.is_room_known() => Some(TargetRank::ReportedIdle),
            _ if self.window.is_shared => Some(TargetRank::MaybeIdle),
            _ if in_flight >= replicas => Some(TargetRank::Busy),
            _ if self.has_reported_idle => Some(TargetRank::ReportedIdle),
            _ => Some(TargetRank::MaybeIdle),
        }
    }

    /// Returns whether this target has fewer batches per replica than `other`.
    fn is_below(&self, other: &Self) -> bool {
        let load = self.load();
        let other = other.load();
        load.in_flight * other.replicas < other.in_flight * load.replicas
    }
}

impl<T> Default for Targets<T> {
    fn default() -> Self {
        Self::new(1)
    }
}

impl<T> Targets<T> {
    pub(crate) fn new(batch_size: usize) -> Self {
        Self {
            entries: FxHashMap::default(),
            available: Default::default(),
            local: None,
            inviting: BTreeSet::new(),
            offers: BTreeSet::new(),
            paused: VecDeque::new(),
            total: Load::default(),
            demands: Demands::default(),
            key_balance: KeyBalance::default(),
            batch_size,
        }
    }
}

impl<T: Clone> Targets<T> {
    /// Adds a target, or changes its window. `is_local`: whether its workers are on this node.
    pub(crate) fn set(&mut self, id: TargetId, target: T, is_local: bool, window: Window) {
        if is_local {
            self.local = Some(id);
        } else if self.local == Some(id) {
            self.local = None;
        }
        self.entries.entry(id).or_insert_with(|| TargetEntry {
            target,
            window: Window::default(),
            batch_sizes: VecDeque::new(),
            parts: SentPartialBatches::default(),
            known: KnownRoom::default(),
            batch_size: self.batch_size,
            paused_until: None,
            has_reported_idle: false,
            position: None,
        });
        if window == INVITATION {
            self.inviting.insert(id);
            return;
        }
        if window.replicas == 0 {
            // Another upstream has sent the trial.
            self.inviting.remove(&id);
        }
        self.change(id, |entry| entry.window = window);
        self.follow_window(id);
    }

    /// Removes a target with its batches.
    pub(crate) fn remove(&mut self, id: TargetId) {
        self.change(id, |entry| {
            entry.window = Window::default();
            entry.batch_sizes.clear();
            entry.parts.batches = 0;
        });
        self.follow_window(id);
        self.offers.retain(|&(.., other)| other != id);
        self.entries.remove(&id);
        self.inviting.remove(&id);
        self.local = self.local.filter(|local| *local != id);
    }

    /// Sends no further batches to a target.
    pub(crate) fn close(&mut self, id: TargetId) {
        self.change(id, |entry| entry.window = Window::default());
        self.follow_window(id);
    }

    /// Sends no batches to a target until `until`. All pauses must have the same length.
    pub(crate) fn pause(&mut self, id: TargetId, until: Instant) {
        self.paused.push_back((until, id));
        self.change(id, |entry| entry.paused_until = Some(until));
    }

    /// Resumes the targets whose pauses have expired.
    pub(crate) fn resume(&mut self, now: Instant) {
        while self.next_resume().is_some_and(|until| until <= now)
            && let Some((_, id)) = self.paused.pop_front()
        {
            self.change(id, |entry| {
                entry.paused_until = entry.paused_until.filter(|&until| until > now);
            });
        }
    }

    /// Returns when the next pause ends.
    pub(crate) fn next_resume(&self) -> Option<Instant> {
        self.paused.front().map(|(until, _)| *until)
    }

    /// Records that a replica of a target has no batch of any upstream.
    pub(crate) fn report_idle(&mut self, id: TargetId) {
        self.change(id, |entry| entry.has_reported_idle = true);
    }

    /// Returns whether a target accepts batches, at least after it has finished others.
    pub(crate) fn has_open_window(&self) -> bool {
        self.entries.values().any(TargetEntry::is_open)
    }

    /// Returns whether a target starts a replica.
    pub(crate) fn has_starting(&self) -> bool {
        self.entries.values().any(|entry| entry.window == STARTING)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the availability of the best target.
    pub(crate) fn availability(&self) -> Availability {
        match self.available.iter().position(|ids| !ids.is_empty()) {
            Some(rank) if rank == TargetRank::Busy as usize => Availability::Busy,
            Some(_) => Availability::Idle,
            None => Availability::Full,
        }
    }

    /// Picks the target of the next batch, or returns `None` if all are full.
    ///
    /// The local target comes first if no other one has a better availability, because payloads in shared memory need not be
    /// copied for it. Otherwise, this takes two random targets with the best rank, and picks the one with fewer batches per
    /// replica.
    ///
    /// `draws`: random numbers for the first target, for the second one, and for whether reports of idle replicas count.
    ///
    /// Sources: Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing", 2001; Lu et al., "Join-Idle-Queue: A
    /// Novel Load Balancing Algorithm for Dynamically Scalable Web Services", 2011.
    pub(crate) fn pick(&self, draws: [u32; 3]) -> Option<TargetId> {
        let availability = self.availability();
        let local_rank = self.local.and_then(|id| self.entries.get(&id)?.rank());
        if local_rank.is_some_and(|rank| (rank == TargetRank::Busy) == (availability == Availability::Busy)) {
            // With little load, a replica that has failed on another node would otherwise never get its trial.
            let is_free = |id: &TargetId| {
                self.entries[id]
                    .rank()
                    .is_some_and(|rank| rank != TargetRank::Busy)
            };
            return self.inviting.iter().copied().find(is_free).or(self.local);
        }
        let maybe_idle = &self.available[TargetRank::MaybeIdle as usize];
        let best = match draws[2] % CHOICES_PER_PROBE {
            0 if !maybe_idle.is_empty() => maybe_idle,
            _ => self.available.iter().find(|ids| !ids.is_empty())?,
        };
        if let [only] = best[..] {
            return Some(only);
        }
        let first = draws[0] as usize % best.len();
        // The second draw excludes the first target.
        let second = (first + 1 + draws[1] as usize % (best.len() - 1)) % best.len();
        let one = best[first];
        let two = best[second];
        let is_second_below = self.entries.get(&two)?.is_below(self.entries.get(&one)?);
        Some(if is_second_below { two } else { one })
    }

    /// Returns whether a target other than `id` is available and has fewer than `batches` in flight.
    pub(crate) fn has_other_below(&self, id: TargetId, batches: usize) -> bool {
        let mut best = self.available.iter().flatten().take(MAX_COMPARED);
        self.entries.len() > 1 && best.any(|&other| other != id && self.load(other).in_flight < batches)
    }

    /// Picks the target for a list that `giver` has given back. Returns `None` if the list should wait for a credit.
    ///
    /// `giver` has kept its share of the lists, so it gets another only if it has no batch or is the only target. Its
    /// rank would be misleading, because each batch that it sets aside widens its window by one replica.
    pub(crate) fn pick_for_list(&self, giver: TargetId) -> Option<TargetId> {
        let has_other = self
            .entries
            .iter()
            .any(|(&id, entry)| id != giver && entry.is_open());
        let best = self.available.iter().flatten().take(MAX_COMPARED);
        let (id, _) = best
            .filter_map(|&id| Some((id, self.entries.get(&id)?)))
            .filter(|&(id, entry)| id != giver || !has_other || entry.load().in_flight == 0)
            .reduce(|one, two| if two.1.is_below(one.1) { two } else { one })?;
        Some(id)
    }

    /// Picks the target for an affinity key. Returns `None` if the request would have to wait at each of them.
    pub(crate) fn pick_by_affinity(&self, key: AffinityKey, name_of: fn(&T) -> &str) -> Option<TargetId> {
        affinity::pick(key, Self::candidates(&self.entries, name_of))
    }

    /// Same as [`Self::pick_by_affinity`], but gives each target a similar number of keys.
    pub(crate) fn pick_by_prefix(
        &mut self,
        key: AffinityKey,
        name_of: fn(&T) -> &str,
        now: Instant,
    ) -> Option<TargetId> {
        self.key_balance
            .pick(key, Self::candidates(&self.entries, name_of), now)
    }

    fn candidates(
        entries: &FxHashMap<TargetId, TargetEntry<T>>,
        name_of: fn(&T) -> &str,
    ) -> impl Iterator<Item = (TargetId, Candidate<&str>)> + Clone {
        entries.iter().map(move |(&id, entry)| {
            let load = entry.load();
            let candidate = Candidate {
                name: name_of(&entry.target),
                requests: load.in_flight,
                // Keys would move if the capacity followed the room.
                capacity: load.replicas.min(if load.credits > 0 {
                    load.limit
                } else {
                    load.in_flight
                }),
            };
            (id, candidate)
        })
    }

    /// Returns the targets for which requests may wait, with their batches.
    pub(crate) fn homes(&self, name_of: fn(&T) -> &str) -> impl Iterator<Item = (u64, Candidate<&str>)> {
        let open = self.entries.iter().filter(|(_, entry)| entry.is_open());
        open.map(move |(id, entry)| {
            let candidate = Candidate {
                name: name_of(&entry.target),
                requests: entry.batch_sizes.len(),
                capacity: entry.window.replicas as usize,
            };
            (id.0, candidate)
        })
    }

    pub(crate) fn is_open(&self, id: TargetId) -> bool {
        self.entries.get(&id).is_some_and(TargetEntry::is_open)
    }

    /// Returns the targets that may receive a batch now, best rank first.
    pub(crate) fn available(&self) -> impl Iterator<Item = TargetId> {
        self.available.iter().flatten().copied()
    }

    /// Returns the target of a pinned request, even if it has no credit. The request then waits there and blocks no others.
    pub(crate) fn find_open(&self, is_wanted: impl Fn(&T) -> bool) -> Option<TargetId> {
        let is_open = |entry: &TargetEntry<T>| entry.is_open() && entry.paused_until.is_none();
        self.entries
            .iter()
            .find_map(|(&id, entry)| (is_open(entry) && is_wanted(&entry.target)).then_some(id))
    }

    /// Records that a batch is sent to a target.
    pub(crate) fn start_batch(&mut self, id: TargetId, requests: usize) {
        self.inviting.remove(&id);
        self.change(id, |entry| {
            entry.batch_sizes.push_back(requests);
            entry.parts.was_returned = false;
            entry.has_reported_idle = false;
        });
    }

    /// Records that a target has finished a batch with this number of requests.
    pub(crate) fn finish_batch(&mut self, id: TargetId, requests: usize) {
        self.change(id, |entry| {
            let oldest = entry.batch_sizes.iter().position(|&size| size == requests);
            let removed = oldest.and_then(|index| entry.batch_sizes.remove(index));
            debug_assert!(removed.is_some(), "a credit was returned twice");
        });
    }

    pub(crate) fn get(&self, id: TargetId) -> Option<&T> {
        self.entries.get(&id).map(|entry| &entry.target)
    }

    /// Returns the load of one target. It is zero if the target does not exist.
    pub(crate) fn load(&self, id: TargetId) -> Load {
        self.entries.get(&id).map(TargetEntry::load).unwrap_or_default()
    }

    /// Returns the load of all targets together.
    pub(crate) fn total(&self) -> Load {
        self.total
    }

    /// Changes a target, if it exists, and updates what depends on it.
    fn change(&mut self, id: TargetId, change: impl FnOnce(&mut TargetEntry<T>)) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        let before = entry.load();
        change(entry);
        let after = entry.load();
        let total = self.total;
        self.total = Load {
            replicas: total.replicas - before.replicas + after.replicas,
            in_flight: total.in_flight - before.in_flight + after.in_flight,
            limit: total.limit - before.limit + after.limit,
            credits: total.credits - before.credits + after.credits,
            sent_ahead: total.sent_ahead - before.sent_ahead + after.sent_ahead,
        };
        let old = entry.position;
        let new = entry.rank();
        if old.map(|(rank, _)| rank) == new {
            return;
        }
        entry.position = new.map(|rank| (rank, self.available[rank as usize].len()));
        if let Some(rank) = new {
            self.available[rank as usize].push(id);
        }
        if let Some((rank, index)) = old {
            let ids = &mut self.available[rank as usize];
            ids.swap_remove(index);
            let moved = ids.get(index).and_then(|moved| self.entries.get_mut(moved));
            if let Some(moved) = moved {
                moved.position = Some((rank, index));
            }
        }
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
