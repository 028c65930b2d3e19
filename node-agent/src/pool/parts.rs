//! Hot path. Fills batches with the parts of several upstreams, as [`mosec_dispatch::parts`] decides.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mosec_dispatch::batch::BatchDecision;
use mosec_dispatch::retry::{FailureCause, RetryPolicy};
use mosec_dispatch::{BatchMetrics, Offer, PartialBatch, parts};
use mosec_types::{Span, SpanKind, StageSpec};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::retries::return_to_owners;
use super::worker::batch::{HeldPart, QueuedRequest};
use super::{Pool, PoolState};

/// The offer of a pool. Its fields change only while the pool's state is locked.
#[derive(Default)]
pub(super) struct PoolOffer {
    /// Whether a returnable part has arrived. Until then, the offer stays open, which saves three windows for each batch.
    has_other_nodes: AtomicBool,
    published: Mutex<Option<Offer>>,
}

impl PoolOffer {
    pub(super) fn of(stage: &StageSpec, retries: &RetryPolicy) -> Option<Self> {
        parts::applies_to(stage, retries).then(Self::default)
    }
}

/// The state of the parts in a pool's queue.
#[derive(Default)]
pub(super) struct Collecting {
    /// When the next batch started to wait although a worker was idle.
    since: Option<Instant>,
    may_have_returnable: bool,
    /// `None` before the first part.
    metrics: Option<BatchMetrics>,
}

impl Pool {
    /// Returns the offer for the window that is published now.
    pub(super) fn next_offer(&self, state: &PoolState) -> Option<Offer> {
        let parts = self.parts.as_ref()?;
        let has_other_nodes = parts.has_other_nodes.load(Ordering::Relaxed);
        let offer = if has_other_nodes && !self.shares_places() {
            state.offer()
        } else {
            Offer::Open
        };
        *parts.published.lock() = Some(offer);
        // Parts would gather the lists of all upstreams at one node, while the others stay idle.
        let replicas = self.spec.stage(self.stage.stage)?.replicas as usize;
        let spreads_lists = state.has_lists && (has_other_nodes || replicas > state.replicas.len());
        (!state.ready.is_empty() && !spreads_lists).then_some(offer)
    }

    /// Returns `None` if the stage has no use for parts.
    pub(super) fn accept_part(&self, part: PartialBatch, state: &mut PoolState) -> Option<HeldPart> {
        let is_returnable = part.is_returnable;
        self.parts
            .as_ref()?
            .has_other_nodes
            .fetch_or(is_returnable, Ordering::Relaxed);
        let stage = self.spec.stage(self.stage.stage)?;
        let collecting = &mut state.collecting;
        collecting.may_have_returnable |= is_returnable;
        collecting
            .metrics
            .get_or_insert_with(|| self.registry.batch_metrics(self.spec.name.as_str(), &stage.name));
        Some(HeldPart {
            due: parts::due(part, self.limits, Instant::now()),
            is_returnable,
        })
    }

    /// Returns whether the queue waits for more requests or for an idle worker.
    pub(super) fn holds_parts(self: &Arc<Self>, state: &mut PoolState) -> bool {
        let now = Instant::now();
        let has_idle_worker = state.has_idle_worker();
        let dues = state.queue.iter().map(|queued| queued.part.map(|part| part.due));
        let decision = parts::decide_batch(state.queue.len(), dues, self.limits, has_idle_worker, now);
        let collecting = &mut state.collecting;
        collecting.since = has_idle_worker.then_some(collecting.since.unwrap_or(now));
        if let BatchDecision::WaitUntil(due) = decision {
            self.send_queue_at(due, state);
        }
        decision != BatchDecision::Send
    }

    /// Records the metrics and spans for the parts in a batch. Upstreams record them only for whole batches.
    pub(super) fn record_parts(&self, batch: &mut [QueuedRequest], state: &mut PoolState) {
        let Some(metrics) = &state.collecting.metrics else {
            return;
        };
        let now = Instant::now();
        let since = state.collecting.since.take().unwrap_or(now);
        let mut size = 0;
        let mut longest = Duration::ZERO;
        let mut total = Duration::ZERO;
        for queued in batch.iter_mut().filter(|queued| queued.part.is_some()) {
            let request = &mut queued.request;
            let waited = now.saturating_duration_since(since.max(request.arrived));
            if request.traced {
                request
                    .spans
                    .push(Span::new(SpanKind::Batch, self.stage.stage, waited));
                request.arrived += waited;
            }
            queued.collected = Some(waited);
            total += waited;
            size += 1;
            longest = longest.max(waited);
        }
        if size > 0 {
            metrics.record_size(size);
            metrics.record_wait(longest);
            self.recent.lock().totals.window += total.as_secs_f64();
        }
    }

    /// Tells upstreams whether a worker is idle. If none is, returns the parts that may start earlier on other nodes.
    pub(super) fn follow_workers(&self) {
        let Some(parts) = self
            .parts
            .as_ref()
            .filter(|parts| parts.has_other_nodes.load(Ordering::Relaxed) && !self.shares_places())
        else {
            return;
        };
        let mut state = self.state.lock();
        let offer = state.offer();
        if *parts.published.lock() != Some(offer) {
            self.publish_window_of(&state);
        }
        if offer == Offer::Busy && std::mem::take(&mut state.collecting.may_have_returnable) {
            let is_returnable = |queued: &QueuedRequest| queued.part.is_some_and(|part| part.is_returnable);
            let returned = state.queue.extract(is_returnable);
            drop(state);
            self.metrics.queue_requests.sub(returned.len() as i64);
            return_to_owners(returned, FailureCause::Rejected);
        }
    }
}

impl PoolState {
    fn offer(&self) -> Offer {
        // All upstreams prefer the same open node. If workers with lists counted, it would get all further lists.
        let has_unused_worker = self.open_workers().any(|worker| worker.is_unused());
        match (has_unused_worker, self.queue.is_empty()) {
            (false, _) => Offer::Busy,
            (true, true) => Offer::Open,
            (true, false) => Offer::Collecting,
        }
    }

    pub(super) fn has_idle_worker(&self) -> bool {
        self.open_workers()
            .any(|worker| worker.used_places() == 0 && worker.has_free_place())
    }
}
