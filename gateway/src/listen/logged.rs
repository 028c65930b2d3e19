//! Follows a request and its response for the access log and for traces. Without both, requests never get here.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::Response;
use hyper::body::{Body, Frame, SizeHint};

use super::counted::CountedBody;
use crate::access_log::PendingLine;
use crate::http::events::KEEP_ALIVE_COMMENT;
use crate::http::response_body::{BodyError, ResponseBody};

pub(super) type LoggedResponse = Result<Response<CountedBody>, Infallible>;

/// Waits for a response, and keeps its entry until its body has ended or its client has disconnected.
pub(super) async fn follow(
    entry: Arc<PendingLine>,
    response: impl Future<Output = LoggedResponse>,
) -> LoggedResponse {
    let mut response = entry.scope(response).await?;
    entry.update(|line| line.sent_status = Some(response.status().as_u16()));
    let counted = response.body_mut();
    let body = take(&mut counted.body);
    counted.body = ResponseBody::Logged(Box::pin(LoggedBody { body, entry }));
    Ok(response)
}

fn take(body: &mut ResponseBody) -> ResponseBody {
    std::mem::replace(body, Bytes::new().into())
}

/// Measures a body. A stream records its result while it is polled or dropped.
struct LoggedBody {
    body: ResponseBody,
    entry: Arc<PendingLine>,
}

impl Body for LoggedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { body, entry } = self.get_mut();
        let frame = ready!(entry.enter(|| Pin::new(body).poll_frame(context)));
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            entry.update(|line| {
                line.response_bytes += data.len() as u64;
                if data != KEEP_ALIVE_COMMENT {
                    line.first_byte.get_or_insert_with(|| entry.elapsed());
                }
            });
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for LoggedBody {
    fn drop(&mut self) {
        self.entry.enter(|| drop(take(&mut self.body)));
    }
}
