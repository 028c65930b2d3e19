//! Changes the JSON in an engine's response while it passes: each event of a stream, or else the whole body.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH};
use mosec_dispatch::json;

use super::response::{self, HttpResponse};
use super::response_body::{BodyError, ResponseBody};

/// Larger messages pass unchanged. This is enough for a response with several images.
const MAX_MESSAGE_BYTES: usize = 16 << 20;
const EVENT_ENDS: [&[u8]; 3] = [b"\n\n", b"\n\r\n", b"\r\r"];

/// Decides about the changes.
pub(crate) trait Editor: Send + Unpin + 'static {
    /// Writes the new form of a message to `out`. `json` has the JSON of the message at the same positions.
    fn edit(&mut self, message: &[u8], json: &[u8], out: &mut Vec<u8>);

    /// Writes the messages that the editor has held back.
    fn flush(&mut self, _out: &mut Vec<u8>) {}
}

/// Applies an editor to a successful response.
pub(crate) fn edit(mut response: HttpResponse, editor: impl Editor) -> HttpResponse {
    let is_readable = !response.headers().contains_key(CONTENT_ENCODING);
    if !is_readable || !response.status().is_success() || response.body().is_end_stream() {
        return response;
    }
    response.headers_mut().remove(CONTENT_LENGTH);
    let messages = Messages::new(editor, response::has_events(&response));
    response.map(|source| {
        ResponseBody::Tunnel(Box::pin(EditedBody {
            source,
            messages,
            end: None,
        }))
    })
}

/// Splits a body into messages for an editor.
pub(crate) struct Messages<E> {
    editor: E,
    has_events: bool,
    incomplete: Vec<u8>,
}

impl<E: Editor> Messages<E> {
    pub(crate) fn new(editor: E, has_events: bool) -> Self {
        Self {
            editor,
            has_events,
            incomplete: Vec::new(),
        }
    }

    /// Returns the data that the client can get now.
    pub(crate) fn push(&mut self, mut data: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        while self.has_events
            && let Some(at) = memchr::memchr2(b'\n', b'\r', data)
        {
            self.incomplete.extend_from_slice(&data[..=at]);
            data = &data[at + 1..];
            if EVENT_ENDS.iter().any(|end| self.incomplete.ends_with(end)) {
                self.end_message(&mut out);
            }
        }
        self.incomplete.extend_from_slice(data);
        if self.incomplete.len() > MAX_MESSAGE_BYTES {
            self.editor.flush(&mut out);
            out.append(&mut self.incomplete);
        }
        out
    }

    /// Returns the remaining data.
    pub(crate) fn finish(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        self.end_message(&mut out);
        self.editor.flush(&mut out);
        out
    }

    fn end_message(&mut self, out: &mut Vec<u8>) {
        let message = std::mem::take(&mut self.incomplete);
        let data = self.has_events.then(|| data_of(&message));
        self.editor.edit(
            &message,
            &json::to_standard(data.as_ref().unwrap_or(&message)),
            out,
        );
    }
}

/// Returns an event with spaces in place of everything except its data.
fn data_of(event: &[u8]) -> Vec<u8> {
    const FIELD: &[u8] = b"data:";
    let mut data = event.to_vec();
    for line in data.split_mut(|byte| b"\r\n".contains(byte)) {
        let length = if line.starts_with(FIELD) {
            FIELD.len()
        } else {
            line.len()
        };
        line[..length].fill(b' ');
    }
    data
}

type NextFrame = Option<Result<Frame<Bytes>, BodyError>>;

struct EditedBody<E> {
    source: ResponseBody,
    messages: Messages<E>,
    /// Set when the data has ended. Has the trailers or the error that follow.
    end: Option<NextFrame>,
}

/// Keeps its source alive, because a broken response delays its error until all its data has been dropped.
struct EditedData {
    data: Vec<u8>,
    _source: Option<Bytes>,
}

impl AsRef<[u8]> for EditedData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl<E: Editor> Body for EditedBody<E> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<NextFrame> {
        loop {
            if let Some(end) = &mut self.end {
                return Poll::Ready(end.take());
            }
            let next = ready!(Pin::new(&mut self.source).poll_frame(context));
            let source = next
                .as_ref()
                .and_then(|frame| frame.as_ref().ok()?.data_ref().cloned());
            let data = match &source {
                Some(data) => self.messages.push(data),
                None => {
                    self.end = Some(next);
                    self.messages.finish()
                }
            };
            if !data.is_empty() {
                let data = Bytes::from_owner(EditedData {
                    data,
                    _source: source,
                });
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
        }
    }
}
