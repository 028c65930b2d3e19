//! Streams the file in a form to the store.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use mosec_jobs::bulk::{File, Upload};
use mosec_types::ErrorCode;
use multer::{Constraints, Field, Multipart, SizeLimit};
use tokio::time::Instant;

use super::call::{BulkError, BulkRequest, BulkResult, respond};
use super::files;
use crate::config::{Config, MIN_BODY_RATE};
use crate::http::request_body::RequestBody;
use crate::limits::body_memory::MemoryPermit;
use crate::request::inbound::Inbound;

const MAX_FILE_BYTES: u64 = 1 << 30;
const TOO_LARGE: BulkError = BulkError::TooLarge("the file is larger than the limit of 1 GiB: split it");
const MAX_FIELD_BYTES: u64 = 1024;
/// Limit for received bytes that were not passed on as the file, because the parser has none for boundaries and headers.
const MAX_OTHER_BYTES: usize = 4 << 20;
/// The chunk that an upload collects for the store.
const RESERVED_BYTES: u64 = 1 << 20;
const MAX_NAME_CHARS: usize = 255;
const USAGE: &str = "send a form, as with `curl -F purpose=batch -F file=@requests.jsonl`";

pub(super) async fn receive(call: &BulkRequest<'_>, request: &mut Inbound) -> BulkResult {
    let shared = call.shared;
    if !call.has_routes() {
        return Err(BulkError::Invalid(
            "no route takes batches: give one the setting `jobs`".into(),
        ));
    }
    call.caller.may_upload(shared)?;
    let _permits = (
        call.caller.admit(shared).await?,
        shared
            .clients
            .admit_upload(request.sender.peer, &request.head.headers)?,
    );
    let mime = request
        .head
        .headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let boundary = multer::parse_boundary(mime.unwrap_or_default())
        .map_err(|_| invalid("the body is not multipart/form-data"))?;
    let declared = request.body.length();
    if declared > Some(MAX_FILE_BYTES + MAX_OTHER_BYTES as u64) {
        return Err(TOO_LARGE);
    }
    let mut memory = MemoryPermit::default();
    let reserved = declared.unwrap_or(u64::MAX).min(RESERVED_BYTES);
    shared.body_memory.grow(&mut memory, reserved as usize).await?;
    let upload = call.store.upload(&call.owner, declared.unwrap_or(0)).await?;
    let limits = SizeLimit::new()
        .per_field(MAX_FIELD_BYTES)
        .for_field("file", MAX_FILE_BYTES);
    let other_bytes = AtomicUsize::new(0);
    let RequestBody::Arriving(body) = &mut request.body else {
        // No earlier step reads the body of an upload.
        return Err(ErrorCode::Internal.into());
    };
    let frames = frames(body, &shared.config, &other_bytes);
    let form = Multipart::with_constraints(frames, boundary, Constraints::new().size_limit(limits));
    let file = read_form(form, upload, &other_bytes).await?;
    Ok(respond(&files::describe(&file)))
}

async fn read_form(
    mut form: Multipart<'_>,
    mut upload: Upload,
    other_bytes: &AtomicUsize,
) -> Result<File, BulkError> {
    let mut name = None;
    let mut seconds = None;
    while let Some(mut field) = form.next_field().await? {
        match field.name().unwrap_or_default() {
            "file" if name.is_some() => return Err(invalid("the form has several files")),
            "file" => {
                let file_name =
                    file_name(&field).ok_or_else(|| invalid("the field `file` is text, not a file"))?;
                name = Some(format!("{file_name:.MAX_NAME_CHARS$}"));
                while let Some(data) = field.chunk().await? {
                    other_bytes.fetch_sub(data.len(), Ordering::Relaxed);
                    upload.write(&data).await?;
                }
            }
            "purpose" => match field.text().await?.trim() {
                "batch" => {}
                other => return Err(BulkError::Invalid(format!("purpose is {other:?}: use \"batch\""))),
            },
            "expires_after[seconds]" => seconds = Some(field.text().await?),
            _ => {}
        }
    }
    let name = name.ok_or_else(|| invalid("the field `file` is missing"))?;
    let file = upload
        .finish(&name, files::keep("expires_after", seconds)?)
        .await?;
    Ok(file.ok_or(ErrorCode::BodyUnreadable)?)
}

/// Has a default for names that the parser cannot read, such as those that curl sends in a code page of Windows.
fn file_name<'a>(field: &'a Field<'_>) -> Option<&'a str> {
    field.file_name().or_else(|| {
        let header = String::from_utf8_lossy(field.headers().get(CONTENT_DISPOSITION)?.as_bytes());
        header.contains("filename").then_some("upload")
    })
}

/// Returns the data of a body, with the timeouts of all bodies.
fn frames<'a>(
    body: &'a mut Incoming,
    config: &'a Config,
    other_bytes: &'a AtomicUsize,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'a {
    let started = Instant::now();
    stream::try_unfold((body, 0), move |(body, received): (_, u64)| async move {
        // The parser would buffer frames for as long as they are ready.
        tokio::task::yield_now().await;
        let deadline = started + config.body_timeout + Duration::from_secs(received / MIN_BODY_RATE);
        let next = tokio::time::timeout_at(
            deadline.min(Instant::now() + config.body_idle_timeout),
            body.frame(),
        )
        .await;
        let Some(frame) = next.map_err(|_| io::Error::other("it arrives too slowly"))? else {
            return Ok(None);
        };
        let data = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        if other_bytes.fetch_add(data.len(), Ordering::Relaxed) > MAX_OTHER_BYTES {
            return Err(io::Error::other("too much of it is outside the field `file`"));
        }
        let received = received + data.len() as u64;
        Ok(Some((data, (body, received))))
    })
}

fn invalid(problem: &str) -> BulkError {
    BulkError::Invalid(format!("{problem}: {USAGE}"))
}

impl From<multer::Error> for BulkError {
    fn from(error: multer::Error) -> Self {
        match error {
            multer::Error::FieldSizeExceeded {
                limit: MAX_FILE_BYTES,
                ..
            } => TOO_LARGE,
            multer::Error::StreamReadFailed(cause) => Self::Invalid(format!("cannot read the form: {cause}")),
            error => invalid(&format!("cannot read the form ({error})")),
        }
    }
}
