//! Hot path. Passes results of workers to the next stage of their route, or sends them to the client as responses.

use std::sync::Arc;

use mosec_dispatch::{Payload, Request, UpstreamCredit, large};
use mosec_shm_ring::{ITEM_EGRESS, ITEM_INGRESS, ITEM_ROUTE_SHIFT, ResponseItem};
use mosec_types::{ErrorCode, RouteIndex, StageIndex, StageKey};
use tokio::time::Instant;

use super::Pool;
use super::worker::batch::{BatchPlace, QueuedRequest};

impl Pool {
    /// Returns which codecs apply to a request of this route. The first stage decodes the client's data, and the last one
    /// encodes the response. Between stages and in calls, workers use their own format. The flags also name the route.
    pub(super) fn item_flags(&self, route: RouteIndex) -> u32 {
        let mut flags = (u32::from(route.0) + 1) << ITEM_ROUTE_SHIFT;
        let Some(route) = self.spec.route(route) else {
            return self
                .spec
                .callee_of(route)
                .map_or(ITEM_INGRESS | ITEM_EGRESS, |_| 0);
        };
        if route.first() == Some(self.stage.stage) {
            flags |= ITEM_INGRESS;
        }
        if route.last() == Some(self.stage.stage) {
            flags |= ITEM_EGRESS;
        }
        flags
    }

    /// Sends events to the client. Returns false if they were dropped. Only events of the last stage are sent, because
    /// clients receive only its results.
    pub(super) fn send_events(&self, request: &mut Request, events: Vec<Payload>) -> bool {
        self.item_flags(request.route) & ITEM_EGRESS != 0 && request.events(events, Instant::now())
    }

    /// Delivers results of one batch. Results for the same next stage stay together, so that they can form one batch there.
    ///
    /// `place`: stays in use while the queue of the next stage is full, unless the stages could wait for each other.
    pub(super) fn deliver(&self, results: Vec<(QueuedRequest, ResponseItem)>, place: &Arc<BatchPlace>) {
        let now = Instant::now();
        let mut next_requests: Vec<(StageIndex, Vec<Request>)> = Vec::new();
        for (QueuedRequest { mut request, .. }, item) in results {
            let code = ErrorCode::from_wire(item.code).unwrap_or(ErrorCode::Internal);
            let route_spec = self.spec.route(request.route);
            let next_stage = route_spec.and_then(|route| route.next(self.stage.stage));
            match next_stage {
                Some(next) if code.is_ok() => {
                    request.arrived = now;
                    request.losses = 0;
                    request.affinity = None;
                    request.payload = Payload::Slice(item.payload);
                    match next_requests.iter_mut().find(|(stage, _)| *stage == next) {
                        Some((_, requests)) => requests.push(request),
                        None => next_requests.push((next, vec![request])),
                    }
                }
                // Workers see an expired deadline and may end early, before the agent has noticed it.
                _ if request.deadline <= now => request.fail(ErrorCode::DeadlineExceeded),
                // The worker had no memory for the text of the error.
                _ if !code.is_ok() && item.payload.is_empty() => request.fail(code),
                // A tunnel copies it in pieces.
                _ if item.payload.len() > large::THRESHOLD_BYTES && self.spec.has_large_payloads() => {
                    request.respond(code, Payload::Slice(item.payload));
                }
                // This is the only copy out of shared memory.
                _ => request.respond(code, Payload::Bytes(item.payload.to_bytes())),
            }
        }
        for (stage, requests) in next_requests {
            let key = StageKey {
                revision: self.stage.revision,
                stage,
            };
            let Some(dispatcher) = self.registry.dispatcher(key) else {
                for request in requests {
                    request.fail(ErrorCode::UnknownStage);
                }
                continue;
            };
            let credit: UpstreamCredit = place.clone();
            let credit = self.awaited_stages.contains(&stage).then_some(&credit);
            dispatcher.submit_processed(requests, credit);
        }
    }
}
