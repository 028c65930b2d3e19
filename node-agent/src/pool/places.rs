//! Hot path. Shares the free places of a pool among its upstreams, as [`mosec_dispatch::places`] decides.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mosec_dispatch::credit::PrefetchEstimate;
use mosec_dispatch::places::{self, Places};
use mosec_dispatch::retry::FailureCause;
use mosec_dispatch::{BatchOwner, Demand, DispatchedBatch, Request, large};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::retries::return_to_owners;
use super::worker::Worker;
use super::worker::batch::QueuedRequest;
use super::{Pool, PoolState};
use mosec_failures::outliers::Access;

pub(super) struct SharedPlaces {
    /// No other lock is taken while this one is held.
    prefetch: Mutex<PrefetchEstimate>,
    /// Whether the pool would share its places if it had several upstreams. It changes only while the pool's state is locked.
    is_offered: AtomicBool,
    /// Is locked after the pool's state.
    line: Mutex<PlacesState>,
}

struct PlacesState {
    places: Places,
    /// Whether a task waits for the end of a reservation.
    has_timer: bool,
}

impl SharedPlaces {
    pub(super) fn new(batch_size: usize) -> Self {
        let line = PlacesState {
            places: Places::new(batch_size),
            has_timer: false,
        };
        Self {
            prefetch: Mutex::default(),
            is_offered: AtomicBool::new(false),
            line: Mutex::new(line),
        }
    }
}

impl Pool {
    /// Records a finished batch or connection. Returns whether the window has changed.
    pub(super) fn record_batch_time(&self, time: Duration, link_time: Duration, bytes: usize) -> bool {
        // A failure of this node ends prefetched requests that must not run again, so a slow link does not add more.
        let link_time = if self.may_retry() {
            link_time
        } else {
            Duration::ZERO
        };
        let mut prefetch = self.places.prefetch.lock();
        let before = (prefetch.depth(), prefetch.needs_prefetching());
        prefetch.record(time, link_time, bytes);
        (prefetch.depth(), prefetch.needs_prefetching()) != before
    }

    /// As in [`PrefetchEstimate::depth`].
    pub(super) fn depth(&self) -> u32 {
        self.places.prefetch.lock().depth()
    }

    /// Decides whether the window that is published now may be shared.
    ///
    /// It is not if requests have to wait at this node: to hide their transfer, or to wait for their own worker.
    pub(super) fn offer_places(&self, replicas: u32) -> bool {
        let needs_prefetching = self.places.prefetch.lock().needs_prefetching();
        let is_offered = replicas > 0 && !needs_prefetching && self.affinity.is_none();
        self.places.is_offered.store(is_offered, Ordering::Relaxed);
        is_offered
    }

    #[inline]
    pub(super) fn shares_places(&self) -> bool {
        self.places.is_offered.load(Ordering::Relaxed) && self.windows.is_shared(self.stage)
    }

    pub(crate) fn record_demand(self: &Arc<Self>, link: Option<usize>, demand: Demand) {
        self.places
            .line
            .lock()
            .places
            .record_demand(link, demand, Instant::now());
        self.send_queue();
    }

    /// Gives the places of an upstream to others, because its link has ended.
    pub(crate) fn forget_upstream(self: &Arc<Self>, link: usize) {
        self.places.line.lock().places.remove(Some(link));
        self.send_queue();
    }

    /// Removes the requests of an arriving batch for which there is no place.
    pub(super) fn remove_unplaced(&self, batch: &mut DispatchedBatch, state: &mut PoolState) -> Vec<Request> {
        if !self.shares_places() {
            state.queue.has_jobs_upstream = false;
            return Vec::new();
        }
        let DispatchedBatch {
            number,
            requests,
            owner,
            ..
        } = batch;
        let placed = {
            let places = &mut self.places.line.lock().places;
            let placed = places.record_batch(owner.link(), *number, requests.len(), self.free_room(state));
            state.queue.has_jobs_upstream = places.has_waiting_jobs();
            placed
        };
        requests
            .extract_if(placed.., |request| self.may_return(request, &**owner))
            .collect()
    }

    /// Removes the jobs that have lost their place to a batch of only clients.
    pub(super) fn remove_displaced_jobs(&self, state: &mut PoolState) -> Vec<QueuedRequest> {
        let has_jobs = state.queue.len() > state.queue.clients();
        if !has_jobs || self.room_of_workers(state) > 0 {
            return Vec::new();
        }
        let displaced = state.queue.extract(|queued| {
            queued.request.class.is_job
                && !queued.runs_alone
                && self.may_return(&queued.request, &*queued.owner)
        });
        self.metrics.queue_requests.sub(displaced.len() as i64);
        displaced
    }

    /// Returns whether several upstreams may send more requests than workers with connections have places.
    pub(super) fn has_unshared_connections(&self, state: &PoolState) -> bool {
        !self.places.is_offered.load(Ordering::Relaxed)
            && state.ready.first().is_some_and(|worker| worker.has_connections())
    }

    /// Shares the places again if long connections have followed quick ones, and returns the requests that wait behind them.
    ///
    /// The time of a connection counts only at its end, which may take minutes.
    pub(super) fn notice_long_connections(&self, now: Instant) {
        let mut state = self.state.lock();
        let oldest = state.queue.oldest().map(|queued| queued.queued_at);
        let Some(oldest) = oldest.filter(|_| self.has_unshared_connections(&state)) else {
            return;
        };
        {
            let mut prefetch = self.places.prefetch.lock();
            if !prefetch.is_refuted_by(now - oldest) {
                return;
            }
            prefetch.distrust();
        }
        self.publish_window_of(&state);
        let shares_places = self.shares_places();
        let unplaced = state
            .queue
            .extract(|queued| shares_places && self.may_return(&queued.request, &*queued.owner));
        self.metrics.queue_requests.sub(unplaced.len() as i64);
        drop(state);
        return_to_owners(unplaced, FailureCause::NoPlace);
    }

    /// Returns false if a request has no other replica, or would lose the next place too while it travels.
    fn may_return(&self, request: &Request, owner: &dyn BatchOwner) -> bool {
        owner.link_time() <= places::reservation_time(self.link_time()) / 2
            && request.size() <= large::THRESHOLD_BYTES
            && request.session().is_none()
            && request.pin().is_none()
    }

    /// Returns whether an incomplete batch waits for the requests of upstreams that get the rest of its place.
    pub(super) fn awaits_rest(&self, state: &PoolState) -> bool {
        state.queue.len() < self.limits.max_requests
            && !state.has_lists
            && self.shares_places()
            && self.free_room(state) > 0
            && self.places.line.lock().places.expects_requests()
    }

    /// Reserves free places for the upstreams that wait, and reports the others to recent ones.
    pub(super) fn share_places(&self, state: &PoolState) {
        if !self.shares_places() {
            return;
        }
        let free = self.free_room(state);
        let link_time = self.link_time();
        let mut line = self.places.line.lock();
        line.places.share(
            free,
            state.queue.is_job_share_due(),
            link_time,
            Instant::now(),
            |link, room| {
                self.windows.send_room(link, self.stage, room);
            },
        );
        if !line.has_timer
            && let Some(due) = line.places.next_expiry()
        {
            line.has_timer = true;
            let pool = self.this.clone();
            // The task needs no owner, because it ends with the time of one reservation.
            tokio::spawn(async move {
                tokio::time::sleep_until(due).await;
                if let Some(pool) = pool.upgrade() {
                    pool.expire_reservations();
                }
            });
        }
    }

    fn expire_reservations(self: &Arc<Self>) {
        {
            let mut line = self.places.line.lock();
            line.has_timer = false;
            line.places.expire(Instant::now());
        }
        self.send_queue();
    }

    fn link_time(&self) -> Duration {
        self.places.prefetch.lock().link_time()
    }

    /// Returns the number of further requests that would start at once, or as soon as their batch is complete.
    fn free_room(&self, state: &PoolState) -> usize {
        let room = self.room_of_workers(state);
        // Without batches, requests stay in the queue beside a free place only if they wait for another replica.
        match self.limits.max_requests {
            1 => room,
            _ => room.saturating_sub(state.queue.len()),
        }
    }

    /// Returns the number of requests that fit into the free places, including those in the queue.
    fn room_of_workers(&self, state: &PoolState) -> usize {
        let batch_size = self.limits.max_requests;
        let room_of = |worker: &Arc<Worker>| {
            let places = worker.depth().min(worker.parallel_batches());
            let free = places.saturating_sub(worker.used_places()) as usize;
            match worker.access() {
                Access::Trial => free.min(1),
                _ => free * batch_size,
            }
        };
        state.open_workers().map(room_of).sum()
    }
}
