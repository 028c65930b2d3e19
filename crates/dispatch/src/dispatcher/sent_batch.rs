//! Hot path. A batch that a target has, and the way back of its credit and of requests without a response.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mosec_link::PartialBatch;
use mosec_types::{ErrorCode, SpanKind};
use tokio::time::Instant;

use super::Dispatcher;
use super::state::can_migrate;
use crate::policy::credit;
use crate::policy::credit::Load;
use crate::policy::queue::OpenRequests;
use crate::policy::retry::{self, RetryDecision};
use crate::policy::targets::TargetId;
use crate::request::job_turn::JobTurn;
use crate::request::{FailureCause, Request};
use crate::target::BatchOwner;

/// Time for which a target gets no batches after it has rejected one. By then, its new window has usually arrived.
const REJECTION_PAUSE: Duration = Duration::from_millis(20);

pub(super) struct SentBatch {
    dispatcher: Weak<Dispatcher>,
    target: TargetId,
    number: u64,
    sent: Instant,
    /// Number of requests.
    size: usize,
    is_part: bool,
    is_movable: bool,
    /// Load of the target when the batch was sent.
    load: Load,
    /// Whether the target has returned requests. If so, the duration of the batch is not measured.
    has_failures: AtomicBool,
    is_credit_returned: AtomicBool,
    /// Outlasts the credit, which a slow batch returns early.
    job_turn: Option<JobTurn>,
    open_requests: OpenRequests,
}

impl SentBatch {
    pub(super) fn into_owner(
        mut self,
        number: u64,
        job_turn: Option<JobTurn>,
        open_requests: OpenRequests,
    ) -> Arc<Self> {
        self.number = number;
        self.job_turn = job_turn;
        self.open_requests = open_requests;
        Arc::new(self)
    }
}

impl BatchOwner for SentBatch {
    fn return_requests(&self, requests: Vec<Request>, cause: FailureCause) {
        self.has_failures.store(true, Ordering::Relaxed);
        match self.dispatcher.upgrade() {
            Some(dispatcher) => dispatcher.take_back(requests, self, cause),
            None => requests
                .into_iter()
                .for_each(|request| request.fail(ErrorCode::Draining)),
        }
    }

    fn can_run_elsewhere(&self, request: &Request) -> bool {
        let Some(dispatcher) = self.dispatcher.upgrade() else {
            return false;
        };
        let state = dispatcher.state.lock();
        let has_successor = (state.is_draining() || state.has_fallback) && request.responder.can_resend();
        dispatcher.config.retry_policy.permits_recall(request)
            && request.session().is_none()
            && (has_successor || (!state.is_closed && state.targets.has_open_window()))
    }

    fn has_large_payloads(&self) -> bool {
        self.dispatcher
            .upgrade()
            .is_some_and(|it| it.config.has_large_payloads)
    }

    fn is_movable(&self) -> bool {
        self.is_movable
    }

    fn report_idle(&self) {
        if let Some(dispatcher) = self.dispatcher.upgrade() {
            dispatcher.report_idle(self.target);
        }
    }

    fn return_credit(&self) {
        if self.is_credit_returned.swap(true, Ordering::Relaxed) {
            return;
        }
        if let Some(dispatcher) = self.dispatcher.upgrade() {
            dispatcher.finish_batch(self);
        }
    }
}

impl Drop for SentBatch {
    fn drop(&mut self) {
        self.return_credit();
        if let Some(dispatcher) = self.dispatcher.upgrade() {
            dispatcher.open_batches.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Dispatcher {
    /// Records a batch or part that is sent now. `load`: the load of the target before it.
    pub(super) fn open_batch(
        &self,
        target: TargetId,
        size: usize,
        load: Load,
        part: Option<PartialBatch>,
        is_movable: bool,
        now: Instant,
    ) -> SentBatch {
        self.open_batches.fetch_add(1, Ordering::Relaxed);
        SentBatch {
            dispatcher: self.this.clone(),
            target,
            number: 0,
            sent: now,
            size,
            is_part: part.is_some(),
            is_movable,
            load,
            has_failures: AtomicBool::new(false),
            is_credit_returned: AtomicBool::new(false),
            job_turn: None,
            open_requests: OpenRequests::default(),
        }
    }

    /// Removes a batch from those in flight. Records its duration, unless its target has returned requests.
    fn finish_batch(&self, batch: &SentBatch) {
        self.update(|state, _, now| {
            if !batch.has_failures.load(Ordering::Relaxed) {
                let elapsed = now.saturating_duration_since(batch.sent);
                state.batch_time.observe(credit::time_of_one(elapsed, batch.load));
            }
            state.queue.waiting.record_end(&batch.open_requests);
            state.targets.forget_batch(batch.target, batch.number);
            if batch.is_part {
                state.targets.finish_part(batch.target, batch.size);
            } else {
                state.targets.finish_batch(batch.target, batch.size);
            }
        });
    }

    /// Retries, migrates or fails requests that a target has returned.
    fn take_back(&self, requests: Vec<Request>, batch: &SentBatch, cause: FailureCause) {
        self.update(|state, actions, now| {
            let mut together = Vec::new();
            let mut retries = 0;
            // Targets give back each list separately.
            let may_be_list = batch.is_movable && cause == FailureCause::Rejected && requests.len() == 1;
            for mut request in requests {
                let decision = retry::decide(&mut request, cause, &self.config.retry_policy, now);
                if let RetryDecision::Fail(code) = decision {
                    actions.failed.push((request, code));
                    continue;
                }
                // The node had no worker for the requests, so they continue to wait here.
                let keeps_waiting = (batch.is_part || cause == FailureCause::NoPlace) && request.losses == 0;
                if request.traced && !keeps_waiting {
                    // The time at the target counts as time in the queue, so that the spans add up to the total time.
                    let elapsed = now.saturating_duration_since(request.arrived);
                    self.add_span(&mut request, SpanKind::Queue, elapsed);
                }
                if !keeps_waiting {
                    request.arrived = now;
                } else if request.traced && cause == FailureCause::NoPlace {
                    resume_wait(&mut request);
                }
                if request.session().is_some() || (state.is_draining() && can_migrate(&request, now)) {
                    actions.migrated.push(request);
                    continue;
                }
                if state.is_closed {
                    actions.failed.push((request, ErrorCode::Draining));
                    continue;
                }
                retries += 1;
                if decision == RetryDecision::RetryAlone {
                    state.queue.retries.push_back(vec![request]);
                } else if keeps_waiting || (batch.is_part && cause == FailureCause::Link) {
                    // As retries, the parts of one batch would run one after the other.
                    state.throttle.record_return(self.config.limits, now);
                    state.queue.put_back(request);
                } else if may_be_list && request.losses == 0 && request.affinity.is_none() {
                    state.queue.lists.push_back((batch.target, request));
                } else {
                    together.push(request);
                }
            }
            if !together.is_empty() {
                state.queue.retries.push_back(together);
            }
            match cause {
                FailureCause::NoPlace if state.targets.is_shared(batch.target) => {
                    state.targets.record_miss(batch.target)
                }
                FailureCause::Rejected if batch.is_part => state.targets.record_returned_part(batch.target),
                // In the second case, the window that says that it is shared has not arrived yet.
                FailureCause::Rejected | FailureCause::NoPlace => {
                    state.targets.pause(batch.target, now + REJECTION_PAUSE)
                }
                FailureCause::Worker | FailureCause::Link => self.metrics.retries.inc_by(retries),
            }
        });
    }
}

/// Gives a request the age that it had before [`Dispatcher::record_waits`] turned this time into spans.
fn resume_wait(request: &mut Request) {
    for kind in [SpanKind::Batch, SpanKind::Queue] {
        if let Some(span) = request.spans.pop_if(|span| span.kind == kind) {
            request.arrived -= Duration::from_micros(span.micros.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatcher::tests::Bench;

    #[tokio::test(start_paused = true)]
    async fn a_request_without_a_place_keeps_its_position_and_its_wait() {
        let step = Duration::from_millis(100);
        let mut bench = Bench::new(1, 8).with_window(1, 1);
        let _running = bench.submit();
        let mut outcomes = Vec::new();
        for _ in 0..2 {
            let (mut request, outcome) = bench.request();
            request.traced = true;
            bench.dispatcher.submit(request);
            outcomes.push(outcome);
            tokio::time::sleep(step).await;
        }
        drop(bench.target.take());
        let batch = bench.target.take().pop().unwrap();
        batch.owner.return_requests(batch.requests, FailureCause::NoPlace);
        drop(batch.owner);
        tokio::time::sleep(step).await;
        let request = &bench.target.take()[0].requests[0];
        let micros = Vec::from_iter(request.spans.iter().map(|span| u128::from(span.micros)));
        let expected = (2 * step + REJECTION_PAUSE).as_micros();
        assert_eq!((request.id.0, micros), (2, vec![expected]));
    }
}
