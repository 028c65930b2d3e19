//! Hot path. One call, from its request to its last reply.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use mosec_dispatch::{
    Fact, Outcome, Payload, Registry, Request, Responder, ResponseSink, StreamState, Tunnel, retry, timing,
};
use mosec_types::spec::MAX_LINK_REQUEST_BYTES;
use mosec_types::{ErrorCode, Span, SpanKind, StageKey};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::io::InspectReader;

use super::callee::{Callee, CalleeKind};
use super::frame::{NewCall, ReplyFrame};
use super::http;
use super::trace::{CallSpan, CallTracer};
use crate::pool::worker::engine::send_request;
use crate::pool::worker::response_ends::parse_status;

/// Maximum size of one `Data` frame, so that a large response does not delay those of other calls.
const MAX_DATA_BYTES: usize = 64 << 10;
/// Trailer with the status of a worker's stream that has failed.
const STATUS_TRAILER: &str = "mosec-status";
/// Asks a worker to report its progress. Same as in `call_encoder.py`.
const PROGRESS_HEADER: &str = "mosec-call-progress";
/// Maximum time between two renewals of the timeout of a caller whose call is held.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
/// A short timeout is renewed this many times within its length, because each renewal may be late.
const RENEWALS_PER_TIMEOUT: u32 = 4;

/// The way back to the worker.
pub(super) struct Replies<'a> {
    pub(super) number: u64,
    pub(super) sender: &'a mpsc::Sender<(u64, ReplyFrame)>,
    /// Has a permit for each byte of data that the worker still accepts.
    pub(super) window: Arc<Semaphore>,
}

impl Replies<'_> {
    async fn send(&self, reply: ReplyFrame) {
        // The receiver lives as long as the calls.
        let _ = self.sender.send((self.number, reply)).await;
    }

    async fn send_data(&self, mut data: Bytes) {
        while !data.is_empty() {
            let piece = data.split_to(data.len().min(MAX_DATA_BYTES));
            if let Ok(permits) = self.window.acquire_many(piece.len() as u32).await {
                permits.forget();
            }
            self.send(ReplyFrame::Data(piece)).await;
        }
    }
}

/// A call in progress. Dropping it cancels its request, and records its status.
pub(super) struct Call<'a> {
    new: NewCall,
    callee: &'a Callee,
    replies: Replies<'a>,
    /// Has at most a tunnel for each attempt, and the outcome.
    events: mpsc::UnboundedReceiver<Event>,
    started: Instant,
    /// The response has to begin before this time. Progress renews it.
    deadline: Instant,
    /// The time before which the wait for the callee does not count for timeouts.
    held_until: Option<Instant>,
    is_traced: bool,
    span: Option<Box<CallSpan>>,
    status: u16,
    code: ErrorCode,
}

enum Event {
    Tunnel(Tunnel),
    /// Boxed, because each channel allocates space for 32 events.
    Outcome(Box<Outcome>),
}

struct Sink(mpsc::UnboundedSender<Event>);

// Sending fails if the call has ended.
impl ResponseSink for Sink {
    fn respond(self: Box<Self>, outcome: Outcome) {
        let _ = self.0.send(Event::Outcome(Box::new(outcome)));
    }

    fn connect(&self, tunnel: Tunnel) {
        let _ = self.0.send(Event::Tunnel(tunnel));
    }

    fn is_wanted(&self) -> bool {
        !self.0.is_closed()
    }
}

impl<'a> Call<'a> {
    /// Also returns the request for the dispatcher of the callee.
    pub(super) fn new(
        mut new: NewCall,
        callee: &'a Callee,
        replies: Replies<'a>,
        tracer: Option<&CallTracer>,
    ) -> (Self, Request) {
        let (sender, events) = mpsc::unbounded_channel();
        let started = Instant::now();
        let is_traced = new
            .headers()
            .any(|(name, _)| name == timing::TRACE_HEADER.as_bytes());
        let span = tracer.and_then(|tracer| tracer.begin(&mut new));
        // The rest goes through the tunnel.
        let (headers, payload) = match callee.kind() {
            CalleeKind::Batches => (std::mem::take(&mut new.lines), std::mem::take(&mut new.payload)),
            CalleeKind::Connections => (Bytes::new(), std::mem::take(&mut new.payload)),
            CalleeKind::Engine => Default::default(),
        };
        let mut request = Request {
            id: new.request,
            route: callee.caller.spec.call_route(callee.index),
            class: callee.caller.callers.record_call(
                new.request,
                callee.caller.stage.stage,
                callee.index,
                started,
            ),
            deadline: started + new.timeout,
            arrived: started,
            headers,
            payload: Payload::Bytes(payload),
            losses: 0,
            traced: is_traced,
            affinity: callee.find_affinity(&new.payload),
            spans: Vec::new(),
            stream: StreamState::new(new.timeout),
            responder: Responder::new(Sink(sender)),
        };
        if request.class.is_job && callee.kind() == CalleeKind::Engine {
            request.headers = Bytes::from_static(Fact::CHECK_CRASH_LINE);
        }
        if let Some(span) = &span {
            span.follow(&mut request, callee);
        }
        let status = ErrorCode::Cancelled.http_status();
        let code = ErrorCode::Cancelled;
        (
            Self {
                deadline: request.deadline,
                held_until: None,
                new,
                callee,
                replies,
                events,
                started,
                is_traced,
                span,
                status,
                code,
            },
            request,
        )
    }

    /// With `idle_timeout`, the wait for a start and for the backlog after it does not count for timeouts (ADR 59).
    ///
    /// Gateways do not hold requests for a callee that restarts, because its caller may have a fallback, so the call waits
    /// instead.
    pub(super) fn hold_during_start(&mut self, request: &mut Request, registry: &Registry) {
        let caller = &self.callee.caller;
        let stage = self.callee.index;
        if caller.spec.idle_timeout.is_none() || !self.new.wants_progress {
            return;
        }
        let dispatcher = registry.dispatcher(StageKey {
            stage,
            ..caller.stage
        });
        let end = if dispatcher.is_some_and(|it| !it.has_open_window()) {
            request.class.was_held = true;
            Some(self.started + caller.spec.start_wait_limit())
        } else {
            caller.callers.backlog_end(request.id)
        };
        if let Some(end) = end.filter(|&end| self.started < end) {
            request.deadline = end + self.callee.timeout_of_caller();
            self.held_until = Some(end);
        }
    }

    /// Sends all replies of the call.
    pub(super) async fn run(mut self) {
        let last = loop {
            let is_held = self.held_until.is_some_and(|end| Instant::now() < end);
            let wake_at = if is_held {
                Box::pin(self.report_progress()).await;
                Instant::now() + RENEWAL_INTERVAL.min(self.callee.timeout_of_caller() / RENEWALS_PER_TIMEOUT)
            } else {
                self.deadline
            };
            match timeout_at(wake_at, self.events.recv()).await {
                Ok(Some(Event::Outcome(outcome))) => {
                    self.send_timing(&outcome.spans).await;
                    break self.to_result(&outcome);
                }
                // The box keeps the futures of calls without a tunnel small.
                Ok(Some(Event::Tunnel(tunnel))) => {
                    if let Some(last) = Box::pin(self.exchange(tunnel)).await {
                        break last;
                    }
                }
                Ok(None) => break ReplyFrame::error(ErrorCode::Internal),
                Err(_) if is_held => {}
                Err(_) => break ReplyFrame::error(ErrorCode::DeadlineExceeded),
            }
        };
        self.events.close();
        if let ReplyFrame::Result(code, payload) = &last {
            // The payload of a `Response` begins with its status.
            let own = payload.get(..3).filter(|_| *code == ErrorCode::Response);
            self.status = own.and_then(parse_status).unwrap_or(code.http_status());
            self.code = *code;
        }
        self.replies.send(last).await;
    }

    async fn report_progress(&mut self) {
        self.deadline = self
            .deadline
            .max(Instant::now() + self.callee.timeout_of_caller());
        self.replies.send(ReplyFrame::Progress).await;
    }

    /// Returns the time for which the callee may send nothing. Workers apply their timeout themselves.
    fn max_silence(&self) -> Duration {
        match self.callee.kind() {
            CalleeKind::Engine => self.callee.stage.timeout,
            CalleeKind::Batches | CalleeKind::Connections => Duration::MAX,
        }
    }

    fn to_result(&self, outcome: &Outcome) -> ReplyFrame {
        match (outcome.code, self.callee.kind()) {
            // The head of the response was incomplete, or an engine has closed the connection.
            (ErrorCode::Ok, CalleeKind::Connections | CalleeKind::Engine)
            | (ErrorCode::WorkerCrashed, CalleeKind::Engine) => ReplyFrame::error(ErrorCode::ReplicaLost),
            // The limit of links also applies within a node, so that a call does not depend on where its callee runs.
            _ if outcome.payload.len() as u64 > MAX_LINK_REQUEST_BYTES => {
                let name = &self.callee.stage.name;
                let bytes = outcome.payload.len();
                let limit = MAX_LINK_REQUEST_BYTES >> 20;
                let text = format!(
                    "the result of {name} has {bytes} bytes, but a call may return {limit} MiB: yield it in parts"
                );
                ReplyFrame::Result(ErrorCode::Worker, text.into())
            }
            (code, _) => ReplyFrame::Result(code, outcome.payload.to_bytes()),
        }
    }

    /// Runs one attempt over a tunnel, and returns the last reply. Returns `None` if the replica has failed before its
    /// response, so that the stage decides about another attempt.
    async fn exchange(&mut self, tunnel: Tunnel) -> Option<ReplyFrame> {
        let connected = Instant::now();
        let mut request = match http::create_request(&self.new) {
            Ok(request) => request,
            Err(text) => return Some(ReplyFrame::Result(ErrorCode::Worker, text.into())),
        };
        let engine = self.callee.stage.engine.as_ref();
        let may_repeat = engine.is_none_or(|engine| !engine.rules.safe_retries)
            || retry::only_runs_model(request.uri().path());
        let wants_progress = self.new.wants_progress && engine.is_none();
        if wants_progress {
            request
                .headers_mut()
                .insert(PROGRESS_HEADER, HeaderValue::from_static("1"));
        }
        let (tunnel, progress) = watch_progress(tunnel);
        let mut response = pin!(send_request(tunnel, request));
        let result = loop {
            let time_limit = self.max_silence().min(self.deadline - Instant::now());
            tokio::select! {
                result = timeout(time_limit, &mut response) => break result,
                () = progress.notified(), if wants_progress => self.report_progress().await,
            }
        };
        let (response, _connection) = match result {
            Ok(Ok(response)) => response,
            Ok(Err(_)) if may_repeat => return None,
            Ok(Err(_)) => return Some(ReplyFrame::error(ErrorCode::ReplicaLost)),
            Err(_) => return Some(ReplyFrame::error(ErrorCode::DeadlineExceeded)),
        };
        // No other attempt follows, and both may keep a large buffer during a long stream.
        (self.new.lines, self.new.payload) = Default::default();
        let spans = [
            Span::new(SpanKind::Queue, self.callee.index, connected - self.started),
            Span::new(SpanKind::Worker, self.callee.index, connected.elapsed()),
        ];
        self.send_timing(&spans).await;
        // A caller may stop reading as soon as it has what it needs, so this does not count as a cancellation.
        self.status = response.status().as_u16();
        self.code = ErrorCode::Response;
        self.replies
            .send(ReplyFrame::Head(self.status, http::to_lines(response.headers())))
            .await;
        Some(self.pass_body(response.into_body(), may_repeat).await)
    }

    /// Sends the data of a response, and returns the last reply.
    async fn pass_body(&mut self, mut body: Incoming, may_repeat: bool) -> ReplyFrame {
        loop {
            let frame = match timeout(self.max_silence(), body.frame()).await {
                Ok(Some(Ok(frame))) => frame,
                Ok(None) => return ReplyFrame::End(Bytes::new()),
                Ok(Some(Err(_))) => {
                    let text = format!("the response of {} was interrupted", self.callee.stage.name);
                    self.status = ErrorCode::ReplicaLost.http_status();
                    self.code = ErrorCode::ReplicaLost;
                    return if may_repeat && self.callee.stage.attempts > 1 {
                        ReplyFrame::Interrupted(text.into())
                    } else {
                        ReplyFrame::Result(self.code, text.into())
                    };
                }
                Err(_) => return ReplyFrame::error(ErrorCode::DeadlineExceeded),
            };
            if let Some(trailers) = frame.trailers_ref() {
                let status = trailers
                    .get(STATUS_TRAILER)
                    .and_then(|value| parse_status(value.as_bytes()));
                self.status = status.unwrap_or(self.status);
                return ReplyFrame::End(http::to_lines(trailers));
            }
            self.replies
                .send_data(frame.into_data().unwrap_or_default())
                .await;
        }
    }

    async fn send_timing(&self, spans: &[Span]) {
        if self.is_traced && !spans.is_empty() {
            let mut text = String::new();
            timing::write_spans(&mut text, &self.callee.caller.spec, spans);
            self.replies.send(ReplyFrame::Timing(text.into())).await;
        }
    }
}

/// Notices the empty lines with which a worker reports progress before its response. HTTP parsers skip them.
fn watch_progress(tunnel: Tunnel) -> (Tunnel, Arc<Notify>) {
    let progress = Arc::new(Notify::new());
    let sender = progress.clone();
    let tunnel = InspectReader::new(tunnel, move |data: &[u8]| {
        if data.starts_with(b"\n") {
            sender.notify_one();
        }
    });
    (Box::new(tunnel), progress)
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.callee
            .record(self.new.request, self.status, self.code, self.started.elapsed());
        if let Some(span) = self.span.take() {
            span.end(self.callee, self.status, self.code, self.started..Instant::now());
        }
    }
}
