//! Sends the requests of sessions past the queue, because only one node can serve them (ADR 86).

use std::sync::Arc;

use mosec_link::Window;
use mosec_types::ErrorCode;

use super::Dispatcher;
use crate::policy::targets::{TargetId, rooms};
use crate::request::Request;
use crate::target::{DispatchedBatch, Target};

/// The node of a session.
pub type SessionTarget = (TargetId, Arc<dyn Target>);

impl Dispatcher {
    /// Like [`Self::try_submit`], but the request waits at this target, whatever its window is.
    pub fn submit_to(&self, (id, target): &SessionTarget, request: Request) -> Option<(Request, ErrorCode)> {
        let mut rejected = None;
        // Such a request takes none of this stage's places.
        let is_for_other_revision = request.session().is_some_and(|it| it.stage != self.config.key);
        self.update(|state, actions, now| {
            state.load.count_arrivals(1);
            // Neither new sessions nor those of one node may use up the capacity for all others.
            let load = state.targets.load(*id);
            let has_room = load.sent_ahead < self.config.capacity.div_ceil(2)
                && state
                    .queue
                    .admits(&request.class, state.targets.total().sent_ahead);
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
            let number = if is_for_other_revision {
                rooms::next_number()
            } else {
                state.targets.number_batch(*id, 1)
            };
            let open_requests = state.queue.waiting.record_start(&requests);
            let batch = DispatchedBatch {
                stage: self.config.key,
                number,
                requests,
                owner: self.open_batch(*id, 1, load, None, false, now).into_owner(
                    number,
                    None,
                    open_requests,
                ),
                collected: None,
                part: None,
            };
            actions.batches.push((target.clone(), batch));
        });
        rejected
    }
}

#[cfg(test)]
mod tests {
    use mosec_link::Room;

    use super::*;
    use crate::dispatcher::tests::{Bench, window};
    use crate::{AffinityKey, pin};

    #[tokio::test(start_paused = true)]
    async fn a_session_takes_only_a_place_of_its_own_revision() {
        for (owner, expected) in [("0-0-1", 1), ("7-0-1", 2)] {
            let mut bench = Bench::new(1, 8);
            let target: SessionTarget = (TargetId(0), bench.target.clone());
            let shared = Window {
                is_shared: true,
                ..window(4, 4)
            };
            bench.dispatcher.set_target(target.0, &target.1, shared);
            let (mut request, _outcome) = bench.request();
            request.headers = pin::session_line(pin::Owner::parse(owner).unwrap(), "scope").into();
            request.affinity = Some(AffinityKey::of(&request.headers));
            assert!(bench.dispatcher.submit_to(&target, request).is_none());
            // The node has not counted the request.
            let room = Room {
                requests: Some(1),
                ..Room::default()
            };
            bench.dispatcher.set_room(target.0, room);
            let _other = bench.submit();
            assert_eq!(bench.target.sizes().len(), expected, "{owner}");
        }
    }
}
