//! Hot path. Queues a request at its first stage, and moves it to the successor if its revision is replaced.

use std::sync::Arc;

use bytes::Bytes;
use hyper::{HeaderMap, Method};
use mosec_dispatch::{
    Fact, Outcome, Payload, Request, Responder, ResponseSink, Returned, StreamState, TracedStages, Tunnel,
    pin,
};
use mosec_types::{AffinityKey, ErrorCode, ReplicaId, RequestId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::headers;
use super::inbound::{Inbound, RequestSender};
use super::replica_choice::{ReplicaChoice, SessionBinding, SessionRestart};
use crate::access_log;
use crate::http::errors::ErrorFormat;
use crate::http::events::{self, EventStream};
use crate::on_demand::gate::OpenRequest;
use crate::routing::Router;
use crate::routing::route::{Route, RouteKind};

/// Queues a request at the first stage of its route. If the revision of the route was replaced, tries its
/// successor once, and updates `route`.
pub(super) fn enqueue(
    router: &Router,
    route: &mut Arc<Route>,
    http_headers: &HeaderMap,
    received: &ReceivedRequest,
) -> Result<PendingResponse, ErrorCode> {
    // Only requests that never entered a queue count as rejected.
    let count_rejection = |route: &Route, code| {
        if !received.was_queued {
            route.metrics.count_rejection(code);
        }
    };
    let mut is_last_attempt = false;
    loop {
        let headers = headers::collect(&received.first_lines, &route.headers, http_headers)?;
        let headers = match received.sender.key_name(route) {
            Some(name) => headers::with_key_name(&headers, name)?,
            None => headers,
        };
        let (responder, response) = PendingResponse::new(route, http_headers, received);
        let mut request = Request {
            id: received.id,
            route: route.index,
            class: received.sender.queue_class(),
            deadline: received.deadline(route),
            arrived: received.arrived,
            headers,
            payload: received.body.clone(),
            losses: received.losses,
            affinity: received.replica.key(),
            // The metrics contain the spans of all requests except streams and requests with a connection.
            traced: route.kind == RouteKind::Batches,
            spans: Vec::new(),
            stream: StreamState::new(route.pipeline.declared_timeout(route.index)),
            responder,
        };
        // A successor with events has no jobs, and its events must not be read as progress.
        if let Some(job) = &received.sender.job
            && !route.is_sse_worker()
            && let Err(code) = job.attach(&mut request)
        {
            request.fail(code);
            return Err(code);
        }
        access_log::record(|line| {
            if let Some(span) = &line.span {
                request.add_to_trace(span, traced_stages(route));
            }
        });
        let dispatcher = router.dispatchers.dispatcher(route.first_stage);
        let target = received.replica.session().and_then(|it| it.target.as_ref());
        let rejected = match (&dispatcher, target) {
            (None, _) => Some((request, ErrorCode::NoReplica)),
            (Some(dispatcher), Some(target)) => dispatcher.submit_to(target, request),
            (Some(dispatcher), None) if received.was_queued => dispatcher.resubmit(request),
            (Some(dispatcher), None) => dispatcher.try_submit(request),
        };
        let Some((request, code)) = rejected else {
            return Ok(response);
        };
        // Every request needs a response, although nothing reads this one.
        request.fail(code);
        let is_replaced = dispatcher.is_none() || code == ErrorCode::Draining;
        if !is_replaced || is_last_attempt {
            route.record_result(code, received.arrived.elapsed());
            count_rejection(route, code);
            return Err(code);
        }
        let successor = router.select_successor(route, &received.method, http_headers);
        *route = successor.inspect_err(|&code| count_rejection(route, code))?;
        received.mark_other_revision(route);
        is_last_attempt = true;
    }
}

fn traced_stages(route: &Route) -> TracedStages {
    TracedStages {
        pipeline: route.pipeline.clone(),
        first: route.first_stage.stage,
        last: route.last_stage,
        own_node: None,
    }
}

/// A request with its complete body. If its revision is replaced, it is queued again at the successor.
pub(super) struct ReceivedRequest {
    pub(super) id: RequestId,
    /// Empty for an engine, which gets the body over a connection.
    pub(super) body: Payload,
    method: Method,
    /// Lines before the headers of the client, such as [`headers::method_and_query`].
    first_lines: Bytes,
    /// When the complete body had arrived. The deadline counts from here, so that a slow upload does not shorten it.
    pub(super) arrived: Instant,
    /// See [`OpenRequest::backlog_end`].
    backlog_end: Option<Instant>,
    /// Whether a queue has accepted the request before. If so, other queues accept it even if they are full.
    pub(super) was_queued: bool,
    /// Number of replicas that failed while they had the request.
    pub(super) losses: u8,
    pub(super) replica: ReplicaChoice,
    sender: RequestSender,
}

impl ReceivedRequest {
    pub(super) fn new(id: RequestId, request: &Inbound, body: Payload) -> Self {
        Self {
            id,
            body,
            method: request.head.method.clone(),
            first_lines: headers::method_and_query(&request.head),
            arrived: Instant::now(),
            backlog_end: request
                .permits
                .pipeline
                .as_ref()
                .and_then(OpenRequest::backlog_end),
            was_queued: false,
            losses: 0,
            replica: ReplicaChoice::Any,
            sender: request.sender.clone(),
        }
    }

    /// Asks the agent to check the engine if it responds with 500.
    pub(super) fn ask_for_crash_check(&mut self) {
        self.first_lines = [Fact::CHECK_CRASH_LINE, &self.first_lines].concat().into();
    }

    /// Asks the agent which replica responds. If the route has the replica `wanted`, the request waits for it.
    pub(super) fn ask_for_replica(&mut self, route: &Route, wanted: Option<ReplicaId>) {
        let place = route.nodes.iter().find(|(replica, _)| Some(*replica) == wanted);
        let line = pin::line(place.map(|(replica, node)| (*replica, node)));
        if place.is_some() {
            self.replica = ReplicaChoice::Pinned(AffinityKey::of(line.as_bytes()));
        }
        self.first_lines = [&self.first_lines, line.as_bytes()].concat().into();
    }

    /// Lets only the process of `owner` serve the request, if it names one.
    pub(super) fn bind_to_session(&mut self, route: &mut Arc<Route>, owner: pin::Owner, may_restart: bool) {
        let Some(pin::ProcessToken { node, .. }) = owner.process else {
            return;
        };
        let line = pin::session_line(owner, &pin::scope(&route.pipeline, route.last_stage));
        let restart = may_restart.then(|| SessionRestart {
            key: self.replica.key(),
            first_lines: self.first_lines.clone(),
        });
        self.replica = ReplicaChoice::Session(Box::new(SessionBinding {
            key: AffinityKey::of(line.as_bytes()),
            node,
            revision: owner.stage.revision,
            target: None,
            restart,
        }));
        self.first_lines = [&self.first_lines, line.as_bytes()].concat().into();
        self.mark_other_revision(route);
    }

    /// Keeps the result out of the rollout of `route` if the session belongs to another revision.
    fn mark_other_revision(&self, route: &mut Arc<Route>) {
        if let Some(session) = self.replica.session()
            && session.revision != route.first_stage.revision
        {
            Arc::make_mut(route).is_for_other_revision = true;
        }
    }

    /// Lets any replica serve the request of a lost session. Returns false if it has to fail instead.
    pub(super) fn restart_session(
        &mut self,
        router: &Router,
        route: &mut Arc<Route>,
        headers: &HeaderMap,
    ) -> bool {
        let ReplicaChoice::Session(session) = &mut self.replica else {
            return false;
        };
        let Some(restart) = session.restart.take() else {
            return false;
        };
        self.replica = restart.key.into();
        self.first_lines = restart.first_lines;
        router
            .select_successor(route, &self.method, headers)
            .map(|next| *route = next)
            .is_ok()
    }

    pub(super) fn deadline(&self, route: &Route) -> Instant {
        if let Some(job) = &self.sender.job {
            return job.deadline;
        }
        self.backlog_end.map_or(self.arrived, |end| end.max(self.arrived)) + route.timeout
    }

    /// Changes `route` to its successor, because its revision was replaced and has returned the request.
    pub(super) fn migrate(
        &mut self,
        router: &Router,
        route: &mut Arc<Route>,
        headers: &HeaderMap,
        returned: Returned,
    ) -> Result<(), ErrorCode> {
        self.was_queued = true;
        self.losses = returned.losses;
        let successor = router.select_successor(route, &self.method, headers)?;
        let replaced = std::mem::replace(route, successor);
        if returned.losses > 0 && route.has_at_most_once_stage() {
            // The lost replica may have processed the request, and a stage must not do this twice.
            replaced.record_result(ErrorCode::ReplicaLost, self.arrived.elapsed());
            return Err(ErrorCode::ReplicaLost);
        }
        Ok(())
    }
}

/// Receives the response to a request.
pub(super) enum PendingResponse {
    Outcome(oneshot::Receiver<Outcome>),
    Events(EventStream),
    Tunnels(TunnelReceiver),
}

/// Receives the tunnels of a request, and then its outcome. Dropping it before the response starts cancels the request.
pub(super) type TunnelReceiver = mpsc::UnboundedReceiver<Result<Tunnel, Outcome>>;

impl PendingResponse {
    /// Returns the responder for the dispatcher, and the receiver of its response.
    fn new(route: &Route, headers: &HeaderMap, received: &ReceivedRequest) -> (Responder, Self) {
        match route.kind {
            RouteKind::Connections { .. } | RouteKind::Engine | RouteKind::WebSockets => {
                // The number of attempts limits the length of the channel.
                let (sender, tunnels) = mpsc::unbounded_channel();
                (Responder::new(TunnelSender(sender)), Self::Tunnels(tunnels))
            }
            RouteKind::SseBatches => {
                let (sink, events) = events::channel(route.timeout, ErrorFormat::of(route, headers));
                events.extend_deadline(received.deadline(route));
                (Responder::new(sink), Self::Events(events))
            }
            RouteKind::Batches => {
                let (sender, outcome) = oneshot::channel();
                (Responder::new(OutcomeSender(sender)), Self::Outcome(outcome))
            }
        }
    }
}

/// Sends the outcome of a request to [`super::infer`], which queues the request again if it was returned.
struct OutcomeSender(oneshot::Sender<Outcome>);

impl ResponseSink for OutcomeSender {
    fn respond(self: Box<Self>, outcome: Outcome) {
        // This fails if the client has disconnected.
        let _ = self.0.send(outcome);
    }

    fn is_wanted(&self) -> bool {
        !self.0.is_closed()
    }

    fn takes_files(&self) -> bool {
        true
    }

    fn can_resend(&self) -> bool {
        true
    }
}

struct TunnelSender(mpsc::UnboundedSender<Result<Tunnel, Outcome>>);

impl ResponseSink for TunnelSender {
    fn respond(self: Box<Self>, outcome: Outcome) {
        let _ = self.0.send(Err(outcome));
    }

    fn connect(&self, tunnel: Tunnel) {
        let _ = self.0.send(Ok(tunnel));
    }

    fn is_wanted(&self) -> bool {
        !self.0.is_closed()
    }

    fn can_resend(&self) -> bool {
        true
    }
}
