//! Hot path. Sends an incomplete batch early to a node that fills it with the requests of other upstreams.

use mosec_types::ErrorCode;
use tokio::time::Instant;

use super::Dispatcher;
use super::state::{DeferredActions, DispatcherState};
use crate::policy::batch::{Availability, BatchLimits};
use crate::policy::parts;
use crate::target::DispatchedBatch;

impl Dispatcher {
    /// Forms a part of the next requests. Returns false if they stay in the queue.
    pub(super) fn form_part(
        &self,
        state: &mut DispatcherState,
        actions: &mut DeferredActions,
        now: Instant,
    ) -> bool {
        let limits = self.config.limits;
        let is_full = state.queue.used() >= limits.max_requests;
        if state.queue.has_returned() || (is_full && state.targets.availability() != Availability::Full) {
            return false;
        }
        // Earlier parts are still completed, because they would otherwise keep their credit for all of `max_wait`.
        let only_completes = !state.throttle.permits(now);
        let Some(picked) = state.targets.pick_for_part(only_completes) else {
            return false;
        };
        let view = state.queue.view(limits, state.batch_time.mean());
        let part = parts::decide_part(view, limits, picked.has_other_nodes, now);
        let Some(target) = part.and(state.targets.get(picked.id)).cloned() else {
            return false;
        };
        let fitting = BatchLimits {
            max_requests: picked.room,
            ..limits
        };
        let mut requests = state.queue.take_batch(fitting, now, &mut actions.credits);
        let expired = requests.extract_if(.., |request| !request.is_live(now));
        actions.fail(expired, ErrorCode::DeadlineExceeded);
        if requests.is_empty() {
            return true;
        }
        let collected = state
            .collecting_since
            .take()
            .map(|since| now.saturating_duration_since(since));
        self.record_waits(state, &mut requests, now, collected);
        let size = requests.len();
        let load = state.targets.load(picked.id);
        let unfinished = state.targets.start_part(picked.id, size);
        let number = state.targets.number_batch(picked.id, size);
        state.throttle.record_part(size, unfinished, limits, now);
        let sent = self.open_batch(picked.id, size, load, part, false, now);
        let open_requests = state.queue.waiting.record_start(&requests);
        let batch = DispatchedBatch {
            stage: self.config.key,
            number,
            requests,
            owner: sent.into_owner(number, state.queue.take_job_turn(), open_requests),
            collected: None,
            part,
        };
        actions.batches.push((target, batch));
        true
    }
}
