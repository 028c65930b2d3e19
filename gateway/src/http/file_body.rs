//! Sends a large payload as the body of a response (ADR 87).

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::header::CONTENT_LENGTH;
use mosec_dispatch::Payload;
use mosec_dispatch::large::Pieces;
use mosec_link::PayloadFile;

use super::response::HttpResponse;
use super::response_body::{BodyError, ResponseBody};
use super::stall::ReadProgress;

/// Replaces the body. `guard` lives as long as it does. A job finds the file in the extensions of the response.
pub(crate) fn set(response: &mut HttpResponse, file: Payload, guard: impl Send + 'static) {
    response.headers_mut().insert(CONTENT_LENGTH, file.len().into());
    response.extensions_mut().insert(file.clone());
    let state = (Pieces::new(file), ReadProgress::watch(), guard);
    let frames = stream::try_unfold(state, |(mut pieces, progress, guard)| async move {
        let piece = pieces.next().await?;
        if let Some(progress) = &progress {
            progress.mark_unread();
        }
        Ok::<_, BodyError>(piece.map(|piece| (Frame::data(piece), (pieces, progress, guard))))
    });
    *response.body_mut() = ResponseBody::File(Box::pin(StreamBody::new(frames)));
}

/// Returns a file of the disk without its first bytes.
pub(crate) fn skip(file: Arc<dyn PayloadFile>, start: usize) -> Payload {
    Payload::File(Arc::new(Rest { file, start }))
}

#[derive(Debug)]
struct Rest {
    file: Arc<dyn PayloadFile>,
    start: usize,
}

impl PayloadFile for Rest {
    fn size(&self) -> usize {
        self.file.size() - self.start
    }

    fn read(self: Arc<Self>, offset: usize) -> BoxFuture<'static, io::Result<Bytes>> {
        self.file.clone().read(self.start + offset)
    }
}
