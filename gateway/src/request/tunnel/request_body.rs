//! Passes the body of a client's request to engines.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use hyper::HeaderMap;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use mosec_types::ErrorCode;
use parking_lot::Mutex;
use tokio::time::Sleep;

use super::activity::TunnelActivity;
use crate::http::request_body::{DISCARD_TIMEOUT, RequestBody};
use crate::http::response_body::BodyError;
use crate::limits::body_memory::{BodyMemory, MemoryPermit};
use crate::limits::clients::UploadPermit;

/// Body of a client's request. Until the response begins, it keeps the received data, so that the request can be sent to
/// another engine if the first one fails.
#[derive(Clone)]
pub(super) struct ClientBody(Arc<Mutex<ClientBodyState>>);

struct ClientBodyState {
    /// The part that has not arrived yet. `None` if the body was read before, or the replica gets it from its agent.
    incoming: Option<Incoming>,
    /// Whether the gateway needs nothing more from the client.
    has_arrived: bool,
    /// Set while the body counts as an upload of its client.
    upload: Option<UploadPermit>,
    activity: Arc<TunnelActivity>,
    kept: Vec<Bytes>,
    /// Trailers that arrived while the request waited for an engine.
    trailers: Option<HeaderMap>,
    kept_bytes: usize,
    max_kept_bytes: usize,
    /// Whether `kept` contains all data so far, and will contain further data.
    is_keeping: bool,
    memory: BodyMemory,
    permit: MemoryPermit,
    /// Maximum time to wait for the next piece. `None` if the response has begun, because the client may then wait for it.
    idle_timeout: Option<Duration>,
    /// Runs while the gateway waits for the client, but not while it waits for an engine.
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl ClientBody {
    pub(super) fn new(
        body: RequestBody,
        activity: Arc<TunnelActivity>,
        memory: BodyMemory,
        max_kept_bytes: usize,
        idle_timeout: Duration,
    ) -> Self {
        let (incoming, read) = match body {
            RequestBody::Arriving(incoming) => (Some(incoming), None),
            RequestBody::File(_) => unreachable!("`prepare` has read the file"),
            RequestBody::Read(body) => (None, Some(body).filter(|body| !body.is_empty())),
        };
        Self(Arc::new(Mutex::new(ClientBodyState {
            has_arrived: incoming.as_ref().is_none_or(Body::is_end_stream),
            upload: None,
            incoming,
            activity,
            kept_bytes: read.as_ref().map_or(0, Bytes::len),
            kept: Vec::from_iter(read),
            max_kept_bytes,
            trailers: None,
            is_keeping: true,
            memory,
            permit: MemoryPermit::default(),
            idle_timeout: Some(idle_timeout),
            idle_timer: None,
        })))
    }

    /// Counts the body as an upload until its end, unless it has already arrived.
    pub(super) async fn count_upload(
        &self,
        expects_continue: bool,
        admit_upload: impl FnOnce() -> Result<UploadPermit, ErrorCode>,
    ) -> Result<(), ErrorCode> {
        // Reading would send `100 Continue`.
        if !expects_continue {
            self.read_ahead(usize::MAX).now_or_never().transpose()?;
        }
        let (has_arrived, kept_bytes) = {
            let state = self.0.lock();
            (state.has_arrived, state.kept_bytes)
        };
        if !has_arrived {
            let mut upload = admit_upload()?;
            upload.grow(kept_bytes).await?;
            self.0.lock().upload = Some(upload);
        }
        Ok(())
    }

    /// Returns the body from its start. Only valid if [`ClientBody::can_restart`] is true.
    pub(super) fn restart(&self) -> ClientBodyReader {
        ClientBodyReader {
            body: self.clone(),
            position: 0,
        }
    }

    pub(super) fn can_restart(&self) -> bool {
        self.0.lock().is_keeping
    }

    /// Receives data until the body ends, `max_bytes` have arrived, or no more can be kept.
    pub(super) async fn read_ahead(&self, max_bytes: usize) -> Result<(), ErrorCode> {
        poll_fn(|context| {
            let state = &mut *self.0.lock();
            while state.is_keeping && state.kept_bytes < state.max_kept_bytes.min(max_bytes) {
                match ready!(state.poll_incoming(context)) {
                    Some(Ok(frame)) if frame.is_trailers() => state.trailers = frame.into_trailers().ok(),
                    Some(Ok(frame)) => {
                        let Ok(data) = frame.into_data() else { continue };
                        state.keep(&data);
                        if !state.is_keeping {
                            state.kept.push(data); // the first engine still needs it
                        }
                    }
                    Some(Err(_)) => return Poll::Ready(Err(ErrorCode::BodyUnreadable)),
                    None => break,
                }
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// Returns up to `max_bytes` of the data that [`ClientBody::read_ahead`] has received.
    pub(super) fn copy_start(&self, max_bytes: usize) -> Vec<u8> {
        let mut start = Vec::new();
        for data in &self.0.lock().kept {
            start.extend_from_slice(&data[..data.len().min(max_bytes - start.len())]);
        }
        start
    }

    /// Reads and drops the rest of the body for a short time, so that the client can read an error.
    pub(super) async fn discard(&self) {
        self.stop_keeping();
        let mut rest = self.restart();
        let read_rest = async { while let Some(Ok(_)) = rest.frame().await {} };
        let _ = tokio::time::timeout(DISCARD_TIMEOUT, read_rest).await;
    }

    /// Keeps no further data, because the response has begun.
    pub(super) fn stop_keeping(&self) {
        let mut state = self.0.lock();
        state.is_keeping = false;
        state.idle_timeout = None;
    }
}

impl ClientBodyState {
    /// Receives the next piece from the client. Fails after the idle timeout.
    fn poll_incoming(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(incoming) = &mut self.incoming else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(frame) = Pin::new(&mut *incoming).poll_frame(context) {
            self.idle_timer = None;
            let is_data = matches!(&frame, Some(Ok(frame)) if frame.is_data());
            if !is_data || incoming.is_end_stream() {
                self.has_arrived = true;
                self.upload = None;
            }
            return Poll::Ready(frame).map_err(Into::into);
        }
        let Some(timeout) = self.idle_timeout else {
            return Poll::Pending;
        };
        let timer = self
            .idle_timer
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        ready!(timer.as_mut().poll(context));
        Poll::Ready(Some(Err("the client has stopped sending its body".into())))
    }

    /// Keeps data, unless there is too much of it.
    fn keep(&mut self, data: &Bytes) {
        self.kept_bytes += data.len();
        let has_memory = |state: &mut Self| {
            let growth = async {
                if let Some(upload) = &mut state.upload {
                    upload.grow(state.kept_bytes).await?;
                }
                state.memory.grow(&mut state.permit, state.kept_bytes).await
            };
            matches!(growth.now_or_never(), Some(Ok(())))
        };
        self.is_keeping &= self.kept_bytes <= self.max_kept_bytes && has_memory(self);
        if self.is_keeping {
            self.kept.push(data.clone());
        }
    }
}

/// Reads the body of a client's request for one engine.
pub(super) struct ClientBodyReader {
    body: ClientBody,
    /// Number of kept pieces that were read.
    position: usize,
}

impl Body for ClientBodyReader {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let body = self.body.clone();
        let state = &mut *body.0.lock();
        if let Some(data) = state.kept.get(self.position) {
            self.position += 1;
            return Poll::Ready(Some(Ok(Frame::data(data.clone()))));
        }
        if !state.is_keeping {
            state.kept.clear();
            state.permit = MemoryPermit::default();
            if let Some(upload) = &mut state.upload {
                upload.release_memory();
            }
            self.position = 0;
        }
        let frame = match state.trailers.take() {
            Some(trailers) => Some(Ok(Frame::trailers(trailers))),
            None => ready!(state.poll_incoming(context)),
        };
        state.activity.record();
        match &frame {
            Some(Ok(frame)) => match frame.data_ref() {
                Some(data) if state.is_keeping => {
                    state.keep(data);
                    self.position = state.kept.len();
                }
                Some(_) => {}
                // Trailers cannot be sent again.
                None => state.is_keeping = false,
            },
            // The client has disconnected.
            Some(Err(_)) => state.is_keeping = false,
            None => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let state = self.body.0.lock();
        let has_arrived = state.incoming.as_ref().is_none_or(Body::is_end_stream);
        self.position >= state.kept.len() && has_arrived && state.trailers.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let state = self.body.0.lock();
        match &state.incoming {
            None => SizeHint::with_exact(state.kept.get(self.position).map_or(0, |body| body.len() as u64)),
            Some(incoming) if state.kept.is_empty() => incoming.size_hint(),
            Some(_) => SizeHint::default(),
        }
    }
}
