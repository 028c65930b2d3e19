//! Hot path. The requests that wait in a dispatcher, and the limit of their number.
//!
//! Requests of clients are rejected if the queue is full. A request that comes from an earlier stage is accepted, but the
//! credit of that stage's batch is kept while too many requests wait. This slows down the earlier stage.

use std::any::Any;
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mosec_types::RequestId;
use mosec_types::spec::Batching;
use tokio::time::Instant;

use super::config::StageConfig;
use crate::policy::batch::{BatchLimits, QueueView};
use crate::policy::queue::{Queue, QueuePosition};
use crate::policy::targets::TargetId;
use crate::policy::targets::rooms::Need;
use crate::request::Request;
use crate::request::class::QueueClass;
use crate::request::job_turn::JobTurn;

/// The pace of an earlier stage during an overload. At exactly the pace of this stage, requests would grow old in all the
/// queues between them.
const ARRIVALS_PER_START: usize = 2;

/// A retry counts as having waited for this number of batches. Random arrivals rarely cause such a wait.
const RETRY_HEAD_START: u32 = 16;

/// The credit of a batch at the previous stage. Dropping the last reference returns it.
pub type UpstreamCredit = Arc<dyn Any + Send + Sync>;

#[derive(Default)]
pub(crate) struct UpstreamBacklog {
    /// Batches that run again. They are sent first, and do not use capacity, because they were accepted before.
    pub(crate) retries: VecDeque<Vec<Request>>,
    /// Like `retries`, for long lists that a target has given back. They wait for another one, and block no other requests.
    pub(crate) lists: VecDeque<(TargetId, Request)>,
    /// Only this module adds and removes requests.
    pub(super) waiting: Queue<Request>,
    /// Index of `waiting`. It exists only from a search until the next check for expired requests, or until the queue is empty.
    ids: Option<HashSet<RequestId>>,
    capacity: usize,
    /// One for each request that has arrived beyond the limit, oldest first.
    credits: VecDeque<UpstreamCredit>,
    /// Number of requests by which the arrivals have exceeded [`ARRIVALS_PER_START`] during an overload.
    surplus: usize,
    max_surplus: usize,
}

impl UpstreamBacklog {
    pub(crate) fn new(config: &StageConfig) -> Self {
        Self {
            waiting: Queue::new(config.has_fair_keys).with_timeout(config.queue_timeout),
            capacity: config.capacity,
            // One batch is enough, because more wait at the nodes.
            max_surplus: if config.paces_earlier_stages {
                config.limits.max_requests
            } else {
                usize::MAX
            },
            ..Self::default()
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.used() + self.lists.len() + self.retries.iter().map(Vec::len).sum::<usize>()
    }

    /// Returns the number of requests that use capacity.
    pub(crate) fn used(&self) -> usize {
        self.waiting.len()
    }

    /// Returns whether a request is queued. Many searches share one pass, because requests often expire together.
    pub(crate) fn contains(&mut self, id: RequestId) -> bool {
        let index = || self.waiting.iter().map(|request| request.id).collect();
        self.ids.get_or_insert_with(index).contains(&id)
            || self.retries.iter().flatten().any(|request| request.id == id)
            || self.lists.iter().any(|(_, request)| request.id == id)
    }

    /// Returns the number of waiting requests that are not jobs.
    pub(crate) fn clients(&self) -> usize {
        self.waiting.clients()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && !self.has_returned()
    }

    /// As in [`Queue::was_overloaded`].
    pub(crate) fn was_overloaded(&self) -> bool {
        self.waiting.was_overloaded()
    }

    /// Returns whether there are retries or lists.
    pub(crate) fn has_returned(&self) -> bool {
        !self.retries.is_empty() || !self.lists.is_empty()
    }

    /// Returns whether a new request fits. `sent_ahead`: number of requests that wait at busy replicas.
    pub(crate) fn admits(&mut self, class: &QueueClass, sent_ahead: usize) -> bool {
        self.waiting
            .admits(class, self.capacity.saturating_sub(sent_ahead))
    }

    /// The same for a call, or for a request from an earlier stage whose credit must not be kept. Their limit is higher, so
    /// that new requests do not displace those that other stages have processed.
    pub(crate) fn admits_processed(&mut self, class: &QueueClass) -> bool {
        self.waiting.admits(class, self.capacity.saturating_mul(2))
    }

    /// Returns the input of the batching policy. `batch_time`: duration of the stage's batches.
    pub(crate) fn view(&self, limits: BatchLimits, batch_time: Option<Duration>) -> QueueView {
        // A full batch is sent whatever the deadlines are, so at most one batch is searched.
        let needs_deadline = limits.batching == Batching::Adaptive && self.used() < limits.max_requests;
        let nearest = || self.waiting.iter().map(|request| request.deadline).min();
        QueueView {
            requests: self.used(),
            oldest_arrival: self.waiting.oldest().map(|request| request.arrived),
            nearest_deadline: needs_deadline.then(nearest).flatten(),
            batch_time,
        }
    }

    /// Describes the requests for nodes that choose among several upstreams.
    pub(crate) fn need(&self, batch_time: Duration, now: Instant) -> Need {
        let has_only_jobs = self.clients() == 0 && !self.has_returned();
        // The place will go to a client, which must not pass those of other upstreams with the age of a job.
        let oldest = if has_only_jobs {
            self.waiting.oldest()
        } else {
            self.waiting.oldest_client()
        };
        let waited = oldest.map_or(Duration::ZERO, |request| now - request.arrived);
        let has_flood = self.waiting.has_flood(now) || self.clients() > self.capacity / 2;
        // Retries go first, because they have already waited once.
        let head_start = if self.retries.is_empty() {
            Duration::ZERO
        } else {
            batch_time.saturating_mul(RETRY_HEAD_START)
        };
        let fewest_open = self.waiting.fewest_open();
        Need {
            requests: self.len(),
            lanes: self.waiting.client_lane_count(),
            group: self.waiting.group(),
            fewest_open: fewest_open.filter(|_| self.retries.is_empty()),
            waited: waited.max(head_start),
            caller: oldest
                .and_then(|request| request.class.call)
                .map(|call| call.caller),
            has_only_jobs,
            needs_turns: !has_only_jobs && has_flood,
            ..Need::default()
        }
    }

    #[inline]
    pub(crate) fn push(&mut self, request: Request, now: Instant) {
        self.push_to(None, request, now);
    }

    #[inline]
    pub(crate) fn push_to(&mut self, home: Option<u64>, request: Request, now: Instant) {
        if let Some(ids) = &mut self.ids {
            ids.insert(request.id);
        }
        self.surplus = self.surplus.min(self.used());
        self.waiting.push_to(home, request, now);
        // The overload is not over while it only waits at an earlier stage.
        if self.surplus > 0 || self.waiting.was_overloaded() {
            // Slower earlier stages would also delay the keys that have not caused it.
            self.surplus = if self.waiting.is_shared() {
                0
            } else {
                self.surplus + 1
            };
        }
    }

    /// Keeps the credit of the request that was just added, if it is beyond the limit.
    pub(crate) fn keep_credit(&mut self, credit: &UpstreamCredit, sent_ahead: usize) {
        if self.excess(sent_ahead) > 0 {
            self.credits.push_back(credit.clone());
        }
    }

    /// Puts a request back at the position of its arrival.
    pub(crate) fn put_back(&mut self, request: Request) {
        self.ids = None;
        let arrived = request.arrived;
        self.waiting.put_back(request, arrived);
    }

    /// Removes the next batch, as in [`Queue::take_batch`].
    pub(crate) fn take_batch(
        &mut self,
        limits: BatchLimits,
        now: Instant,
        credits: &mut Vec<UpstreamCredit>,
    ) -> Vec<Request> {
        let Some((first, _)) = self.waiting.next(limits.max_requests, |_| true) else {
            return Vec::new();
        };
        let requests = self.waiting.take_batch(first, limits, now);
        self.record_batch(&requests, credits);
        requests
    }

    /// As in [`Queue::take_batch_for`].
    pub(crate) fn take_batch_for(
        &mut self,
        target: TargetId,
        first: QueuePosition,
        limits: BatchLimits,
        now: Instant,
        credits: &mut Vec<UpstreamCredit>,
    ) -> Vec<Request> {
        let requests = self.waiting.take_batch_for(target.0, first, limits, now);
        self.record_batch(&requests, credits);
        requests
    }

    #[inline]
    fn record_batch(&mut self, requests: &[Request], credits: &mut Vec<UpstreamCredit>) {
        if let Some(ids) = &mut self.ids {
            for request in requests {
                ids.remove(&request.id);
            }
        }
        self.ids.take_if(|ids| ids.is_empty());
        self.surplus = self.surplus.saturating_sub(requests.len() * ARRIVALS_PER_START);
        if !self.credits.is_empty() {
            // Other senders may fill the free places at once, so the earlier stage does not wait for a shorter queue.
            credits.extend(self.credits.drain(..requests.len().min(self.credits.len())));
        }
    }

    /// As in [`Queue::take_job_turn`].
    pub(crate) fn take_job_turn(&mut self) -> Option<JobTurn> {
        self.waiting.take_job_turn()
    }

    /// Removes the requests and retries that have expired or were cancelled.
    pub(crate) fn remove_expired(&mut self, now: Instant) -> Vec<Request> {
        let mut expired = self.extract_returned(|request| !request.is_live(now));
        expired.extend(self.waiting.remove_expired(now));
        expired
    }

    /// As in [`Queue::remove_overdue`].
    pub(crate) fn remove_overdue(&mut self, now: Instant) -> Vec<Request> {
        self.ids = None;
        self.waiting.remove_overdue(|request| now - request.arrived)
    }

    /// Removes the requests and retries for which `condition` is true.
    pub(crate) fn extract(&mut self, condition: impl Fn(&Request) -> bool) -> Vec<Request> {
        let mut extracted = self.extract_returned(&condition);
        extracted.extend(self.waiting.extract(condition));
        extracted
    }

    /// Moves the credits that the length of the queue no longer justifies to `credits`.
    pub(crate) fn release_credits(&mut self, sent_ahead: usize, credits: &mut Vec<UpstreamCredit>) {
        if !self.credits.is_empty() {
            let count = self.credits.len().saturating_sub(self.excess(sent_ahead));
            credits.extend(self.credits.drain(..count));
        }
    }

    /// Returns the number of requests beyond the limit.
    fn excess(&self, sent_ahead: usize) -> usize {
        let beyond_capacity = self
            .used()
            .saturating_sub(self.capacity.saturating_sub(sent_ahead));
        beyond_capacity.max(self.surplus.min(self.used()).saturating_sub(self.max_surplus))
    }

    fn extract_returned(&mut self, condition: impl Fn(&Request) -> bool) -> Vec<Request> {
        let mut extracted = Vec::new();
        self.ids = None;
        for batch in &mut self.retries {
            extracted.extend(batch.extract_if(.., |request| condition(request)));
        }
        self.retries.retain(|batch| !batch.is_empty());
        for (giver, request) in std::mem::take(&mut self.lists) {
            if condition(&request) {
                extracted.push(request)
            } else {
                self.lists.push_back((giver, request))
            }
        }
        extracted
    }
}

#[cfg(test)]
mod tests;
