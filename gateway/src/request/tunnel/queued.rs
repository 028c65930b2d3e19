//! Queues a request, and receives a tunnel for each of its attempts.
//!
//! The stages decide about retries, as for other requests. A replica starts only when the gateway sends the head of the
//! request, so a tunnel that is not used has no effect.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::UPGRADE;
use mosec_dispatch::{AffinityKey, Tunnel};
use mosec_types::{ErrorCode, RequestId};
use tokio::time::{Instant, timeout_at};

use crate::http::errors::RequestError;
use crate::request::enqueue::{PendingResponse, ReceivedRequest, TunnelReceiver, enqueue};
use crate::request::expiry;
use crate::request::replica_choice::ReplicaChoice;
use crate::routing::Router;
use crate::routing::route::Route;
use crate::routing::sessions::RETRY_PAUSE;

/// Time after which a WebSocket tries another node. Those of other gateways may fill its node for hours.
const MOVE_INTERVAL: Duration = Duration::from_secs(1);

/// The tunnels of one request.
pub(super) struct Tunnels {
    request: ReceivedRequest,
    /// `None` while no revision has the request.
    receiver: Option<TunnelReceiver>,
    /// How often a WebSocket has tried another node.
    moves: u64,
}

impl Tunnels {
    pub(super) fn new(request: ReceivedRequest) -> Self {
        Self {
            request,
            receiver: None,
            moves: 0,
        }
    }

    /// Lets [`Self::next`] queue the request again, because its engine was busy. This is no failed attempt.
    pub(super) fn start_again(&mut self) {
        self.request.was_queued = true;
        self.receiver = None;
    }

    /// Waits for the tunnel of the next attempt. If the revision is replaced in the meantime, updates `route`.
    pub(super) async fn next(
        &mut self,
        router: &Router,
        route: &mut Arc<Route>,
        headers: &HeaderMap,
    ) -> Result<Tunnel, RequestError> {
        let request = &mut self.request;
        let is_engine = route.is_engine();
        // Each attempt has the full time limit, because the previous one may have run for longer than that. A route's own
        // timeout covers all attempts.
        if route.own_timeout().is_none() {
            request.arrived = Instant::now();
        }
        let mut error: RequestError = loop {
            let deadline = request.deadline(route);
            if self.receiver.is_none()
                && let ReplicaChoice::Session(session) = &mut request.replica
            {
                let nodes = &router.session_nodes;
                match Box::pin(nodes.connect(&router.dispatchers, route.first_stage, session.node, deadline))
                    .await
                {
                    Ok(target) => session.target = Some(target),
                    Err(code) => {
                        if !request.restart_session(router, route, headers) {
                            break code.into();
                        }
                    }
                }
            }
            let receiver = match &mut self.receiver {
                Some(receiver) => receiver,
                None => match enqueue(router, route, headers, request)? {
                    PendingResponse::Tunnels(receiver) if route.is_engine() == is_engine => {
                        self.receiver.insert(receiver)
                    }
                    // The successor of the route gets its requests in another way. The client has to try again.
                    _ => return Err(ErrorCode::Draining.into()),
                },
            };
            let stage = route.first_stage;
            let dispatcher = || router.dispatchers.dispatcher(stage);
            let _pinned_wait = request
                .replica
                .is_exact()
                .then(|| Some(dispatcher()?.begin_pinned_wait()));
            let may_move = !request.replica.is_exact()
                && headers.contains_key(UPGRADE)
                && route.nodes.windows(2).any(|pair| pair[0].1 != pair[1].1);
            let deadline = request.deadline(route);
            let until = if may_move {
                deadline.min(Instant::now() + MOVE_INTERVAL)
            } else {
                deadline
            };
            let outcome = match timeout_at(until, receiver.recv()).await {
                Ok(Some(Ok(tunnel))) => return Ok(tunnel),
                Ok(Some(Err(outcome))) => outcome,
                Ok(None) => break ErrorCode::Internal.into(),
                Err(_) if until < deadline => {
                    if dispatcher().is_some_and(|it| it.free_credits() > 0) {
                        self.moves += 1;
                        request.replica = ReplicaChoice::Preferred(key_of_move(request.id, self.moves));
                        request.was_queued = true;
                        self.receiver = None;
                    }
                    continue;
                }
                Err(_) => break ErrorCode::DeadlineExceeded.into(),
            };
            match (outcome.returned, outcome.code) {
                (Some(returned), _) if request.replica.session().is_some() => {
                    request.losses = returned.losses;
                    self.receiver = None;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                (None, ErrorCode::SessionLost) if request.restart_session(router, route, headers) => {
                    self.receiver = None
                }
                (Some(returned), _) => {
                    request.migrate(router, route, headers, returned)?;
                    self.receiver = None;
                }
                // An earlier stage has responded. The caller counts the response by its status.
                (None, code @ ErrorCode::Response) => {
                    return Err(RequestError::with_text(code, outcome.payload.to_bytes()));
                }
                (None, code) => break to_error(code, outcome.payload.to_bytes(), is_engine),
            }
        };
        if error.code == ErrorCode::DeadlineExceeded {
            let is_unsent = route.first_stage.stage == route.last_stage;
            error = expiry::to_error(router, route, request.id, is_unsent);
        }
        // This cancels the request.
        self.receiver = None;
        route.record_result(error.code, request.arrived.elapsed());
        Err(error)
    }
}

/// Returns a key that leads to a random node, and to another one with each move.
fn key_of_move(request: RequestId, moves: u64) -> AffinityKey {
    AffinityKey::of([request.0.to_le_bytes(), moves.to_le_bytes()].as_flattened())
}

/// Returns the error for a request that its stage has ended without a usable response.
fn to_error(code: ErrorCode, text: Bytes, is_engine: bool) -> RequestError {
    match code {
        // The response had started, but its head was incomplete or invalid.
        ErrorCode::Ok => ErrorCode::ReplicaLost.into(),
        // An engine that closes connections has not always crashed. Only a more specific text is kept.
        ErrorCode::WorkerCrashed if is_engine => RequestError {
            text: Some(text).filter(|text| text != code.text()),
            ..ErrorCode::ReplicaLost.into()
        },
        _ => RequestError::with_text(code, text),
    }
}
