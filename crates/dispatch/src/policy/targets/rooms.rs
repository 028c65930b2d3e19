//! Hot path. The room that an upstream has at nodes with shared windows, and its demands for more (ADR 96).
//!
//! [`crate::places`] has the side of the node.

use std::collections::{BTreeSet, VecDeque};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mosec_link::{Demand, Room};
use mosec_types::StageIndex;
use tokio::time::Instant;

use super::{TargetEntry, TargetId, Targets};

/// A demand is refreshed at all nodes only if at most this number have it. Each of the others learns the age and the keys of
/// the requests with its next batch.
const MAX_REFRESHED: usize = 16;
/// Number of targets at which each waiting batch competes with those of other upstreams. The other targets only report
/// the places for which none waits, so that nothing has to be withdrawn from them.
const MAX_ASKED_PER_BATCH: usize = 8;
/// Nodes know [`Need::fewest_open`] up to one in this many parts. This limits the updates for a stage with many places.
const OPEN_TOLERANCE_PARTS: usize = 16;

/// The free places of one target, as far as this upstream knows them.
#[derive(Default)]
pub(super) struct KnownRoom {
    free: Free,
    /// Number and size of the batches that the last [`Room`] does not include.
    uncounted: VecDeque<(u64, usize)>,
}

#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Free {
    /// The node does not inform this upstream. A batch may be sent anyway, which saves a round trip in an idle cluster.
    #[default]
    Unknown,
    /// The node does not inform this upstream, and a batch has just found no place. Until the queue is empty, the upstream asks before it sends payloads.
    MustAsk,
    Requests(usize),
}

/// The requests that wait for a place, as in [`Demand`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Need {
    pub(crate) requests: usize,
    pub(crate) lanes: usize,
    pub(crate) group: Option<NonZeroU32>,
    pub(crate) fewest_open: Option<usize>,
    pub(crate) waited: Duration,
    pub(crate) caller: Option<StageIndex>,
    pub(crate) has_only_jobs: bool,
    pub(crate) needs_turns: bool,
    /// Whether the requests compete at all targets, because a long job could otherwise take the next free place.
    pub(crate) overtakes_jobs: bool,
}

/// The demands of this upstream at all targets.
#[derive(Default)]
pub(super) struct Demands {
    /// The targets with an open, shared window.
    shared: BTreeSet<TargetId>,
    /// Those of them at which this upstream waits.
    asked: BTreeSet<TargetId>,
    /// The targets that have not reported their room yet, although a demand has asked for it.
    unanswered: BTreeSet<TargetId>,
    /// The targets that need the current demand.
    outdated: Vec<TargetId>,
    /// [`Need::has_only_jobs`] of the last need. `None` if it had no requests.
    last_kind: Option<bool>,
    /// [`Need::group`] of the last need.
    last_group: Option<NonZeroU32>,
    /// [`Need::fewest_open`] when all of `asked` last got a demand.
    refreshed_open: Option<usize>,
    /// When all of `asked` last got a demand, and its [`Need::waited`].
    refreshed: Option<(Instant, Duration)>,
    /// Whether a batch has found no place since the queue was last empty.
    asks_first: bool,
}

impl<T: Clone> Targets<T> {
    /// Returns whether there are shared windows, or demands for which a target waits.
    #[inline]
    pub(crate) fn has_shared(&self) -> bool {
        !self.demands.shared.is_empty() || !self.demands.outdated.is_empty()
    }

    /// Returns whether a target has an open, shared window.
    #[inline]
    pub(crate) fn is_shared(&self, id: TargetId) -> bool {
        self.demands.shared.contains(&id)
    }

    /// Returns the number of requests that a target with a shared window would start at once. `None` for other targets.
    pub(crate) fn room(&self, id: TargetId) -> Option<usize> {
        self.entries.get(&id)?.room()
    }

    pub(crate) fn set_room(&mut self, id: TargetId, room: Room) {
        self.demands.unanswered.remove(&id);
        if room.needs_answer {
            self.demands.outdated.push(id);
        }
        if !self.is_shared(id) {
            return;
        }
        let asks_first = self.demands.asks_first;
        self.change(id, |TargetEntry { known, .. }| {
            known.uncounted.retain(|&(number, _)| number > room.last_batch);
            let sent: usize = known.uncounted.iter().map(|&(_, requests)| requests).sum();
            known.free = match room.requests {
                Some(requests) => Free::Requests((requests as usize).saturating_sub(sent)),
                None if asks_first => Free::MustAsk,
                None => Free::Unknown,
            };
        });
    }

    /// Returns the number of a batch that is sent to a target now, and takes its requests from the room there.
    #[inline]
    pub(crate) fn number_batch(&mut self, id: TargetId, requests: usize) -> u64 {
        let number = next_number();
        if self.demands.asked.contains(&id) {
            // The node subtracts the batch from the demand.
            self.demands.outdated.push(id);
        }
        if self.is_shared(id) {
            self.change(id, |TargetEntry { known, .. }| {
                known.uncounted.push_back((number, requests));
                if let Free::Requests(free) = &mut known.free {
                    *free = free.saturating_sub(requests);
                }
            });
        }
        number
    }

    /// Records that a batch has ended, so that it cannot be on its way.
    #[inline]
    pub(crate) fn forget_batch(&mut self, id: TargetId, number: u64) {
        if self.is_shared(id) {
            self.change(id, |entry| {
                entry.known.uncounted.retain(|&(other, _)| other != number)
            });
        }
    }

    /// Records that a batch has found no place at a target with a shared window. The node reports its room next, or has just done so.
    pub(crate) fn record_miss(&mut self, id: TargetId) {
        // Nodes with few upstreams offer to fill partial batches (ADR 68). These only meet if all upstreams keep trying the nodes in one order.
        if !self.has_offers() && !std::mem::replace(&mut self.demands.asks_first, true) {
            self.replace_free(Free::Unknown, Free::MustAsk);
        }
        self.change(id, |entry| entry.known.free = Free::Requests(0));
    }

    /// Lets batches try the targets with unknown room again.
    pub(crate) fn stop_asking_first(&mut self) {
        if std::mem::take(&mut self.demands.asks_first) {
            self.replace_free(Free::MustAsk, Free::Unknown);
        }
    }

    /// Calls `send` with the demands that targets need now. `draw`: a random number for each further target.
    /// `tolerance`: the time by which nodes may overestimate the age of the requests.
    pub(crate) fn report_need(
        &mut self,
        need: Need,
        tolerance: Duration,
        now: Instant,
        draw: impl FnMut() -> u32,
        mut send: impl FnMut(&T, Demand),
    ) {
        let demands = &mut self.demands;
        let kind = (need.requests > 0).then_some(need.has_only_jobs);
        let seems_older = |(at, waited): (Instant, Duration)| waited + (now - at) > need.waited + tolerance;
        let has_wrong_age = !need.needs_turns && demands.refreshed.is_some_and(seems_older);
        let has_other_group = std::mem::replace(&mut demands.last_group, need.group) != need.group;
        let needs_refresh = (has_wrong_age || has_other_group) && demands.asked.len() <= MAX_REFRESHED;
        // All nodes need this, because an upstream whose number seems too high gets no place that would correct it.
        let has_other_open = differs_noticeably(demands.refreshed_open, need.fewest_open);
        if std::mem::replace(&mut demands.last_kind, kind) != kind || needs_refresh || has_other_open {
            demands.refreshed_open = need.fewest_open;
            demands.refreshed = Some((now, need.waited));
            demands.outdated.extend(&demands.asked);
        }
        demands.outdated.sort_unstable();
        demands.outdated.dedup();
        for id in demands.outdated.drain(..) {
            let Some(entry) = self.entries.get(&id) else {
                continue;
            };
            if need.requests > 0 && entry.lacks_room() {
                demands.asked.insert(id);
                send(&entry.target, entry.demand(need, false));
            } else {
                demands.asked.remove(&id);
                demands.unanswered.remove(&id);
                send(&entry.target, entry.demand(Need::default(), false));
            }
        }
        self.ask_further(need, draw, send);
    }

    /// Each waiting batch asks one further target for each round trip. In a large cluster, a place is therefore free long
    /// before all targets are asked.
    fn ask_further(&mut self, need: Need, mut draw: impl FnMut() -> u32, mut send: impl FnMut(&T, Demand)) {
        let demands = &mut self.demands;
        let batches = need.requests.div_ceil(self.batch_size);
        let further = batches.saturating_sub(demands.unanswered.len());
        if further == 0 || demands.asked.len() == demands.shared.len() {
            return;
        }
        let competes = need.overtakes_jobs || demands.asked.len() < batches * MAX_ASKED_PER_BATCH;
        let is_worth_asking = |id: &TargetId| {
            let entry = &self.entries[id];
            entry.lacks_room() && (competes || !entry.is_room_known()) && !demands.unanswered.contains(id)
        };
        let unasked = demands.shared.difference(&demands.asked).copied();
        let mut unasked = Vec::from_iter(unasked.filter(is_worth_asking));
        for _ in 0..further.min(unasked.len()) {
            let id = unasked.swap_remove(draw() as usize % unasked.len());
            demands.unanswered.insert(id);
            let entry = &self.entries[&id];
            if competes {
                demands.asked.insert(id);
                send(&entry.target, entry.demand(need, true));
            } else {
                send(&entry.target, entry.demand(Need::default(), true));
            }
        }
    }

    /// Follows a change of a target's window. Forgets the room and the demand there if it closes or stops being shared.
    pub(super) fn follow_window(&mut self, id: TargetId) {
        let is_shared = |entry: &TargetEntry<T>| entry.window.is_shared && entry.is_open();
        if self.entries.get(&id).is_some_and(is_shared) {
            self.demands.shared.insert(id);
        } else if self.demands.shared.remove(&id) {
            self.demands.asked.remove(&id);
            self.demands.unanswered.remove(&id);
            self.change(id, |entry| entry.known = KnownRoom::default());
        }
    }

    fn replace_free(&mut self, old: Free, new: Free) {
        for id in self.demands.shared.clone() {
            if self.entries[&id].known.free == old {
                self.change(id, |entry| entry.known.free = new);
            }
        }
    }
}

impl<T> TargetEntry<T> {
    /// As in [`Targets::room`].
    #[inline]
    pub(super) fn room(&self) -> Option<usize> {
        self.window.is_shared.then(|| match self.known.free {
            Free::Unknown => self.unused_by_own_batches(),
            Free::MustAsk => 0,
            Free::Requests(requests) => requests,
        })
    }

    /// Returns whether the node has reported the room.
    pub(super) fn is_room_known(&self) -> bool {
        matches!(self.known.free, Free::Requests(_))
    }

    /// Returns whether the target is open and not paused, but has no room.
    fn lacks_room(&self) -> bool {
        self.room() == Some(0) && self.is_open() && self.paused_until.is_none()
    }

    fn demand(&self, need: Need, needs_answer: bool) -> Demand {
        Demand {
            number: next_number(),
            requests: u32::try_from(need.requests).unwrap_or(u32::MAX),
            last_batch: self.known.uncounted.back().map_or(0, |&(number, _)| number),
            lanes: u32::try_from(need.lanes).unwrap_or(u32::MAX),
            group: need.group,
            fewest_open: need.fewest_open.and_then(|count| u32::try_from(count).ok()),
            waited: need.waited,
            caller: need.caller,
            has_only_jobs: need.has_only_jobs,
            needs_turns: need.needs_turns,
            needs_answer,
        }
    }
}

fn differs_noticeably(reported: Option<usize>, current: Option<usize>) -> bool {
    match (reported, current) {
        (Some(reported), Some(current)) => reported.abs_diff(current) > reported / OPEN_TOLERANCE_PARTS,
        _ => reported != current,
    }
}

/// Numbers do not start again with a new dispatcher, because nodes remember them for as long as the link lasts.
pub(crate) fn next_number() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_add(1, Ordering::Relaxed) + 1
}
