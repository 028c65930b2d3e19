//! Describes, downloads and deletes files.

use std::time::Duration;

use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::header::{CONTENT_LENGTH, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use mosec_jobs::bulk::File;
use serde_json::{Value, json};

use super::call::{BulkError, BulkRequest, BulkResult, respond, uncached};
use crate::http::response;
use crate::http::response_body::{BodyError, ResponseBody};
use crate::http::stall::ReadProgress;

const DEFAULT_KEEP: Duration = Duration::from_secs(7 * 86_400);
/// As in OpenAI's API.
const MAX_KEEP_SECONDS: u64 = 30 * 86_400;

pub(super) async fn retrieve(call: &BulkRequest<'_>, id: &str) -> BulkResult {
    let file = call
        .store
        .file(id, &call.owner)
        .await?
        .ok_or(BulkError::UnknownFile)?;
    Ok(respond(&describe(&file)))
}

pub(super) async fn delete(call: &BulkRequest<'_>, id: &str) -> BulkResult {
    // The deletion must still be tried, because it may free a full disk.
    if let Err(error) = call.store.keep_errors(id, &call.owner).await {
        tracing::warn!(%error, "cannot keep the errors of a deleted file for `mosectl jobs errors`");
    }
    if call.store.delete_file(id, &call.owner).await? {
        Ok(respond(&json!({"id": id, "object": "file", "deleted": true})))
    } else {
        Err(BulkError::UnknownFile)
    }
}

/// Streams a file. Its declared length lets the client notice if the stream breaks.
pub(super) async fn download(call: &BulkRequest<'_>, id: &str) -> BulkResult {
    let File { id, bytes, .. } = call
        .store
        .file(id, &call.owner)
        .await?
        .ok_or(BulkError::UnknownFile)?;
    let state = (call.store.clone(), id, ReadProgress::watch(), 0);
    let frames = stream::try_unfold(state, move |(store, id, progress, offset)| async move {
        if offset == bytes {
            return Ok(None);
        }
        let data = store.read_file(&id, offset).await?;
        if data.is_empty() {
            return Err(BodyError::from("the file was deleted during its download"));
        }
        if let Some(progress) = &progress {
            progress.mark_unread();
        }
        let offset = offset + data.len() as u64;
        Ok(Some((Frame::data(data), (store, id, progress, offset))))
    });
    let mut response = uncached(response::document("", "application/octet-stream"));
    *response.body_mut() = ResponseBody::Events(Box::pin(StreamBody::new(frames)));
    response.headers_mut().insert(CONTENT_LENGTH, bytes.into());
    response
        .headers_mut()
        .insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Ok(response)
}

pub(super) fn describe(file: &File) -> Value {
    json!({
        "id": file.id,
        "object": "file",
        "bytes": file.bytes,
        "created_at": file.created / 1000,
        "expires_at": file.expires / 1000,
        "filename": file.name,
        "purpose": file.purpose,
        "status": "processed",
        "status_details": null,
    })
}

/// Returns how long a file is kept, from the `seconds` of the parameter with this name.
pub(super) fn keep(name: &str, seconds: Option<String>) -> Result<Duration, BulkError> {
    let Some(seconds) = seconds else {
        return Ok(DEFAULT_KEEP);
    };
    match seconds.parse() {
        Ok(seconds @ 1..=MAX_KEEP_SECONDS) => Ok(Duration::from_secs(seconds)),
        _ => Err(BulkError::Invalid(format!(
            "{name}.seconds is {seconds:.60}: use a number from 1 to {MAX_KEEP_SECONDS}"
        ))),
    }
}
