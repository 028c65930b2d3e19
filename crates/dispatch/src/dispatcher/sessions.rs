//! Sends the requests of sessions past the queue, because only one node can serve them (ADR 86).

use std::sync::Arc;

use mosec_types::ErrorCode;
use mosec_wire::Window;

use super::Dispatcher;
use crate::policy::targets::TargetId;
use crate::request::Request;
use crate::target::{DispatchedBatch, Target};

/// The node of a session.
pub type SessionTarget = (TargetId, Arc<dyn Target>);

impl Dispatcher {
    /// Like [`Self::try_submit`], but the request waits at this target, whatever its window is.
    pub fn submit_to(&self, (id, target): &SessionTarget, request: Request) -> Option<(Request, ErrorCode)> {
        let mut rejected = None;
        self.update(|state, actions, now| {
            state.load.count_arrivals(1);
            // Neither new sessions nor those of one node may use up the capacity for all others.
            let load = state.targets.load(*id);
            let has_room = load.sent_ahead < self.config.capacity.div_ceil(2)
                && state
                    .queue
                    .admits(&request.origin, state.targets.total().sent_ahead);
            if load.credits == 0 && !has_room {
                self.metrics.count_rejection(ErrorCode::QueueFull);
                rejected = Some((request, ErrorCode::QueueFull));
                return;
            }
            if state.targets.get(*id).is_none() {
                state.targets.set(*id, target.clone(), false, Window::default());
            }
            let mut requests = vec![request];
            self.record_waits(state, &mut requests, now, None);
            state.targets.start_batch(*id, 1);
            let number = state.targets.number_batch(*id, 1);
            let batch = DispatchedBatch {
                stage: self.config.key,
                number,
                requests,
                owner: self
                    .open_batch(*id, 1, load, None, false, now)
                    .into_owner(number, None),
                collected: None,
                part: None,
            };
            actions.batches.push((target.clone(), batch));
        });
        rejected
    }
}
