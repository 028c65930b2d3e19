//! Hot path. Decides which waiting request goes next, in dispatchers and in the pools of agents (ADR 75). Pure.
//!
//! Each choice has four steps:
//! 1. Requests that a worker has lost go first.
//! 2. Clients go before jobs, which still get their [`job_share`].
//! 3. Each API key and each caller has a [`lane`]. Lanes take turns if they compete, and otherwise the oldest request goes.
//!    With [`fair_keys`], they always take turns, and the key with the fewest open requests goes first.
//! 4. A lane gives its oldest request, or its newest one during an [`overload`].
//!
//! With `affinity`, these steps apply to the lanes of each of the [`homes`].

mod fair_keys;
mod homes;
mod job_share;
mod lane;
mod overload;
mod timeout;
mod upstream;

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use tokio::time::Instant;

use self::fair_keys::OpenCounts;
pub use self::fair_keys::OpenRequests;
use self::homes::{RecentKeys, Starts};
use self::job_share::JobShare;
use self::lane::{Lane, LaneEntry, LaneKey, QueueTicket};
use self::overload::{Order, Overload};
pub use self::timeout::QueueTimeout;
use crate::policy::batch::BatchLimits;
use crate::request::Request;
use crate::request::class::QueueClass;
use crate::request::job_turn::JobTurn;
use crate::request::late::Late;

/// A request that has waited for less time was not lost through the order of the queue.
const MIN_WAIT: Duration = Duration::from_millis(20);
/// Interval of the search for expired and cancelled requests, which use capacity until they are found. Rejections do not
/// trigger a search, because full queues reject often and are slow to search.
pub const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Further API keys share one lane, because each choice looks at all lanes.
const MAX_LANES: usize = 64;
/// A lane with less than one in this many turns counts as unused.
const RECENT_TURNS: u64 = 1000;
/// A lane can make up for this many turns that it did not need, because random arrivals come in clusters.
const SAVED_TURNS: u64 = 8;

/// An item of a [`Queue`].
pub trait Queued {
    fn request(&self) -> &Request;

    fn request_mut(&mut self) -> &mut Request;

    /// Returns whether the request needs a batch of its own.
    fn runs_alone(&self) -> bool {
        false
    }
}

impl Queued for Request {
    fn request(&self) -> &Request {
        self
    }

    fn request_mut(&mut self) -> &mut Request {
        self
    }
}

/// The requests that wait for one stage in one process.
pub struct Queue<T> {
    retries: VecDeque<T>,
    /// Includes empty lanes, which keep their memory and their place in the turns.
    lanes: Vec<Lane<T>>,
    /// [`MAX_LANES`] for each home.
    max_lanes: usize,
    recent_keys: RecentKeys,
    starts: BTreeMap<u64, Starts>,
    len: usize,
    /// Number of jobs in the lanes.
    jobs: usize,
    pushed: u64,
    taken: u64,
    /// No lane counts as being in an earlier [round](Lane::round).
    min_round: u64,
    follows_jobs: bool,
    job_share: JobShare,
    /// Whether jobs wait for this stage at an upstream. They have the same share as jobs in this queue.
    pub has_jobs_upstream: bool,
    /// Whether lanes take turns. This lasts until the queue is empty.
    has_turns: bool,
    /// Set if the stage has `fair_keys`.
    open: Option<OpenCounts>,
    timeout: Option<QueueTimeout>,
    /// When the queue was last empty.
    busy_since: Option<Instant>,
    /// Number of batches since then.
    batches: u64,
    /// The largest size that a batch may have had.
    batch_size: usize,
    overload: Overload,
    /// Has at most one message for each request that was in flight when the last one arrived.
    late: (Sender<Late>, Receiver<Late>),
}

/// The position of a waiting request. It is valid until the queue changes.
#[derive(Debug, Clone, Copy)]
pub struct QueuePosition {
    /// `None` for a retry.
    lane: Option<usize>,
    index: usize,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            retries: VecDeque::new(),
            lanes: Vec::new(),
            max_lanes: MAX_LANES,
            recent_keys: RecentKeys::default(),
            starts: BTreeMap::new(),
            len: 0,
            jobs: 0,
            pushed: 0,
            taken: 0,
            min_round: 0,
            follows_jobs: false,
            job_share: JobShare::default(),
            has_jobs_upstream: false,
            has_turns: false,
            open: None,
            timeout: None,
            busy_since: None,
            batches: 0,
            batch_size: 0,
            overload: Overload::default(),
            late: mpsc::channel(),
        }
    }
}

impl<T: Queued> Queue<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of requests that go before jobs.
    pub fn clients(&self) -> usize {
        self.len - self.jobs
    }

    /// Returns whether the last batch had jobs.
    pub fn follows_jobs(&self) -> bool {
        self.follows_jobs
    }

    /// Returns whether jobs go next, however many clients wait.
    pub fn is_job_share_due(&self) -> bool {
        self.job_share.is_due()
    }

    /// Returns a guard if the last batch was a turn of jobs. The caller keeps it until that batch has ended.
    pub fn take_job_turn(&mut self) -> Option<JobTurn> {
        self.job_share.guard.take()
    }

    /// Returns whether the newest requests go first.
    fn is_overloaded(&self) -> bool {
        self.overload.order() == Order::NewestFirst
    }

    /// Returns whether the queue is overloaded, or has been recently.
    pub fn was_overloaded(&self) -> bool {
        self.overload.order() != Order::OldestFirst
    }

    /// Returns all requests, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        let entries = self.lanes.iter().flat_map(|lane| &lane.entries);
        self.retries.iter().chain(entries.flat_map(LaneEntry::items))
    }

    /// Returns the request that has waited longest, apart from retries.
    pub fn oldest(&self) -> Option<&T> {
        oldest(&self.lanes).map(|entry| &entry.first)
    }

    /// Returns whether a new request fits if `limit` requests may wait. Clients and jobs count separately, so that neither
    /// locks the other out.
    ///
    /// A flood takes each place that becomes free. A client whose lane is much shorter may therefore exceed the limit, and
    /// the flood is rejected for longer.
    #[inline]
    pub fn admits(&mut self, class: &QueueClass, limit: usize) -> bool {
        if class.is_job {
            return self.jobs < limit;
        }
        if self.clients() < limit {
            return true;
        }
        self.has_turns = true;
        let source = LaneKey::of(class);
        let at_homes = self.lanes.iter().filter(|lane| {
            LaneKey {
                home: None,
                ..lane.source
            } == source
        });
        let own = self.find_lane(source).map_or(0, |lane| self.lanes[lane].len);
        let own = own.max(at_homes.map(|lane| lane.len).sum());
        let is_flood = |lane: &Lane<T>| !lane.source.is_job && lane.len / 2 > own;
        self.clients() / 2 < limit && self.lanes.iter().any(is_flood)
    }

    /// Lets the lanes take turns if more than this number of requests wait.
    pub fn take_turns_beyond(&mut self, requests: usize) {
        self.has_turns |= self.len > requests;
    }

    /// Returns whether the clients of several lanes have recently used the stage.
    pub(crate) fn is_shared(&self) -> bool {
        let is_recent = |lane: &&Lane<T>| {
            !lane.source.is_job && (lane.len > 0 || self.taken - lane.last_turn < RECENT_TURNS)
        };
        self.lanes.iter().filter(is_recent).count() > 1
    }

    /// Adds a request that arrives now.
    #[inline]
    pub fn push(&mut self, item: T, now: Instant) {
        self.push_to(None, item, now);
    }

    /// The same with a result of [`Self::pick_home`].
    #[inline]
    pub fn push_to(&mut self, home: Option<u64>, item: T, now: Instant) {
        if self.is_empty() {
            self.has_turns = self.open.is_some();
            self.busy_since = Some(now);
            self.batches = 0;
            // All lanes start equal, or a new flood would go before the keys that were there first.
            self.min_round += SAVED_TURNS;
        }
        for late in self.late.1.try_iter() {
            self.overload.record_late(late);
        }
        let oldest = || oldest(&self.lanes).map(|entry| entry.ticket.0);
        self.overload.record_arrival(oldest, now);
        let request = item.request();
        self.has_turns = self.has_turns
            || self.is_overloaded()
            || request.class.call.is_some() && !request.class.is_job
            || self.lanes.len() > 1 && self.is_too_long(request.deadline, now);
        self.insert(home, item, now);
    }

    /// Adds a request at the place that it has if it was queued at this time.
    #[inline]
    pub fn put_back(&mut self, item: T, queued: Instant) {
        self.insert(None, item, queued);
    }

    #[inline]
    fn insert(&mut self, home: Option<u64>, item: T, queued: Instant) {
        let source = LaneKey {
            home,
            ..LaneKey::of(&item.request().class)
        };
        let lane = self.find_lane(source).unwrap_or_else(|| self.open_lane(source));
        self.lanes[lane].insert(item, QueueTicket(queued, self.pushed));
        self.pushed += 1;
        self.len += 1;
        self.jobs += usize::from(source.is_job);
    }

    /// Adds a request that goes before all others.
    pub fn push_retry(&mut self, item: T) {
        self.retries.push_front(item);
        self.len += 1;
    }

    /// Returns the request that begins the next batch. `can_run`: returns false if a request waits for a certain replica.
    #[inline]
    pub fn next(&self, batch_size: usize, can_run: impl Fn(&T) -> bool) -> Option<(QueuePosition, &T)> {
        let place = self.select(self.is_turn_of_jobs(batch_size), &can_run, &|_, _| true)?;
        Some((place, self.get(place)))
    }

    /// Removes a batch that begins with a result of [`Self::next`].
    ///
    /// It may include requests that are no longer live, which the caller has to fail. Those that have waited take no room.
    pub fn take_batch(&mut self, first: QueuePosition, limits: BatchLimits, now: Instant) -> Vec<T> {
        self.fill_batch(first, limits, now, &|_, _| true)
    }

    #[inline]
    fn fill_batch(
        &mut self,
        first: QueuePosition,
        limits: BatchLimits,
        now: Instant,
        suits: &impl Fn(&Lane<T>, &T) -> bool,
    ) -> Vec<T> {
        let prefers_jobs = first.lane.is_some_and(|lane| self.lanes[lane].source.is_job);
        let is_single = limits.max_requests == 1 || self.get(first).runs_alone();
        let mut batch = Vec::with_capacity(limits.max_requests.min(self.len));
        let mut next = Some(first);
        let mut count = 0;
        let mut bytes = 0;
        let mut has_jobs = false;
        while let Some(place) = next {
            if self.record_departure(place, now) {
                let request = self.get(place).request();
                count += 1;
                bytes += request.size();
                has_jobs |= request.class.is_job;
            }
            batch.extend(self.remove(place));
            if is_single || count >= limits.max_requests {
                break;
            }
            let fits = |item: &T| !item.runs_alone() && bytes + item.request().size() <= limits.max_bytes;
            next = self
                .select(prefers_jobs, &|_| true, suits)
                .filter(|&place| fits(self.get(place)));
        }
        self.batches += 1;
        self.batch_size = self.batch_size.max(limits.max_requests);
        self.follows_jobs = has_jobs;
        self.job_share
            .record_batch(has_jobs, self.jobs > 0 || self.has_jobs_upstream, now);
        batch
    }

    /// Removes the requests whose deadline has passed, or whose client has left.
    pub fn remove_expired(&mut self, now: Instant) -> Vec<T> {
        let is_expired = |item: &T| !item.request().is_live(now);
        let order = self.overload.order();
        for lane in self.lanes.iter().filter(|lane| !lane.source.is_job) {
            let mut is_front = true;
            for entry in &lane.entries {
                if !entry.items().all(is_expired) {
                    // A client that leaves while older requests still wait is only impatient. Calls are not sorted by age.
                    is_front &= order.passes_over(entry.ticket.0) || lane.source.caller.is_some();
                } else if is_front && now >= entry.ticket.0 + MIN_WAIT {
                    self.overload.record_loss(entry.wait(now), now);
                }
            }
        }
        self.extract(is_expired)
    }

    /// Removes the requests for which `condition` is true. Those of each lane keep their order.
    pub fn extract(&mut self, condition: impl Fn(&T) -> bool) -> Vec<T> {
        let (mut extracted, kept): (Vec<_>, _) = self.retries.drain(..).partition(&condition);
        self.retries = kept.into();
        self.jobs = 0;
        for lane in &mut self.lanes {
            lane.extract(&condition, &mut extracted);
            self.jobs += if lane.source.is_job { lane.len } else { 0 };
        }
        self.len -= extracted.len();
        extracted
    }

    /// Jobs never get two batches in a row while a client waits. Less than a batch of clients does not stop them, because
    /// light traffic would otherwise occupy the stage with small batches.
    #[inline]
    fn is_turn_of_jobs(&self, batch_size: usize) -> bool {
        if self.jobs == 0 || self.follows_jobs() {
            return false;
        }
        self.job_share.is_due()
            || self.clients() < batch_size && self.oldest().is_some_and(|item| item.request().class.is_job)
    }

    /// `suits`: gets a lane and its next request, and returns false to skip the whole lane.
    #[inline]
    fn select(
        &self,
        prefers_jobs: bool,
        can_run: &impl Fn(&T) -> bool,
        suits: &impl Fn(&Lane<T>, &T) -> bool,
    ) -> Option<QueuePosition> {
        if let Some(index) = self.retries.iter().position(can_run) {
            return Some(QueuePosition { lane: None, index });
        }
        let next_in = |number: usize| {
            let lane = &self.lanes[number];
            let order = if lane.source.is_job {
                Order::OldestFirst
            } else if self.lanes.len() > 1 && lane.source.caller.is_none() {
                self.overload.order_of_lane(lane.entries.front()?.ticket.0)
            } else {
                self.overload.order()
            };
            let index = lane.next(order, can_run)?;
            suits(lane, &lane.entries[index].first).then_some((number, index))
        };
        let precedence = |&(number, index): &(usize, usize)| {
            let lane = &self.lanes[number];
            let ticket = lane.entries[index].ticket;
            let has_turns = self.has_turns || lane.source.is_job;
            (
                lane.source.is_job != prefers_jobs,
                self.open_requests(&lane.entries[index].first.request().class),
                has_turns.then_some((lane.round.max(self.min_round), lane.last_turn)),
                self.is_overloaded().then_some(std::cmp::Reverse(ticket)),
                ticket,
            )
        };
        let (lane, index) = match self.lanes.len() {
            1 => next_in(0),
            lanes => (0..lanes).filter_map(next_in).min_by_key(precedence),
        }?;
        Some(QueuePosition {
            lane: Some(lane),
            index,
        })
    }

    #[inline]
    fn get(&self, place: QueuePosition) -> &T {
        match place.lane {
            Some(lane) => &self.lanes[lane].entries[place.index].first,
            None => &self.retries[place.index],
        }
    }

    /// Records a request that leaves the queue. Returns false if it is known to be lost.
    #[inline]
    fn record_departure(&mut self, place: QueuePosition, now: Instant) -> bool {
        let Some(lane) = place.lane.filter(|&lane| !self.lanes[lane].source.is_job) else {
            return true;
        };
        let entry = &mut self.lanes[lane].entries[place.index];
        if now > entry.ticket.0 && now >= entry.ticket.0 + MIN_WAIT {
            let wait = entry.wait(now);
            if !entry.first.request().is_live(now) {
                self.overload.record_loss(wait, now);
                return false;
            }
            self.overload.record_wait(wait);
            entry.first.request_mut().watch(self.late.0.clone(), wait);
        }
        self.overload.record_start(entry.is_begun);
        true
    }

    #[inline]
    fn remove(&mut self, place: QueuePosition) -> Option<T> {
        self.len -= 1;
        self.taken += 1;
        let Some(lane) = place.lane.map(|lane| &mut self.lanes[lane]) else {
            return self.retries.remove(place.index);
        };
        lane.last_turn = self.taken;
        lane.round = lane.round.max(self.min_round) + 1;
        self.min_round = self.min_round.max(lane.round.saturating_sub(SAVED_TURNS));
        self.jobs -= usize::from(lane.source.is_job);
        lane.take(place.index)
    }

    /// Returns whether the queue, at its rate so far, needs more time than a new request has. Waiting for the first losses
    /// would also cost the requests of other keys.
    fn is_too_long(&self, deadline: Instant, now: Instant) -> bool {
        let limit = self
            .timeout
            .map_or(Duration::MAX, QueueTimeout::longest_wait_in_order);
        let time_left = limit.min(deadline - now);
        self.busy_since.is_some_and(|since| {
            // The estimate is generous: it assumes full batches, and includes the one that is due next.
            let served = u128::from(self.batches + 1) * self.batch_size as u128;
            self.batches > 1
                && self.clients() as u128 * (now - since).as_nanos() > served * time_left.as_nanos()
        })
    }

    #[inline]
    fn find_lane(&self, source: LaneKey) -> Option<usize> {
        let find = |source| self.lanes.iter().position(|lane| lane.source == source);
        let own = find(source);
        if own.is_none() && self.is_out_of_lanes() {
            return find(LaneKey { key: None, ..source });
        }
        own
    }

    fn is_out_of_lanes(&self) -> bool {
        self.lanes.len() >= self.max_lanes && self.lanes[..self.max_lanes].iter().all(|lane| lane.len > 0)
    }

    fn open_lane(&mut self, mut source: LaneKey) -> usize {
        // A key that got a new lane for each request would always be next.
        let may_reuse = !self.has_turns || self.lanes.len() >= self.max_lanes;
        // The further lanes stay shared, or each reuse would add another.
        let mut reusable = self.lanes.iter().take(self.max_lanes);
        if let Some(index) = reusable.position(|lane| may_reuse && lane.len == 0) {
            self.lanes[index].source = source;
            self.lanes[index].last_turn = 0;
            return index;
        }
        if self.is_out_of_lanes() {
            source.key = None;
        }
        self.lanes.push(Lane::new(source));
        self.lanes.len() - 1
    }
}

#[inline]
fn oldest<'a, T>(lanes: impl IntoIterator<Item = &'a Lane<T>>) -> Option<&'a LaneEntry<T>> {
    let fronts = lanes.into_iter().filter_map(|lane| lane.entries.front());
    fronts.min_by_key(|entry| entry.ticket)
}

#[cfg(test)]
mod tests;
