//! Hot path. A request, and the only way to respond to it.

pub(crate) mod class;
pub mod crash_check;
pub(crate) mod fact;
pub mod job;
pub(crate) mod job_turn;
pub(crate) mod late;
pub mod pin;
pub mod timing;
pub(crate) mod tunnel_response;

use std::time::Duration;

use bytes::Bytes;
use mosec_link::{AffinityKey, Payload};
use mosec_types::spec::RouteIndex;
use mosec_types::{ErrorCode, NodeId, RequestId, Span};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

use self::class::QueueClass;
use self::fact::Fact;
use self::late::Watchers;

/// Time limit of a request that has a tunnel. The gateway checks itself whether data arrives.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// A connection to a replica, over which the gateway sends one HTTP request. It may pass through links.
pub type Tunnel = Box<dyn TunnelStream>;

/// Stream of bytes in both directions.
pub trait TunnelStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> TunnelStream for T {}

/// A request at one stage of its route.
#[derive(Debug)]
pub struct Request {
    pub id: RequestId,
    pub route: RouteIndex,
    pub class: QueueClass,
    pub deadline: Instant,
    /// When the request arrived in the queue of the stage. `max_wait` counts from here.
    pub arrived: Instant,
    /// Headers of the client that stages of the route need, in the format of [`mosec_link::Item::headers`].
    pub headers: Bytes,
    pub payload: Payload,
    /// Number of replicas of this stage that failed while they had the request.
    pub losses: u8,
    /// Whether spans are recorded.
    pub traced: bool,
    /// Requests with the same key prefer the same replica. A request with a [`pin`] has a key too.
    pub affinity: Option<AffinityKey>,
    /// Where the time was spent so far. Empty unless the request is traced.
    pub spans: Vec<Span>,
    pub stream: StreamState,
    pub responder: Responder,
}

/// State of a response that arrives in parts: as events, or through a tunnel.
#[derive(Debug, Clone)]
pub struct StreamState {
    /// The timeout of the route.
    pub(crate) max_pause: Duration,
    has_events: bool,
    /// Cancelled when a replica has sent data through a tunnel. `None` before the first tunnel.
    first_byte: Option<CancellationToken>,
    /// `None` unless the request has waited in a queue.
    watchers: Option<Box<Watchers>>,
}

impl StreamState {
    /// `max_pause`: maximum time between events. Each event extends the deadline by this time, so that the pipeline's timeout
    /// limits the pauses of a stream, not its length.
    pub fn new(max_pause: Duration) -> Self {
        Self {
            max_pause,
            has_events: false,
            first_byte: None,
            watchers: None,
        }
    }

    /// Returns whether a part was sent to the client. Another attempt would repeat it.
    pub fn has_started(&self) -> bool {
        self.has_events || self.has_tunnel_data()
    }

    /// Returns whether the request has had events or a tunnel. Only the gateway knows whether it can repeat what it has
    /// written to a tunnel.
    pub(crate) fn is_bound_to_replica(&self) -> bool {
        self.has_events || self.first_byte.is_some()
    }

    fn has_tunnel_data(&self) -> bool {
        self.first_byte
            .as_ref()
            .is_some_and(CancellationToken::is_cancelled)
    }
}

impl Request {
    /// Sends the response.
    pub fn respond(self, code: ErrorCode, payload: Payload) {
        if let Some(watchers) = &self.stream.watchers {
            self.report_if_late(watchers, code);
        }
        self.responder.respond(Outcome {
            code,
            payload,
            spans: self.spans,
            returned: None,
        });
    }

    /// Returns the request to its sender, which can send it to another node or revision.
    pub fn return_to_sender(self, cause: FailureCause, code: ErrorCode) {
        let losses = self.losses;
        self.responder.respond(Outcome {
            code,
            payload: Payload::Bytes(Bytes::from_static(code.text().as_bytes())),
            spans: self.spans,
            returned: Some(Returned { cause, losses }),
        });
    }

    /// Updates `losses` with the number that another process reports. It includes the losses that were counted here.
    pub(crate) fn update_losses(&mut self, losses: u8) {
        self.losses = self.losses.max(losses);
    }

    /// Sends events of a stream. Returns false if they were dropped because the response is no longer needed.
    pub fn events(&mut self, events: Vec<Payload>, now: Instant) -> bool {
        if !self.is_live(now) {
            return false;
        }
        if self.class.is_job {
            // The last event is not enough, because the start may follow the only report of a worker.
            events
                .iter()
                .filter_map(|event| job::JobProgress::from_event(&event.to_bytes()))
                .for_each(|progress| self.report_progress(progress));
            return true;
        }
        self.stream.has_events = true;
        self.deadline = self.deadline.max(now + self.stream.max_pause);
        if let Some(sink) = &self.responder.0 {
            sink.events(events);
        }
        true
    }

    /// Connects the sender of the request with a replica. Returns a token that is cancelled when the response starts.
    ///
    /// Until then, the request can be retried with another tunnel. After that, it lasts until the tunnel is closed.
    pub fn connect(&mut self, tunnel: Tunnel, now: Instant) -> CancellationToken {
        self.deadline = now + TUNNEL_TIMEOUT;
        let tunnel = match &mut self.stream.watchers {
            Some(watchers) => watchers.follow(tunnel),
            None => tunnel,
        };
        let first_byte = self.stream.first_byte.get_or_insert_default().clone();
        let mut pending = Some(first_byte.clone());
        let tunnel = InspectReader::new(tunnel, move |data: &[u8]| {
            // A callee reports its progress with empty lines before the response, which do not prevent a retry.
            if let Some(first_byte) = &pending
                && data.iter().any(|&byte| byte != b'\n')
            {
                first_byte.cancel();
                pending = None;
            }
        });
        if let Some(sink) = &self.responder.0 {
            sink.connect(Box::new(tunnel));
        }
        first_byte
    }

    /// Frees the payload if the response has started, because no other attempt can follow.
    pub fn release_payload(&mut self) {
        if self.stream.has_started() {
            self.payload = Payload::Bytes(Bytes::new());
        }
    }

    /// Returns whether only the gateway or a calling stage can have set [`Fact::KEY_NAME_HEADER`].
    pub fn has_trusted_key_name(&self) -> bool {
        self.class.call.is_some() || Fact::KeyName.is_in(&self.headers)
    }

    /// Returns the number of bytes of the headers and the payload.
    pub fn size(&self) -> usize {
        self.headers.len() + self.payload.len()
    }

    /// Responds with an error and its standard text.
    pub fn fail(self, code: ErrorCode) {
        self.respond(code, Payload::Bytes(Bytes::from_static(code.text().as_bytes())));
    }

    /// Lets a request that no replica will run end as it would in a queue.
    pub async fn fail_at_deadline(self) {
        tokio::time::sleep_until(self.deadline).await;
        self.fail(ErrorCode::DeadlineExceeded);
    }

    /// Returns whether the response is still needed.
    pub fn is_live(&self, now: Instant) -> bool {
        now < self.deadline && (self.responder.is_wanted() || self.stream.has_tunnel_data())
    }
}

/// The response to a request, or the request's return to its sender.
#[derive(Debug)]
pub struct Outcome {
    pub code: ErrorCode,
    /// The result, or the error's text.
    pub payload: Payload,
    pub spans: Vec<Span>,
    /// Set if the request was returned without a response, so that its sender owns it again.
    pub returned: Option<Returned>,
}

/// Why a request was returned without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// The worker process ended while it had the request.
    Worker,
    /// The link to the node failed. The request may have run.
    Link,
    /// The request was rejected before it started.
    Rejected,
    /// The request has not started, because other upstreams have taken the free places of the node.
    NoPlace,
}

/// Why a request returns to its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Returned {
    pub cause: FailureCause,
    /// Number of replicas of the stage that failed while they had the request. Does not include the failure in `cause`.
    pub losses: u8,
}

/// Receives the response to a request.
pub trait ResponseSink: Send + Sync {
    /// Receives the response. Called at most once.
    fn respond(self: Box<Self>, outcome: Outcome);

    /// Receives events of a stream. Never blocks. If a slow reader has too many unread events, the implementation drops
    /// further ones, and no longer needs the response.
    fn events(&self, _events: Vec<Payload>) {}

    /// Receives the progress of a job. Never blocks.
    fn progress(&self, _progress: job::JobProgress) {}

    /// Receives a connection to a replica, once for each attempt. Closes it by default.
    fn connect(&self, _tunnel: Tunnel) {}

    /// Receives the name of the node whose response follows, if the request records spans and has used a link.
    fn set_node(&self, _node: &NodeId) {}

    /// Returns whether the response is still needed.
    fn is_wanted(&self) -> bool;

    /// Returns whether the result may be a [`Payload::File`].
    fn takes_files(&self) -> bool {
        false
    }

    /// Returns whether the request may be returned without a response, because its sender can send it to another revision.
    fn can_resend(&self) -> bool {
        false
    }
}

/// Responds to one request exactly once.
///
/// If it is dropped without a response, it responds with [`ErrorCode::Internal`], so that no client waits because of a defect.
pub struct Responder(Option<Box<dyn ResponseSink>>);

impl Responder {
    pub fn new(sink: impl ResponseSink + 'static) -> Self {
        Self(Some(Box::new(sink)))
    }

    fn respond(mut self, outcome: Outcome) {
        if let Some(sink) = self.0.take() {
            sink.respond(outcome);
        }
    }

    /// Puts another sink in front of the current one.
    pub fn wrap<S: ResponseSink + 'static>(&mut self, wrap: impl FnOnce(Box<dyn ResponseSink>) -> S) {
        if let Some(sink) = self.0.take() {
            self.0 = Some(Box::new(wrap(sink)));
        }
    }

    pub(crate) fn set_node(&self, node: &NodeId) {
        if let Some(sink) = &self.0 {
            sink.set_node(node);
        }
    }

    pub fn is_wanted(&self) -> bool {
        self.0.as_ref().is_some_and(|sink| sink.is_wanted())
    }

    pub(crate) fn takes_files(&self) -> bool {
        self.0.as_ref().is_some_and(|sink| sink.takes_files())
    }

    pub(crate) fn can_resend(&self) -> bool {
        self.0.as_ref().is_some_and(|sink| sink.can_resend())
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if let Some(sink) = self.0.take() {
            if sink.is_wanted() {
                tracing::error!("request was dropped without a response");
            }
            let payload = Payload::Bytes(Bytes::from_static(ErrorCode::Internal.text().as_bytes()));
            sink.respond(Outcome {
                code: ErrorCode::Internal,
                payload,
                spans: Vec::new(),
                returned: None,
            });
        }
    }
}

impl std::fmt::Debug for Responder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Responder")
    }
}

impl ResponseSink for tokio::sync::oneshot::Sender<Outcome> {
    fn respond(self: Box<Self>, outcome: Outcome) {
        // This fails if the client has disconnected.
        let _ = self.send(outcome);
    }

    fn is_wanted(&self) -> bool {
        !self.is_closed()
    }
}

#[cfg(test)]
mod tests;
