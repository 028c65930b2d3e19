//! Hot path. Receives the body of a request. The request gets its place first, so that a draining gateway stores no bodies.

use std::time::Duration;

use bytes::Bytes;
use hyper::Version;
use hyper::header::{CONTENT_ENCODING, EXPECT};
use mosec_types::ErrorCode;

use super::inbound::Inbound;
use crate::http::compression::ContentCoding;
use crate::http::request_body::{BodyReader, RequestBody};
use crate::limits::body_memory::MemoryPermit;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Returns the decompressed body of a request that is about to be queued. Its memory stays reserved as long as it exists.
pub(super) async fn receive_body(
    shared: &Shared,
    route: &Route,
    request: &mut Inbound,
) -> Result<Bytes, ErrorCode> {
    let coding = match shared.compressor {
        Some(_) => ContentCoding::of_request(&request.head.headers),
        None => Ok(None),
    };
    if let Err(code) = coding.and_then(|_| shared.admission.enter(&mut request.permits)) {
        request.discard_body().await;
        return Err(code);
    }
    let (coding, mut memory) = (coding?, MemoryPermit::default());
    let origin = request.origin.for_queues();
    let check_admission = || {
        shared
            .router
            .check_admission(route, &origin)
            .inspect_err(|&code| {
                // The latency is zero, so that the time a slow client needs to send its body does not count.
                route.record_result(code, Duration::ZERO);
            })
    };
    let limit = max_bytes(route, coding.is_some());
    let mut body = read(shared, request, limit, &mut memory, check_admission).await?;
    if let Some(coding) = coding {
        body = decompress(shared, route, coding, body, &mut memory).await?;
    }
    Ok(memory.attach_to(body))
}

/// Same as [`receive_body`], for a request that becomes a job. Its route may have a full queue or no replica.
pub(crate) async fn receive_job(
    shared: &Shared,
    route: &Route,
    request: &mut Inbound,
) -> Result<Bytes, ErrorCode> {
    let coding = ContentCoding::of_request(&request.head.headers).transpose();
    let coding = coding.filter(|_| shared.compressor.is_some() && !route.is_engine());
    let body = read_early(shared, request, max_bytes(route, coding.is_some())).await?;
    let Some(coding) = coding.transpose()? else {
        return Ok(body);
    };
    let mut memory = MemoryPermit::default();
    let plain = decompress(shared, route, coding, body, &mut memory).await?;
    let plain = memory.attach_to(plain);
    request.head.headers.remove(CONTENT_ENCODING);
    request.body = RequestBody::Read(plain.clone());
    Ok(plain)
}

/// Reserves a place for a request that cannot be queued yet, and reads its body. The request keeps both for later steps, so
/// a gateway that begins to stop meanwhile still serves it.
pub(crate) async fn read_early(
    shared: &Shared,
    request: &mut Inbound,
    max_bytes: usize,
) -> Result<Bytes, ErrorCode> {
    if let Err(code) = shared.admission.reserve(&mut request.permits) {
        request.discard_body().await;
        return Err(code);
    }
    let mut memory = MemoryPermit::default();
    let body = read(shared, request, max_bytes, &mut memory, || Ok(())).await;
    request.head.headers.remove(EXPECT);
    let body = memory.attach_to(body?);
    request.body = RequestBody::Read(body.clone());
    Ok(body)
}

/// Returns the limit for a body as it arrives. If a body cannot be compressed, its compressed form is slightly larger.
pub(super) fn max_bytes(route: &Route, is_compressed: bool) -> usize {
    let limit = usize::try_from(route.pipeline.max_request_bytes).unwrap_or(usize::MAX);
    limit.saturating_add(if is_compressed { limit / 1024 + 1024 } else { 0 })
}

async fn read(
    shared: &Shared,
    request: &mut Inbound,
    max_bytes: usize,
    permit: &mut MemoryPermit,
    check_admission: impl Fn() -> Result<(), ErrorCode>,
) -> Result<Bytes, ErrorCode> {
    let Inbound {
        head, body, origin, ..
    } = request;
    let body = match body {
        RequestBody::Arriving(body) => body,
        RequestBody::Read(body) => return Ok(body.clone()),
    };
    let reader = BodyReader {
        body,
        memory: &shared.body_memory,
        permit,
        max_bytes,
        config: &shared.config,
        expects_continue: head.headers.contains_key(EXPECT),
        blocks_next_request: head.version <= Version::HTTP_11,
    };
    let admit_upload = || shared.clients.admit_upload(origin.peer, &head.headers);
    reader.read(check_admission, admit_upload).await
}

async fn decompress(
    shared: &Shared,
    route: &Route,
    coding: ContentCoding,
    body: Bytes,
    permit: &mut MemoryPermit,
) -> Result<Bytes, ErrorCode> {
    // An empty body is not compressed, whatever its header says.
    let Some(compressor) = shared.compressor.as_ref().filter(|_| !body.is_empty()) else {
        return Ok(body);
    };
    compressor
        .decompress_request(coding, body, max_bytes(route, false), &shared.body_memory, permit)
        .await
}
