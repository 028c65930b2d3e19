//! Turns the body of a stored request or result into a payload.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mosec_jobs::bulk::StoredBody;
use mosec_jobs::{Message, Store};
use mosec_link::{Payload, PayloadFile};

/// Returns the head and the body of a message, which may refer to a file.
pub(super) fn open<'a>(store: &Store, message: &'a Message) -> (&'a [u8], Payload) {
    match store.open_body(message) {
        Some((head, body)) => (head, Payload::File(Arc::new(StoredPayload(body)))),
        None => (&message.head, Payload::Bytes(message.body.clone())),
    }
}

#[derive(Debug)]
struct StoredPayload(StoredBody);

impl PayloadFile for StoredPayload {
    fn size(&self) -> usize {
        self.0.size()
    }

    fn read(self: Arc<Self>, offset: usize) -> BoxFuture<'static, io::Result<Bytes>> {
        Box::pin(async move { self.0.read(offset).await })
    }
}
