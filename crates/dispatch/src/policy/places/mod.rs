//! Hot path. Decides which upstream may use the free places of a stage on one node (ADR 96). Pure.
//!
//! A *place* is room for one batch or connection at a replica. Places are counted in requests here, so that several upstreams
//! can fill one batch.
//!
//! 1. A free place is reserved for the upstream whose request has waited longest. A reservation expires if it is not used in time.
//! 2. As in one [queue](crate::queue), clients go before jobs, which get one place whenever their share of the time is due.
//! 3. Upstreams take turns instead if their waiting calls come from different stages, or if one has a *flood*: so many requests that they
//!    are always the oldest. An upstream has one turn for each *lane*, which is an API key or a calling stage. Upstreams with the same
//!    lanes form a *group*, and divide its turns. With `fair_keys`, turns only decide among the upstreams whose waiting
//!    key has the fewest open requests.
//! 4. Any upstream may use the places that are not reserved. Recent upstreams get reports of their number, less a quarter. The others assume
//!    that only their own batches use the node. After a report of 0, an upstream always gets another when there is room again.
//! 5. Requests that find no place return to their upstream.
//!
//! `policy/targets/rooms.rs` has the side of the upstream, and `scenarios/` an example of each rule.

use std::cmp::Reverse;
use std::time::Duration;

use mosec_link::{Demand, Room};
use tokio::time::Instant;

/// Maximum number of upstreams that get reports of free places although they have no demand.
const MAX_INFORMED: usize = 16;
/// An upstream is informed until the node has received this number of batches from others.
const MAX_SILENT_BATCHES: u64 = 64;
/// Minimum result of [`reservation_time`]. An upstream on a busy machine answers within this time.
const MIN_RESERVATION_TIME: Duration = Duration::from_millis(100);

/// The distance between two turns of a lane. An upstream with several lanes has its turns at a part of this distance.
const ROUND: u64 = 1 << 16;
/// Each queue of a group counts as longer by one in this many of the group's requests, so that a flood does not stop a short one.
const BONUS_PARTS: u64 = 16;

/// As in [`BatchOwner::link`](crate::BatchOwner::link).
pub type UpstreamId = Option<usize>;

/// Returns how long an unused place stays reserved. `link_time`: the usual time to fetch a batch.
pub fn reservation_time(link_time: Duration) -> Duration {
    MIN_RESERVATION_TIME + 4 * link_time
}

/// The upstreams that use the places of one stage on one node.
#[derive(Debug)]
pub struct Places {
    batch_size: usize,
    /// The upstreams that wait or get reports. The last one to send anything is first.
    upstreams: Vec<UpstreamState>,
    /// Number of batches that have arrived.
    batches: u64,
    /// The highest [`UpstreamState::turn`] that has got a place.
    last_turn: u64,
}

#[derive(Debug, Default)]
struct UpstreamState {
    id: UpstreamId,
    /// Its last demand, without the requests that it has sent since then.
    demand: Demand,
    /// When the demand has arrived.
    demanded_at: Option<Instant>,
    /// If upstreams take turns, the one with the lowest number gets the next place.
    turn: u64,
    /// Number of requests for which places are reserved.
    reserved: usize,
    /// Set while places are reserved.
    reserved_until: Option<Instant>,
    /// The sequence number of its last batch.
    last_batch: u64,
    /// [`Places::batches`] at its last message.
    last_message: u64,
    /// The room that it assumes. `None` if it needs a report in any case.
    reported: Option<usize>,
    /// Whether it gets a report in any case, which asks for its demand, because a reservation has begun or expired.
    needs_answer: bool,
}

impl Places {
    pub fn new(batch_size: usize) -> Self {
        Self {
            batch_size,
            upstreams: Vec::new(),
            batches: 0,
            last_turn: 0,
        }
    }

    /// Records a batch, and returns for how many of its requests there is room. `free`: the room of the node before it.
    pub fn record_batch(&mut self, id: UpstreamId, number: u64, requests: usize, free: usize) -> usize {
        self.batches += 1;
        let batch_size = self.batch_size;
        let reserved = self.reserved();
        let upstream = self.record_message(id);
        let room = free.saturating_sub(reserved - upstream.reserved);
        upstream.last_batch = upstream.last_batch.max(number);
        if requests <= room {
            upstream.reported = upstream
                .reported
                .and_then(|reported| reported.checked_sub(requests));
        } else {
            upstream.reported = None;
        }
        // A large batch may arrive after a later demand, which does not include its requests.
        if number > upstream.demand.number {
            upstream.demand.requests = upstream.demand.requests.saturating_sub(to_u32(requests));
        }
        upstream.reserved = upstream.reserved.saturating_sub(requests);
        // It has used a place in time, so the time for its other places starts again.
        upstream.reserved_until = None;
        upstream.release_surplus(batch_size);
        room.min(requests)
    }

    pub fn record_demand(&mut self, id: UpstreamId, demand: Demand, now: Instant) {
        let batch_size = self.batch_size;
        let last_turn = self.last_turn;
        let upstream = self.record_message(id);
        // Threads of the upstream may send their demands in another order.
        if demand.number > upstream.demand.number {
            // It cannot save the turns that it did not need.
            upstream.turn = upstream.turn.max(last_turn);
            upstream.demand = demand;
            upstream.demanded_at = Some(now);
            upstream.release_surplus(batch_size);
        }
        // If it demands room although it has a reservation, it has missed the report.
        let has_missed_room = demand.requests > 0 && upstream.reserved > 0;
        if demand.needs_answer || has_missed_room {
            upstream.reported = None;
        }
        // The next turn comes earlier if the new demand has a shorter distance, for example because another key has arrived.
        let current = upstream.demand;
        if current.requests > 0 {
            let latest = last_turn + self.distance_of_turns(&current);
            let upstream = &mut self.upstreams[0];
            upstream.turn = upstream.turn.min(latest);
        }
    }

    /// Forgets an upstream whose link has ended.
    pub fn remove(&mut self, id: UpstreamId) {
        self.upstreams.retain(|upstream| upstream.id != id);
    }

    /// Ends the reservations that were not used in time. Their upstreams have to ask again.
    pub fn expire(&mut self, now: Instant) {
        for upstream in &mut self.upstreams {
            if upstream.reserved_until.take_if(|until| *until <= now).is_some() {
                upstream.reserved = 0;
                upstream.demand.requests = 0;
                upstream.needs_answer = true;
            }
        }
    }

    /// Returns when [`Self::expire`] has to be called next.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.upstreams.iter().filter_map(|it| it.reserved_until).min()
    }

    /// Returns whether requests are on their way, or will be as soon as there is room.
    pub fn expects_requests(&self) -> bool {
        self.upstreams.iter().any(UpstreamState::is_expected)
    }

    /// Returns whether an upstream waits that has only jobs.
    pub fn has_waiting_jobs(&self) -> bool {
        let has_jobs = |it: &UpstreamState| it.demand.has_only_jobs && it.demand.requests > 0;
        self.upstreams.iter().any(has_jobs)
    }

    /// Hands out the room of the node, and calls `report` for each upstream that needs to know.
    ///
    /// `is_turn_of_jobs`: whether jobs get one place before clients. `link_time`: as in [`reservation_time`].
    pub fn share(
        &mut self,
        free: usize,
        is_turn_of_jobs: bool,
        link_time: Duration,
        now: Instant,
        mut report: impl FnMut(UpstreamId, Room),
    ) {
        let unreserved = self.reserve(free, is_turn_of_jobs, now);
        let batch_size = self.batch_size;
        let batches = self.batches;
        let mut position = 0;
        self.upstreams.retain_mut(|upstream| {
            position += 1;
            if upstream.reserved > 0 {
                upstream
                    .reserved_until
                    .get_or_insert(now + reservation_time(link_time));
            }
            let is_recent = position <= MAX_INFORMED && batches - upstream.last_message < MAX_SILENT_BATCHES;
            let news = upstream.next_room(unreserved, batch_size);
            let awaits_room = upstream.reported == Some(0) && news.is_none();
            let is_kept = is_recent || awaits_room || upstream.is_expected();
            if news.is_some() || !is_kept {
                let room = Room {
                    requests: if is_kept { news.map(to_u32) } else { None },
                    last_batch: upstream.last_batch,
                    needs_answer: std::mem::take(&mut upstream.needs_answer),
                };
                report(upstream.id, room);
            }
            is_kept
        });
    }

    /// Reserves one place after the other for the upstreams that wait. Returns the room that is left.
    fn reserve(&mut self, free: usize, is_turn_of_jobs: bool, now: Instant) -> usize {
        let mut left = free.saturating_sub(self.reserved());
        let has_place_for_jobs = |it: &UpstreamState| it.demand.has_only_jobs && it.reserved > 0;
        let has_turns = self.has_turns();
        while left > 0 {
            let prefers_jobs = is_turn_of_jobs && !self.upstreams.iter().any(has_place_for_jobs);
            let waiting = self.upstreams.iter().enumerate();
            let waiting = waiting.filter(|(_, it)| it.demand.requests as usize > it.reserved);
            let precedence = |(_, it): &(usize, &UpstreamState)| {
                (
                    it.demand.has_only_jobs != prefers_jobs,
                    it.demand.fewest_open.map(|open| open as usize + it.reserved),
                    has_turns.then_some(it.turn),
                    Reverse(it.waited(now)),
                )
            };
            let Some((index, next)) = waiting.min_by_key(precedence) else {
                break;
            };
            let distance = self.distance_of_turns(&next.demand);
            let next = &mut self.upstreams[index];
            // It gets a whole place, because more requests may have arrived since its demand.
            let requests = left.min(self.batch_size);
            left -= requests;
            self.last_turn = self.last_turn.max(next.turn);
            next.turn = self.last_turn + distance;
            next.reserved += requests;
            next.needs_answer = true;
        }
        left
    }

    /// Returns the distance from one turn of a waiting upstream to its next.
    ///
    /// A group has one turn in each round for each of its lanes, as these would have in one queue. Its upstreams divide the turns
    /// by the lengths of their queues, so that their requests wait equally long.
    fn distance_of_turns(&self, demand: &Demand) -> u64 {
        let distance = ROUND / u64::from(demand.lanes.max(1));
        if demand.group.is_none() {
            return distance;
        }
        let demands = self.upstreams.iter().map(|upstream| &upstream.demand);
        let group = demands.filter(|it| it.group == demand.group && it.requests > 0);
        let bonus = group.clone().map(|it| u64::from(it.requests)).sum::<u64>() / BONUS_PARTS;
        let weight = |it: &Demand| u64::from(it.requests) + bonus;
        distance.saturating_mul(group.map(weight).sum()) / weight(demand)
    }

    /// Returns whether upstreams take turns. Otherwise, the oldest request goes first.
    fn has_turns(&self) -> bool {
        let demands = self.upstreams.iter().map(|upstream| &upstream.demand);
        let mut clients = demands
            .filter(|it| it.requests > 0 && !it.has_only_jobs)
            .peekable();
        let caller = clients.peek().and_then(|it| it.caller);
        clients.any(|it| it.needs_turns || it.caller != caller)
    }

    fn reserved(&self) -> usize {
        self.upstreams.iter().map(|upstream| upstream.reserved).sum()
    }

    /// Returns an upstream that has sent something, and moves it to the first position.
    fn record_message(&mut self, id: UpstreamId) -> &mut UpstreamState {
        let index = self.upstreams.iter().position(|upstream| upstream.id == id);
        let index = index.unwrap_or_else(|| {
            self.upstreams.push(UpstreamState {
                id,
                ..UpstreamState::default()
            });
            self.upstreams.len() - 1
        });
        self.upstreams[..=index].rotate_right(1);
        self.upstreams[0].last_message = self.batches;
        &mut self.upstreams[0]
    }
}

impl UpstreamState {
    fn is_expected(&self) -> bool {
        self.reserved > 0 || self.demand.requests > 0
    }

    fn waited(&self, now: Instant) -> Duration {
        let since_demand = self.demanded_at.map_or(Duration::ZERO, |at| now - at);
        self.demand.waited.saturating_add(since_demand)
    }

    /// Ends the reservations that exceed the demand, unless a batch is still on its way.
    fn release_surplus(&mut self, batch_size: usize) {
        if self.last_batch >= self.demand.last_batch {
            let needed = (self.demand.requests as usize).next_multiple_of(batch_size);
            self.reserved = self.reserved.min(needed);
        }
        if self.reserved == 0 {
            self.reserved_until = None;
        }
    }

    /// Returns the room to report, or `None` if what the upstream assumes is good enough.
    ///
    /// It is good enough if it has no place too many, has at least half of them, and agrees on whether a batch is partly filled.
    fn next_room(&mut self, unreserved: usize, batch_size: usize) -> Option<usize> {
        let most = self.reserved + unreserved;
        // A node with many places holds back a quarter, so that it need not report each one that others take.
        let room = most - unreserved / batch_size / 4 * batch_size;
        let is_good_enough = self.reported.is_some_and(|reported| {
            reported.div_ceil(batch_size) <= most.div_ceil(batch_size)
                && 2 * reported >= room
                && reported.is_multiple_of(batch_size) == room.is_multiple_of(batch_size)
        });
        if is_good_enough && !self.needs_answer {
            return None;
        }
        self.reported = Some(room);
        Some(room)
    }
}

fn to_u32(requests: usize) -> u32 {
    u32::try_from(requests).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
