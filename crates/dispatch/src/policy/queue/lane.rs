//! Hot path. The waiting requests of one API key or caller, and the choice between them. Pure.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::num::NonZeroU32;

use mosec_types::StageIndex;
use tokio::time::Instant;

use super::Queued;
use super::overload::Order;
use crate::request::class::QueueClass;
use crate::request::late::Wait;

/// The part of a class that selects the lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LaneKey {
    pub(super) key: Option<NonZeroU32>,
    pub(super) caller: Option<StageIndex>,
    pub(super) is_job: bool,
    /// The node or replica for which the requests wait. See [`super::homes`].
    pub(super) home: Option<u64>,
}

impl LaneKey {
    pub(super) fn of(class: &QueueClass) -> Self {
        Self {
            key: class.key,
            caller: class.call.map(|call| call.caller),
            is_job: class.is_job,
            home: None,
        }
    }
}

/// The time at which a request was queued, and its number for equal times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueTicket(pub(super) Instant, pub(super) u64);

pub(super) struct Lane<T> {
    pub(super) source: LaneKey,
    /// Sorted by their tickets.
    pub(super) entries: VecDeque<LaneEntry<T>>,
    /// Number of items in all entries.
    pub(super) len: usize,
    /// The number of requests that had left the queue after the last turn of this lane.
    pub(super) last_turn: u64,
    /// Grows with each of its turns. The lane with the lowest one is next.
    pub(super) round: u64,
    is_turn_of_shortest: bool,
}

/// One request, or all waiting calls of one request.
pub(super) struct LaneEntry<T> {
    pub(super) ticket: QueueTicket,
    pub(super) first: T,
    rest: VecDeque<T>,
    /// Whether the stage has already got a call of the request.
    pub(super) is_begun: bool,
}

/// The precedence of a request's calls, by the time at which the request began. Best first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum CallRank {
    Begun(Reverse<Instant>),
    InOrder(Instant),
    PassedOver(Reverse<Instant>),
}

impl<T: Queued> LaneEntry<T> {
    pub(super) fn wait(&self, now: Instant) -> Wait {
        Wait {
            request: self.first.request().id,
            began: self.began(),
            queued: self.ticket.0,
            left: now,
        }
    }

    pub(super) fn items(&self) -> impl Iterator<Item = &T> {
        std::iter::once(&self.first).chain(&self.rest)
    }

    fn began(&self) -> Instant {
        let call = self.first.request().class.call;
        call.map_or(self.ticket.0, |call| call.began)
    }

    fn rank(&self, order: Order) -> CallRank {
        if self.is_begun && order != Order::OldestFirst {
            CallRank::Begun(Reverse(self.began()))
        } else if order.passes_over(self.ticket.0) {
            CallRank::PassedOver(Reverse(self.began()))
        } else {
            CallRank::InOrder(self.began())
        }
    }
}

impl<T: Queued> Lane<T> {
    pub(super) fn new(source: LaneKey) -> Self {
        Self {
            source,
            entries: VecDeque::new(),
            len: 0,
            last_turn: 0,
            round: 0,
            is_turn_of_shortest: false,
        }
    }

    #[inline]
    pub(super) fn insert(&mut self, item: T, ticket: QueueTicket) {
        self.len += 1;
        let id = item.request().id;
        let call = item.request().class.call;
        if call.is_some()
            && let Some(entry) = self
                .entries
                .iter_mut()
                .rfind(|entry| entry.first.request().id == id)
        {
            return entry.rest.push_back(item);
        }
        let entry = LaneEntry {
            ticket,
            first: item,
            rest: VecDeque::new(),
            is_begun: call.is_some_and(|call| call.is_follow_up),
        };
        if self.entries.back().is_none_or(|last| last.ticket < ticket) {
            return self.entries.push_back(entry);
        }
        let index = self.entries.partition_point(|other| other.ticket < ticket);
        self.entries.insert(index, entry);
    }

    /// Returns the index of the entry that goes next.
    #[inline]
    pub(super) fn next(&self, order: Order, can_run: &impl Fn(&T) -> bool) -> Option<usize> {
        let can_run = |&index: &usize| can_run(&self.entries[index].first);
        if self.source.caller.is_none() {
            let passed = self.passed_over(order);
            return (passed..self.entries.len())
                .chain((0..passed).rev())
                .find(can_run);
        }
        // The concurrency of the caller limits the length of this search.
        let candidates = (0..self.entries.len()).filter(can_run);
        let calls = |index: usize| self.entries[index].rest.len();
        let rank = |index: usize| self.entries[index].rank(order);
        match (self.is_turn_of_shortest, order) {
            (false, _) => candidates.min_by_key(|&index| rank(index)),
            // By their age, long loops would get both turns.
            (true, Order::OldestFirst) => candidates.min_by_key(|&index| calls(index)),
            (true, _) => candidates.min_by_key(|&index| (calls(index), rank(index))),
        }
    }

    /// Returns the number of entries at the front that run only if no newer one waits.
    #[inline]
    pub(super) fn passed_over(&self, order: Order) -> usize {
        match order {
            Order::OldestFirst => 0,
            _ => self
                .entries
                .partition_point(|entry| order.passes_over(entry.ticket.0)),
        }
    }

    /// Removes the first item of an entry.
    #[inline]
    pub(super) fn take(&mut self, index: usize) -> Option<T> {
        let entry = self.entries.get_mut(index)?;
        self.len -= 1;
        self.is_turn_of_shortest ^= true;
        entry.is_begun = true;
        match entry.rest.pop_front() {
            Some(next) => Some(std::mem::replace(&mut entry.first, next)),
            None if index == 0 => self.entries.pop_front().map(|entry| entry.first),
            None => self.entries.remove(index).map(|entry| entry.first),
        }
    }

    /// Moves the items for which `condition` is true to `extracted`.
    pub(super) fn extract(&mut self, condition: &impl Fn(&T) -> bool, extracted: &mut Vec<T>) {
        let before = extracted.len();
        for mut entry in std::mem::take(&mut self.entries) {
            let mut kept = std::iter::once(entry.first).chain(entry.rest).filter_map(|item| {
                if condition(&item) {
                    extracted.push(item);
                    return None;
                }
                Some(item)
            });
            if let Some(first) = kept.next() {
                entry.first = first;
                entry.rest = kept.collect();
                self.entries.push_back(entry);
            }
        }
        self.len -= extracted.len() - before;
    }
}
