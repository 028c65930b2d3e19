//! Hot path. Reports the waiting requests to the nodes with shared windows (ADR 96).

use std::sync::Arc;

use mosec_link::Room;
use tokio::time::Instant;

use super::Dispatcher;
use super::state::{DeferredActions, DispatcherState};
use crate::policy::batch::{self, Availability, BatchDecision};
use crate::policy::targets::TargetId;
use crate::policy::targets::rooms::Need;
use crate::target::Target;

/// Nodes know the age of the requests up to one in this many parts of a batch's time. This limits the updates of a busy queue.
const AGE_TOLERANCE_PARTS: u32 = 8;

impl Dispatcher {
    /// Returns whether requests wait here until a node has a place for them.
    pub fn has_shared_places(&self) -> bool {
        self.state.lock().targets.has_shared()
    }

    /// Records the free places that a target has reported.
    pub(crate) fn set_room(&self, id: TargetId, room: Room) {
        self.update(|state, _, _| state.targets.set_room(id, room));
    }

    /// Reports the requests that are left after all possible batches were formed.
    pub(super) fn report_demands(
        &self,
        state: &mut DispatcherState,
        actions: &mut DeferredActions,
        now: Instant,
    ) {
        if state.queue.is_empty() {
            state.targets.stop_asking_first();
        }
        let limits = self.config.limits;
        let view = state.queue.view(limits, state.batch_time.mean());
        let may_send_parts = state.targets.has_offers() && state.throttle.permits(now);
        let has_returned = state.queue.has_returned();
        let requests = match batch::decide(view, limits, Availability::Idle, now) {
            // The requests wait for others, and could not use a place yet.
            BatchDecision::WaitUntil(due) if !may_send_parts && !has_returned => {
                self.set_timer(state, due);
                0
            }
            _ => state.queue.len(),
        };
        let batch_time = view.batch_time.unwrap_or(self.config.longest);
        let need = state.queue.need(batch_time, now);
        let need = Need {
            requests,
            overtakes_jobs: self.config.has_jobs && !need.has_only_jobs,
            ..need
        };
        let send = |target: &Arc<dyn Target>, demand| {
            actions.demands.push((target.clone(), self.config.key, demand))
        };
        state
            .targets
            .report_need(need, batch_time / AGE_TOLERANCE_PARTS, now, rand::random, send);
    }
}
