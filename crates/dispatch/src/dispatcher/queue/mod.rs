//! Hot path. The requests that wait for one stage, oldest first.
//!
//! Requests of clients are rejected if the queue is full. A request that comes from an earlier stage is accepted, but keeps
//! the credit of that stage's batch while it is beyond the capacity. This slows down the earlier stage.

use std::any::Any;
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mosec_types::RequestId;
use mosec_types::spec::Batching;

use crate::policy::batch::{self, Limits, QueueView};
use crate::policy::targets::TargetId;
use crate::request::Request;

/// The credit of a batch at the previous stage. Dropping the last reference returns it.
pub type UpstreamCredit = Arc<dyn Any + Send + Sync>;

#[derive(Default)]
pub(crate) struct Queue {
    /// Batches that run again. They are sent first, and do not use capacity, because they were accepted before.
    pub(crate) retries: VecDeque<Vec<Request>>,
    /// Like `retries`, for long lists that a target has given back. They wait for another one, and block no other requests.
    pub(crate) lists: VecDeque<(TargetId, Request)>,
    waiting: VecDeque<Waiting>,
    /// Index of `waiting`. It exists only from a search until the next check for expired requests, or until the queue is empty.
    ids: Option<HashSet<RequestId>>,
    capacity: usize,
    /// Number of requests that keep a credit.
    credits: usize,
}

struct Waiting {
    request: Request,
    /// `None` if the request is within the capacity.
    credit: Option<UpstreamCredit>,
}

impl Queue {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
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
        let index = || self.waiting.iter().map(|waiting| waiting.request.id).collect();
        self.ids.get_or_insert_with(index).contains(&id)
            || self.retries.iter().flatten().any(|request| request.id == id)
            || self.lists.iter().any(|(_, request)| request.id == id)
    }

    /// Returns the number of waiting requests that are not jobs, up to `most`.
    pub(crate) fn count_clients(&self, most: usize) -> usize {
        let clients = self.waiting.iter().filter(|waiting| !waiting.request.is_job());
        clients.take(most).count()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && !self.has_returned()
    }

    /// Returns whether there are retries or lists.
    pub(crate) fn has_returned(&self) -> bool {
        !self.retries.is_empty() || !self.lists.is_empty()
    }

    /// Returns whether the capacity is used up. `sent_ahead`: number of requests that wait at busy replicas.
    pub(crate) fn is_full(&self, sent_ahead: usize) -> bool {
        self.used().saturating_add(sent_ahead) >= self.capacity
    }

    /// Returns whether twice the capacity is used. This is the limit for requests that come from an earlier stage and must
    /// not keep its credit. It is higher, so that new requests do not displace those that other stages have processed.
    pub(crate) fn is_overfull(&self) -> bool {
        self.used() >= self.capacity.saturating_mul(2)
    }

    /// Returns the input of the batching policy. `batch_time`: duration of the stage's batches.
    pub(crate) fn view(&self, limits: Limits, batch_time: Option<Duration>) -> QueueView {
        // A full batch is sent whatever the deadlines are, so at most one batch is searched.
        let needs_deadline = limits.batching == Batching::Adaptive && self.used() < limits.max_requests;
        let nearest = || self.waiting.iter().map(|waiting| waiting.request.deadline).min();
        QueueView {
            requests: self.used(),
            oldest_arrival: self.waiting.front().map(|waiting| waiting.request.arrived),
            nearest_deadline: needs_deadline.then(nearest).flatten(),
            batch_time,
        }
    }

    /// Adds a request. `credit`: the credit that it keeps while it is beyond the capacity.
    pub(crate) fn push(&mut self, request: Request, credit: Option<UpstreamCredit>) {
        self.credits += usize::from(credit.is_some());
        if let Some(ids) = &mut self.ids {
            ids.insert(request.id);
        }
        self.waiting.push_back(Waiting { request, credit });
    }

    /// Puts a request back at the position of its arrival.
    pub(crate) fn put_back(&mut self, request: Request) {
        self.ids = None;
        let index = self
            .waiting
            .partition_point(|waiting| waiting.request.arrived <= request.arrived);
        self.waiting.insert(
            index,
            Waiting {
                request,
                credit: None,
            },
        );
    }

    /// Removes the next batch.
    pub(crate) fn take_batch(&mut self, limits: Limits, credits: &mut Vec<UpstreamCredit>) -> Vec<Request> {
        let sizes = self.waiting.iter().map(|waiting| waiting.request.size());
        let count = batch::fitting(sizes, limits);
        let mut requests = Vec::with_capacity(count);
        let before = credits.len();
        for Waiting { request, credit } in self.waiting.drain(..count) {
            if let Some(ids) = &mut self.ids {
                ids.remove(&request.id);
            }
            requests.push(request);
            credits.extend(credit);
        }
        self.ids.take_if(|ids| ids.is_empty());
        self.credits -= credits.len() - before;
        requests
    }

    /// Removes the requests and retries for which `condition` is true.
    pub(crate) fn extract(
        &mut self,
        condition: impl Fn(&Request) -> bool,
        credits: &mut Vec<UpstreamCredit>,
    ) -> Vec<Request> {
        let (mut extracted, before) = (Vec::new(), credits.len());
        self.ids = None;
        for batch in &mut self.retries {
            extracted.extend(batch.extract_if(.., |request| condition(request)));
        }
        self.retries.retain(|batch| !batch.is_empty());
        for (giver, request) in std::mem::take(&mut self.lists) {
            match condition(&request) {
                true => extracted.push(request),
                false => self.lists.push_back((giver, request)),
            }
        }
        for Waiting { request, credit } in std::mem::take(&mut self.waiting) {
            if condition(&request) {
                extracted.push(request);
                credits.extend(credit);
            } else {
                self.waiting.push_back(Waiting { request, credit });
            }
        }
        self.credits -= credits.len() - before;
        extracted
    }

    /// Moves the credits of requests that are within the capacity now to `credits`. `sent_ahead`: as in [`Queue::is_full`].
    pub(crate) fn release_credits(&mut self, sent_ahead: usize, credits: &mut Vec<UpstreamCredit>) {
        if self.credits == 0 {
            return;
        }
        let before = credits.len();
        let within = self
            .waiting
            .iter_mut()
            .take(self.capacity.saturating_sub(sent_ahead));
        credits.extend(within.filter_map(|waiting| waiting.credit.take()));
        self.credits -= credits.len() - before;
    }
}

#[cfg(test)]
mod tests;
