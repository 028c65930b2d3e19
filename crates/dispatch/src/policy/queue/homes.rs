//! Hot path. Lets the requests of workers with `affinity` wait for one node or replica, their *home* (ADR 89). Pure.
//!
//! Each home has its own lanes, so no choice searches the requests of another. Any taker may have a request without a home.
//!
//! - The home is the first candidate in the rendezvous order. A busy affinity key gets the least loaded of the first few, whose number
//!   grows with its share of the recent arrivals.
//! - A node or replica without work takes the requests of a home that has started nothing for some time, one key in each batch.
//! - Requests that have merely waited this long move only to a taker that has had none of its own for even longer. Otherwise, an overload
//!   moves them all, and the resulting loads keep the queues long after it has ended.
//! - Retries, and the requests of a home that closes, go anywhere.

use std::collections::{HashMap, VecDeque};

use mosec_link::AffinityKey;
use tokio::time::Instant;

use super::lane::Lane;
use super::{MAX_LANES, Queue, QueuePosition, Queued};
use crate::policy::affinity::Candidate;
use crate::policy::batch::BatchLimits;

/// Number of remembered arrivals for each candidate. With fewer, chance would make ordinary keys look busy.
const ARRIVALS_PER_CANDIDATE: usize = 64;
/// A key may use this many times its share of the candidates, so that busy keys fill the gaps that hashing leaves. Each
/// candidate then has at most this many further keys on average.
const SPREAD: usize = 2;

/// The keys of the last arrivals.
#[derive(Default)]
pub(super) struct RecentKeys {
    order: VecDeque<AffinityKey>,
    counts: HashMap<u32, usize>,
}

impl RecentKeys {
    /// Records an arrival. Returns the number of candidates that it may use.
    fn record(&mut self, key: AffinityKey, candidates: usize) -> usize {
        let width = 1 + self.count(key) * SPREAD * candidates / (self.order.len() + 1);
        self.order.push_back(key);
        *self.counts.entry(key.0.get()).or_default() += 1;
        let excess = self
            .order
            .len()
            .saturating_sub(ARRIVALS_PER_CANDIDATE * candidates);
        for AffinityKey(old) in self.order.drain(..excess) {
            if let Some(count @ 2..) = self.counts.remove(&old.get()) {
                self.counts.insert(old.get(), count - 1);
            }
        }
        width
    }

    fn count(&self, key: AffinityKey) -> usize {
        self.counts.get(&key.0.get()).copied().unwrap_or(0)
    }

    /// Returns whether the key of a request is so busy that it may use all candidates.
    fn may_use_all(&self, item: &impl Queued) -> bool {
        item.request()
            .affinity
            .is_none_or(|key| self.count(key) * SPREAD > self.order.len())
    }
}

/// The times at which a taker has last got a batch.
#[derive(Default, Clone, Copy)]
pub(super) struct Starts {
    own: Option<Instant>,
    /// Set if its last batch came from another home.
    moved: Option<Instant>,
}

impl<T> Lane<T> {
    fn is_for(&self, taker: u64) -> bool {
        self.source.home.is_none_or(|home| home == taker)
    }
}

impl<T: Queued> Queue<T> {
    /// Picks the home of a request that arrives now. The load of the `candidates` is in batches.
    ///
    /// Only its own share of the arrivals spreads a key. If long queues did, each model that loads would cause more loads.
    pub fn pick_home<N: AsRef<[u8]>>(
        &mut self,
        key: AffinityKey,
        candidates: impl Iterator<Item = (u64, Candidate<N>)>,
        batch_size: usize,
    ) -> Option<u64> {
        let mut ranked = Vec::from_iter(candidates.map(|(home, it)| (it.score(key), home, it)));
        ranked.sort_unstable_by(|a, b| b.0.total_cmp(&a.0));
        self.max_lanes = self.max_lanes.max(MAX_LANES * ranked.len());
        let width = self.recent_keys.record(key, ranked.len());
        let loads = ranked.into_iter().take(width).map(|(_, home, candidate)| {
            let batches = candidate.requests + self.len_for(home) / batch_size;
            (batches as f64 / candidate.capacity as f64, home)
        });
        loads.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, home)| home)
    }

    /// Gives the requests of all homes that are not open to any taker.
    pub fn retain_homes(&mut self, is_open: impl Fn(u64) -> bool) {
        self.starts.retain(|&home, _| is_open(home));
        for lane in &mut self.lanes {
            lane.source.home.take_if(|home| !is_open(*home));
        }
    }

    /// Returns the number of requests that wait for `taker`, or for any.
    pub fn len_for(&self, taker: u64) -> usize {
        let lanes = self.lanes.iter().filter(|lane| lane.is_for(taker));
        self.retries.len() + lanes.map(|lane| lane.len).sum::<usize>()
    }

    /// Returns when the oldest of these requests arrived, apart from retries.
    pub(crate) fn oldest_arrival_for(&self, taker: u64) -> Option<Instant> {
        let lanes = self.lanes.iter().filter(|lane| lane.is_for(taker));
        lanes
            .filter_map(|lane| Some(lane.entries.front()?.first.request().arrived))
            .min()
    }

    /// Like [`Self::next`], for the requests that wait for `taker`, or for any.
    pub fn next_for(&self, taker: u64, batch_size: usize) -> Option<(QueuePosition, &T)> {
        let place = self.select(self.is_turn_of_jobs(batch_size), &|_| true, &|lane, _| {
            lane.is_for(taker)
        })?;
        Some((place, self.get(place)))
    }

    /// Returns a request that may leave its busy home for a `taker` without work.
    ///
    /// A long wait is not enough. Under overload, all requests would move, and the replicas would only load models.
    pub fn next_to_move(
        &self,
        taker: u64,
        is_busy: impl Fn(u64) -> bool,
        now: Instant,
    ) -> Option<(QueuePosition, &T)> {
        let starts = |home| self.starts.get(&home).copied().unwrap_or_default();
        let may_move = |lane: &Lane<T>, next: &T| {
            let (Some(home), Some(oldest)) = (lane.source.home, lane.entries.front()) else {
                return true;
            };
            // The deadline would not do, because it is near after a wait in an earlier queue.
            let quarter = oldest.first.request().stream.max_pause / 4;
            let is_stalled = match starts(home) {
                // The load of a moved key must not cause further moves.
                Starts { moved: Some(at), .. } => now >= at + quarter * 2,
                Starts { own, .. } => now >= own.unwrap_or(oldest.ticket.0) + quarter,
            };
            let is_unused = starts(taker).own.is_none_or(|at| now >= at + quarter * 2);
            let is_overdue = now >= oldest.ticket.0 + quarter;
            (is_stalled || is_unused && is_overdue || self.recent_keys.may_use_all(next)) && is_busy(home)
        };
        let place = self.select(false, &|_| true, &may_move)?;
        Some((place, self.get(place)))
    }

    /// Returns whether other takers would have a request at once.
    pub fn suits_all(&self, place: QueuePosition) -> bool {
        self.recent_keys.may_use_all(self.get(place))
    }

    /// Like [`Self::take_batch`]. A batch from another home has only one key, so that `taker` loads at most one model.
    pub fn take_batch_for(
        &mut self,
        taker: u64,
        first: QueuePosition,
        limits: BatchLimits,
        now: Instant,
    ) -> Vec<T> {
        let is_own = first.lane.is_none_or(|lane| self.lanes[lane].is_for(taker));
        let starts = self.starts.entry(taker).or_default();
        (starts.own, starts.moved) = if is_own {
            (Some(now), None)
        } else {
            (starts.own, Some(now))
        };
        let key = self.get(first).request().affinity;
        self.fill_batch(first, limits, now, &|lane, next| {
            if is_own {
                lane.is_for(taker)
            } else {
                next.request().affinity == key
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_million_keys_neither_spread_nor_grow_the_memory() {
        let mut recent = RecentKeys::default();
        for key in (1..=1_000_000).filter_map(std::num::NonZeroU32::new) {
            assert_eq!(recent.record(AffinityKey(key), 4), 1);
        }
        assert!(recent.order.capacity() + recent.counts.capacity() < 2000);
    }

    #[test]
    fn a_key_may_use_twice_its_share_of_the_candidates() {
        for (keys, expected) in [(40, 1), (16, 1), (10, 2), (5, 4), (2, 8)] {
            let mut recent = RecentKeys::default();
            let arrivals = (0..2000u32).map(|number| AffinityKey::of(&(number % keys).to_le_bytes()));
            let width = arrivals.map(|key| recent.record(key, 8)).skip(1000).max();
            assert_eq!(width, Some(expected), "{keys} keys");
        }
    }
}
