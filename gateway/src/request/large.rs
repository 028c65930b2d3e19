//! Decides which request bodies may stay outside of memory (ADR 87).

use std::path::Path;

use hyper::HeaderMap;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE};
use mosec_dispatch::Payload;
use mosec_dispatch::large::Pieces;
use mosec_types::ErrorCode;

use super::inbound::Inbound;
use crate::http::request_body::RequestBody;
use crate::limits::body_memory::MemoryPermit;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Starts of the content types that are not JSON. Any other may be, because `curl -d` calls JSON a form.
const FILE_TYPES: [&str; 5] = [
    "multipart/",
    "video/",
    "audio/",
    "image/",
    "application/octet-stream",
];

/// Returns the directory for the body of a request, unless the body must be in memory.
#[inline]
pub(super) fn spool_dir<'a>(shared: &'a Shared, route: &Route, request: &Inbound) -> Option<&'a Path> {
    let dir = shared.config.spool_dir.as_deref();
    // A revision with a higher limit may have accepted the file.
    let is_allowed = route.pipeline.has_large_payloads() || matches!(request.body, RequestBody::File(_));
    dir.filter(|_| is_allowed && !needs_content(shared, route, &request.head.headers))
}

fn needs_content(shared: &Shared, route: &Route, headers: &HeaderMap) -> bool {
    let mime = headers.get(CONTENT_TYPE).map_or(&[][..], |mime| mime.as_bytes());
    let needs_stream_field = route.has_connections()
        && route.last_stage != route.first_stage.stage
        && !FILE_TYPES.iter().any(|start| mime.starts_with(start.as_bytes()));
    let is_compressed = shared.compressor.is_some() && headers.contains_key(CONTENT_ENCODING);
    route.is_engine() || needs_stream_field || is_compressed
}

/// Reads a file into memory.
pub(super) async fn load(shared: &Shared, file: Payload) -> Result<Payload, ErrorCode> {
    let mut permit = MemoryPermit::default();
    shared.job_memory.grow(&mut permit, file.len()).await?;
    let mut body = Vec::with_capacity(file.len());
    // A job is sent again after this error.
    Pieces::new(file)
        .write_to(&mut body)
        .await
        .map_err(|_| ErrorCode::BodyMemory)?;
    Ok(Payload::Bytes(permit.attach_to(body.into())))
}
