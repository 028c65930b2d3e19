//! Parses and changes the body of a request after it has been read.

use bytes::Bytes;
use hyper::header::CONTENT_LENGTH;
use mosec_dispatch::json::{self, Edit, Object};
use mosec_types::ErrorCode;

use super::inbound::Inbound;
use crate::http::request_body::RequestBody;
use crate::limits::body_memory::MemoryPermit;
use crate::shared::Shared;

/// Larger bodies are parsed on another thread, so that they do not delay other connections.
const MAX_INLINE_BYTES: usize = 128 * 1024;

pub(crate) async fn run<T: Send + 'static>(
    body: Bytes,
    work: impl FnOnce(&[u8]) -> T + Send + 'static,
) -> Result<T, ErrorCode> {
    if body.len() <= MAX_INLINE_BYTES {
        return Ok(work(&body));
    }
    mosec_tasks::spawn_blocking(move || work(&body))
        .await
        .map_err(|_| ErrorCode::Internal)
}

/// Changes the body of a request if it has been read and is a JSON object. Returns the second result of `decide`.
pub(super) async fn edit<T: Send + 'static>(
    shared: &Shared,
    request: &mut Inbound,
    decide: fn(&Object<'_>) -> Option<(Edit, T)>,
) -> Result<Option<T>, ErrorCode> {
    let decide = move |body: &[u8]| {
        let (edit, result) = decide(&Object::parse(&json::to_standard(body))?)?;
        Some((vec![edit], result))
    };
    edit_bytes(shared, request, decide).await
}

/// Same as [`edit`], for any body.
pub(super) async fn edit_bytes<T: Send + 'static>(
    shared: &Shared,
    request: &mut Inbound,
    decide: impl FnOnce(&[u8]) -> Option<(Vec<Edit>, T)> + Send + 'static,
) -> Result<Option<T>, ErrorCode> {
    let Some(body) = request.body.bytes().cloned() else {
        return Ok(None);
    };
    let Some((edits, result)) = run(body.clone(), decide).await? else {
        return Ok(None);
    };
    let mut permit = MemoryPermit::default();
    let added: usize = edits.iter().map(|edit| edit.1.len()).sum();
    shared.body_memory.grow(&mut permit, body.len() + added).await?;
    let edited = run(body, |body| json::apply(body, edits)).await?;
    if let Some(length) = request.head.headers.get_mut(CONTENT_LENGTH) {
        *length = edited.len().into();
    }
    request.body = RequestBody::Read(permit.attach_to(edited.into()));
    Ok(Some(result))
}
