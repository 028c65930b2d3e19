//! Hot path. Streams of server-sent events.
//!
//! The dispatcher never waits for slow clients. Events that a client has not read are buffered up to a limit,
//! and beyond it the stream ends.

pub(crate) mod format;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::Response;
use hyper::body::{Body, Frame};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use mosec_dispatch::{Outcome, Payload, ResponseSink, Returned};
use mosec_types::ErrorCode;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};

use self::format::{write_error, write_event};
use super::errors::ErrorFormat;
use super::response::HttpResponse;
use super::response_body::{BodyError, ResponseBody};
use super::stall::ReadProgress;
use super::worker_response::WorkerResponse;
use crate::metrics::stream::StreamMeter;
use crate::metrics::traffic::code_of_status;

/// Time without events after which the client gets a comment, so that it keeps the connection open.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);
pub(crate) const KEEP_ALIVE_COMMENT: &[u8] = b":\n\n";

/// Maximum number of unread bytes if the client has read nothing for [`SLOW_CLIENT_TIMEOUT`]. This is enough
/// for some minutes of text from a language model. A single event may be larger.
const MAX_UNREAD_BYTES: usize = 1 << 20;
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of unread bytes at any time. A stage may send events faster than any client can read, for
/// example several images.
const MAX_BURST_BYTES: usize = 8 << 20;
const SLOW_CLIENT_ERROR: &[u8] = b"the client reads too slowly";

/// Creates a stream: the sink that receives the events, and the body of the HTTP response.
///
/// If there is no event for `idle_timeout`, the stream ends with an error.
pub(crate) fn channel(idle_timeout: Duration, error_format: ErrorFormat) -> (EventSink, EventStream) {
    let now = Instant::now();
    let channel = Arc::new(EventChannel {
        idle_timeout,
        state: Mutex::new(EventsState {
            error_format,
            unread: BytesMut::new(),
            unread_events: 0,
            unread_since: now,
            deadline: now + idle_timeout,
            first_event: None,
            end: None,
            returned: None,
            reader: None,
        }),
    });
    let stream = EventStream {
        channel: channel.clone(),
        next_keep_alive: now + KEEP_ALIVE_INTERVAL,
        timer: Box::pin(sleep_until(now + KEEP_ALIVE_INTERVAL)),
        on_end: None,
        resend: None,
        meter: None,
        progress: ReadProgress::watch(),
    };
    (EventSink(channel), stream)
}

/// Creates a response whose body is a stream of events.
pub(crate) fn to_response(body: impl Body<Data = Bytes, Error = BodyError> + Send + 'static) -> HttpResponse {
    let mut response = Response::new(ResponseBody::Events(Box::pin(body)));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

pub(crate) fn is_event_stream(mime: &[u8]) -> bool {
    mime.starts_with(b"text/event-stream")
}

struct EventChannel {
    idle_timeout: Duration,
    state: Mutex<EventsState>,
}

struct EventsState {
    error_format: ErrorFormat,
    /// Formatted events that the client has not read.
    unread: BytesMut,
    /// Number of events in `unread`, without errors.
    unread_events: u64,
    /// When the client last read, or when the first event in `unread` arrived if that was later.
    unread_since: Instant,
    /// When the stream ends with an error if there is no further event.
    deadline: Instant,
    first_event: Option<Instant>,
    /// Set when the stream has ended. It then accepts no more events.
    end: Option<StreamEnd>,
    /// Set if the revision was replaced before the stream began, and has returned the request.
    returned: Option<Returned>,
    /// Wakes the task that sends the body.
    reader: Option<Waker>,
}

/// Receives the events and the response of one request.
pub(crate) struct EventSink(Arc<EventChannel>);

impl ResponseSink for EventSink {
    fn respond(self: Box<Self>, outcome: Outcome) {
        let mut state = self.0.state.lock();
        if outcome.returned.is_some() {
            state.returned = outcome.returned;
            return state.wake_reader();
        }
        if state.is_open() {
            match outcome.code {
                ErrorCode::Ok => {}
                ErrorCode::Response => state.close_with_response(&outcome.payload.to_bytes()),
                code => state.add_error(code, &outcome.payload.to_bytes()),
            }
        }
        state.close(outcome.code);
        state.wake_reader();
    }

    fn events(&self, events: Vec<Payload>) {
        let mut state = self.0.state.lock();
        let now = Instant::now();
        for event in events {
            if !state.is_open() {
                break;
            }
            let text = event.to_bytes();
            if state.unread.is_empty() {
                state.unread_since = now;
            }
            if state.is_client_too_slow(text.len(), now) {
                state.add_error(ErrorCode::DeadlineExceeded, SLOW_CLIENT_ERROR);
                // The client caused this, so it counts as if the client had disconnected.
                state.close(ErrorCode::Cancelled);
            } else {
                write_event(&mut state.unread, &text);
                state.unread_events += 1;
                state.first_event.get_or_insert(now);
                state.deadline = now + self.0.idle_timeout;
            }
        }
        state.wake_reader();
    }

    fn is_wanted(&self) -> bool {
        self.0.state.lock().is_open()
    }

    fn can_resend(&self) -> bool {
        true
    }
}

impl EventsState {
    /// Returns whether another event of `bytes` would exceed the limits for unread events. The first unread
    /// event may have any size.
    fn is_client_too_slow(&self, bytes: usize, now: Instant) -> bool {
        let unread_bytes = self.unread.len() + bytes;
        let is_stalled = now.saturating_duration_since(self.unread_since) > SLOW_CLIENT_TIMEOUT;
        let exceeds_limit = unread_bytes > MAX_BURST_BYTES || (unread_bytes > MAX_UNREAD_BYTES && is_stalled);
        exceeds_limit && !self.unread.is_empty()
    }

    fn is_open(&self) -> bool {
        self.end.is_none()
    }

    /// Ends the stream, unless it has already ended. The client can still read the events before the end.
    fn close(&mut self, code: ErrorCode) {
        self.close_with_status(code, code.http_status());
    }

    fn add_error(&mut self, code: ErrorCode, text: &[u8]) {
        write_error(
            &mut self.unread,
            self.error_format,
            code.http_status(),
            code,
            text,
        );
    }

    /// Ends the stream with an error of the gateway.
    fn fail(&mut self, code: ErrorCode) {
        self.add_error(code, code.text().as_bytes());
        self.close(code);
    }

    fn close_with_status(&mut self, code: ErrorCode, status: u16) {
        let first_event = self.first_event.unwrap_or_else(Instant::now);
        self.end.get_or_insert(StreamEnd {
            code,
            status,
            first_event,
        });
    }

    /// Ends the stream with the body of a worker's response as its last event, because the head was already sent.
    fn close_with_response(&mut self, payload: &Bytes) {
        let (status, body) = match WorkerResponse::parse(payload) {
            Ok(response) => (response.status.as_u16(), response.body),
            Err(error) => (ErrorCode::Worker.http_status(), error.to_string().into()),
        };
        if status >= 400 {
            write_error(
                &mut self.unread,
                self.error_format,
                status,
                ErrorCode::Response,
                &body,
            );
        } else if !body.is_empty() {
            write_event(&mut self.unread, &body);
            self.unread_events += 1;
        }
        self.close_with_status(code_of_status(status), status);
    }

    fn wake_reader(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

/// How a stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamEnd {
    pub(crate) code: ErrorCode,
    /// The status of `code`, or the one that a worker has chosen.
    pub(crate) status: u16,
    /// When the first event arrived, or the end if there were no events. Does not depend on when the client read it.
    pub(crate) first_event: Instant,
}

/// Queues a returned request at the successor of its revision, and returns the stream of that attempt.
type Resend = Box<dyn FnMut(Returned) -> Result<EventStream, ErrorCode> + Send>;

/// Body of a response that is a stream of events. Dropping it cancels the request.
pub(crate) struct EventStream {
    channel: Arc<EventChannel>,
    next_keep_alive: Instant,
    timer: Pin<Box<Sleep>>,
    on_end: Option<Box<dyn FnOnce(StreamEnd) + Send>>,
    /// `None` after the first event, so that the body of the request is released.
    resend: Option<Resend>,
    pub(crate) meter: Option<StreamMeter>,
    /// `None` if the kernel detects clients that do not read.
    progress: Option<Arc<ReadProgress>>,
}

impl EventStream {
    /// Waits at least until `deadline` for the first event.
    pub(crate) fn extend_deadline(&self, deadline: Instant) {
        let mut state = self.channel.state.lock();
        state.deadline = state.deadline.max(deadline);
    }

    /// Calls `on_end` when the client has read the complete stream, or disconnects after the stream has
    /// ended. If the client disconnects earlier, `on_end` is dropped without a call.
    pub(crate) fn on_end(mut self, on_end: impl FnOnce(StreamEnd) + Send + 'static) -> Self {
        self.on_end = Some(Box::new(on_end));
        self
    }

    /// Calls `resend` if the request is returned. The stream then continues with the events of the result.
    pub(crate) fn on_return(
        mut self,
        resend: impl FnMut(Returned) -> Result<Self, ErrorCode> + Send + 'static,
    ) -> Self {
        self.resend = Some(Box::new(resend));
        self
    }

    fn migrate(&mut self, returned: Returned) {
        let resend = self.resend.as_mut().ok_or(ErrorCode::Draining);
        match resend.and_then(|resend| resend(returned)) {
            Ok(mut next) => std::mem::swap(&mut self.channel, &mut next.channel),
            Err(code) => self.channel.state.lock().fail(code),
        }
    }

    /// Creates the response whose body is this stream.
    pub(crate) fn into_response(self) -> HttpResponse {
        to_response(self)
    }

    fn report_end(&mut self, end: StreamEnd) {
        self.meter = None;
        if let Some(on_end) = self.on_end.take() {
            on_end(end);
        }
    }
}

impl Body for EventStream {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        if let Some(progress) = &this.progress {
            progress.mark_read();
        }
        loop {
            let now = Instant::now();
            let mut state = this.channel.state.lock();
            if state.is_open() && state.deadline <= now {
                state.fail(ErrorCode::DeadlineExceeded);
            }
            if let Some(returned) = state.returned.take().filter(|_| state.is_open()) {
                drop(state);
                this.migrate(returned);
                continue;
            }
            if state.first_event.is_some() {
                this.resend = None;
            }
            let data = if !state.unread.is_empty() {
                state.unread_since = now;
                if let Some(meter) = &mut this.meter {
                    meter.record_parts(std::mem::take(&mut state.unread_events));
                }
                state.unread.split().freeze()
            } else if let Some(end) = state.end {
                drop(state);
                this.report_end(end);
                return Poll::Ready(None);
            } else if this.next_keep_alive <= now {
                Bytes::from_static(KEEP_ALIVE_COMMENT)
            } else {
                state.reader = Some(context.waker().clone());
                let due = state.deadline.min(this.next_keep_alive);
                drop(state);
                if this.timer.deadline() != due {
                    this.timer.as_mut().reset(due);
                }
                match this.timer.as_mut().poll(context) {
                    Poll::Ready(()) => continue,
                    Poll::Pending => return Poll::Pending,
                }
            };
            this.next_keep_alive = now + KEEP_ALIVE_INTERVAL;
            if let Some(progress) = &this.progress {
                progress.mark_unread();
            }
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
    }
}

impl Drop for EventStream {
    fn drop(&mut self) {
        let end = {
            let mut state = self.channel.state.lock();
            let end = state.end;
            // Further events are no longer needed.
            state.close(ErrorCode::Cancelled);
            end
        };
        if let Some(end) = end {
            self.report_end(end);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use mosec_dispatch::Responder;

    use super::*;

    const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

    fn text_channel() -> (EventSink, EventStream) {
        channel(IDLE_TIMEOUT, ErrorFormat::Text)
    }

    fn event(text: &str) -> Payload {
        Payload::Bytes(Bytes::copy_from_slice(text.as_bytes()))
    }

    fn outcome(code: ErrorCode, text: &str) -> Outcome {
        Outcome {
            code,
            payload: event(text),
            spans: Vec::new(),
            returned: None,
        }
    }

    async fn next(stream: &mut EventStream) -> Option<String> {
        let frame = poll_fn(|context| Pin::new(&mut *stream).poll_frame(context)).await?;
        let data = frame.unwrap().into_data().unwrap();
        Some(String::from_utf8(data.to_vec()).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_ends_after_its_last_event() {
        let (sink, mut stream) = text_channel();
        sink.events(vec![event("a")]);
        sink.events(vec![event("b")]);
        assert_eq!(next(&mut stream).await.unwrap(), "data: a\n\ndata: b\n\n");
        sink.events(vec![event("c")]);
        Box::new(sink).respond(outcome(ErrorCode::Ok, "not sent"));
        assert_eq!(next(&mut stream).await.unwrap(), "data: c\n\n");
        assert_eq!(next(&mut stream).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_are_filled_with_comments_until_the_idle_timeout() {
        let (sink, mut stream) = text_channel();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for seconds in [3, 6] {
            assert_eq!(next(&mut stream).await.unwrap(), ":\n\n");
            assert_eq!(Instant::now(), at(seconds));
        }
        tokio::time::sleep_until(at(8)).await;
        sink.events(vec![event("a")]);
        assert_eq!(next(&mut stream).await.unwrap(), "data: a\n\n");
        for seconds in [11, 14, 17] {
            assert_eq!(next(&mut stream).await.unwrap(), ":\n\n");
            assert_eq!(Instant::now(), at(seconds));
        }
        assert!(sink.is_wanted());
        let error = next(&mut stream).await.unwrap();
        assert_eq!(
            error,
            "event: error\ndata: SSE inference error: 408: Request Timeout: inference timeout\n\n"
        );
        assert_eq!(Instant::now(), at(18));
        assert!(!sink.is_wanted());
        assert_eq!(next(&mut stream).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_stream_of_a_client_that_does_not_read_ends_after_the_buffered_events() {
        let (sink, mut stream) = text_channel();
        let large = "x".repeat(MAX_UNREAD_BYTES * 2);
        // At first, the limit for bursts applies.
        for _ in 0..2 {
            sink.events(vec![event(&large)]);
        }
        tokio::time::advance(SLOW_CLIENT_TIMEOUT).await;
        sink.events(vec![event("last")]);
        assert!(sink.is_wanted());
        tokio::time::advance(Duration::from_millis(1)).await;
        sink.events(vec![event("too late")]);
        assert!(!sink.is_wanted());
        sink.events(vec![event("dropped")]);
        let read = next(&mut stream).await.unwrap();
        let rest = read
            .strip_prefix(&format!("data: {large}\n\ndata: {large}\n\ndata: last\n\n"))
            .unwrap();
        assert_eq!(
            rest,
            "event: error\ndata: SSE inference error: 408: Request Timeout: the client reads too slowly\n\n"
        );
        assert_eq!(next(&mut stream).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_regularly_may_exceed_the_limit_for_slow_clients() {
        let (sink, mut stream) = text_channel();
        let large = "x".repeat(MAX_UNREAD_BYTES * 3 / 4);
        for _ in 0..20 {
            for _ in 0..2 {
                sink.events(vec![event(&large)]);
            }
            tokio::time::advance(SLOW_CLIENT_TIMEOUT / 2).await;
            assert!(next(&mut stream).await.is_some() && sink.is_wanted());
        }
        // A single event may have any size.
        sink.events(vec![event(&"x".repeat(2 * MAX_BURST_BYTES))]);
        assert!(sink.is_wanted());
        sink.events(vec![event("next")]);
        assert!(!sink.is_wanted(), "the limit for bursts applies immediately");
    }

    #[tokio::test(start_paused = true)]
    async fn a_disconnected_client_needs_no_events() {
        let (sink, stream) = text_channel();
        let responder = Responder::new(sink);
        assert!(responder.is_wanted());
        drop(stream);
        assert!(!responder.is_wanted());
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_is_reported_after_the_client_has_read_everything() {
        let (sink, mut stream, mut end) = channel_with_end();
        Box::new(sink).respond(outcome(ErrorCode::Validation, "x"));
        next(&mut stream).await.unwrap();
        assert!(end.try_recv().is_err());
        assert_eq!(next(&mut stream).await, None);
        assert_eq!(end.try_recv().unwrap().code, ErrorCode::Validation);
    }

    fn channel_with_end() -> (EventSink, EventStream, tokio::sync::oneshot::Receiver<StreamEnd>) {
        let (sink, stream) = text_channel();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        (sink, stream.on_end(|end| sender.send(end).unwrap()), receiver)
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_contains_the_time_of_the_first_event() {
        for has_events in [true, false] {
            let first_event = Instant::now() + Duration::from_secs(1);
            let (sink, mut stream, mut end) = channel_with_end();
            tokio::time::advance(Duration::from_secs(1)).await;
            if has_events {
                sink.events(vec![event("a")]);
                tokio::time::advance(Duration::from_secs(5)).await;
                sink.events(vec![event("b")]);
            }
            Box::new(sink).respond(outcome(ErrorCode::Ok, ""));
            // It does not matter when the client reads the events.
            tokio::time::advance(Duration::from_secs(3)).await;
            while next(&mut stream).await.is_some() {}
            let code = ErrorCode::Ok;
            let expected = StreamEnd {
                code,
                status: 200,
                first_event,
            };
            assert_eq!(end.try_recv().unwrap(), expected, "{has_events}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_has_the_code_of_the_response_even_if_the_client_disconnects() {
        let crashed = Some(ErrorCode::WorkerCrashed);
        for (disconnects, response, expected) in [
            (false, crashed, crashed),
            (true, crashed, crashed),
            (true, Some(ErrorCode::Ok), Some(ErrorCode::Ok)),
            (false, None, Some(ErrorCode::DeadlineExceeded)), // the idle timeout expires
            (true, None, None),
        ] {
            let (sink, mut stream, mut end) = channel_with_end();
            sink.events(vec![event("a")]);
            next(&mut stream).await.unwrap();
            // Without a response, the sink lives until the end of the test, because the request is still in progress.
            let mut sink = Some(Box::new(sink));
            if let Some(code) = response {
                sink.take().unwrap().respond(outcome(code, ""));
            }
            if !disconnects {
                while next(&mut stream).await.is_some() {}
            }
            drop(stream);
            let reported = end.try_recv().ok().map(|end| end.code);
            assert_eq!(reported, expected, "{disconnects} {response:?}");
            drop(sink);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_that_ends_because_of_a_slow_client_counts_as_cancelled() {
        let (sink, stream, mut end) = channel_with_end();
        for _ in 0..2 {
            sink.events(vec![event(&"x".repeat(MAX_BURST_BYTES))]);
        }
        drop(stream);
        assert_eq!(end.try_recv().unwrap().code, ErrorCode::Cancelled);
    }
}
