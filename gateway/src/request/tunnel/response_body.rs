//! Passes the body of an engine's response to the client.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use mosec_types::ErrorCode;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::activity::TunnelActivity;
use super::exchange::Exchange;
use crate::http::response_body::BodyError;
use crate::http::stall::ReadProgress;

/// Time in which hyper can send the head of a broken response. It does not report when it has done this.
const HEAD_PAUSE: Duration = Duration::from_millis(10);

/// Body of an engine's response. If it is dropped before its end, the connection to the engine is closed.
pub(super) struct TunnelBody {
    incoming: Incoming,
    /// Sends the request and receives the response.
    connection: AbortOnDropHandle<()>,
    activity: Arc<TunnelActivity>,
    silence: BoxFuture<'static, ()>,
    /// `None` if the kernel detects clients that do not read.
    progress: Option<Arc<ReadProgress>>,
    /// `None` if the request has been counted.
    exchange: Option<Exchange>,
    /// Counts the [`UnsentData`] in the buffers of hyper.
    unsent: TaskTracker,
    /// Set if the response is broken. Completes when everything before the break has been sent.
    failure: Option<BoxFuture<'static, BodyError>>,
}

/// Data that hyper drops when it has sent it.
struct UnsentData {
    data: Bytes,
    _token: TaskTrackerToken,
}

impl AsRef<[u8]> for UnsentData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl TunnelBody {
    pub(super) fn new(
        incoming: Incoming,
        connection: AbortOnDropHandle<()>,
        activity: Arc<TunnelActivity>,
        exchange: Exchange,
    ) -> Self {
        Self {
            incoming,
            connection,
            silence: Box::pin(activity.clone().wait_until_silent()),
            activity,
            progress: ReadProgress::watch(),
            exchange: Some(exchange),
            unsent: TaskTracker::new(),
            failure: None,
        }
    }

    /// Returns a frame of the engine in the form that the client gets, or `None` if the response ends without it.
    fn pass_on(&mut self, mut frame: Frame<Bytes>) -> Option<Frame<Bytes>> {
        self.activity
            .record_response(frame.data_ref().map_or(&[], |data| data));
        self.mark_unread();
        if let Some(trailers) = frame.trailers_mut() {
            // Hyper does not ask for the end of a body after its trailers.
            self.exchange.take()?.finish_with_trailers(trailers);
            return (!trailers.is_empty()).then_some(frame);
        }
        Some(frame.map_data(|data| {
            if let Some(exchange) = &mut self.exchange {
                exchange.record_data(&data);
            }
            let _token = self.unsent.token();
            Bytes::from_owner(UnsentData { data, _token })
        }))
    }

    fn mark_unread(&self) {
        if let Some(progress) = &self.progress {
            progress.mark_unread();
        }
    }

    fn finish(&mut self) {
        if let Some(exchange) = self.exchange.take() {
            exchange.finish();
        }
    }

    /// Ends the request. Delays the error for the client, because hyper discards its buffers when a body fails.
    fn fail(&mut self, code: ErrorCode, reason: String) {
        self.connection.abort();
        if let Some(exchange) = self.exchange.take() {
            exchange.fail(code, &reason);
        }
        // The write timeout limits the delay.
        self.mark_unread();
        let unsent = self.unsent.clone();
        unsent.close();
        self.failure = Some(Box::pin(async move {
            unsent.wait().await;
            tokio::time::sleep(HEAD_PAUSE).await;
            reason.into()
        }));
    }
}

impl Body for TunnelBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        loop {
            if let Some(failure) = &mut this.failure {
                return failure.as_mut().poll(context).map(|error| Some(Err(error)));
            }
            if let Some(progress) = &this.progress {
                progress.mark_read();
            }
            match Pin::new(&mut this.incoming).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => return Poll::Ready(this.pass_on(frame).map(Ok)),
                Poll::Ready(Some(Err(error))) => {
                    let error = anyhow::Error::new(error);
                    this.fail(
                        ErrorCode::ReplicaLost,
                        format!("the connection to its replica broke: {error:#}"),
                    );
                }
                Poll::Ready(None) => {
                    this.finish();
                    return Poll::Ready(None);
                }
                Poll::Pending => {
                    ready!(this.silence.as_mut().poll(context));
                    this.fail(
                        ErrorCode::DeadlineExceeded,
                        "its engine sent nothing within the timeout".into(),
                    );
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

impl Drop for TunnelBody {
    fn drop(&mut self) {
        // Hyper does not ask for the end of a body whose length it knows.
        if self.incoming.is_end_stream() {
            self.finish();
        }
    }
}
