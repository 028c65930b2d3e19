//! Hot path. Receives the body of a request. The request gets its place first, so that a draining gateway stores no bodies.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use hyper::Version;
use hyper::header::{CONTENT_ENCODING, EXPECT};
use mosec_dispatch::Payload;
use mosec_types::ErrorCode;

use super::inbound::Inbound;
use super::large;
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
) -> Result<Payload, ErrorCode> {
    let coding = match shared.compressor {
        Some(_) => ContentCoding::of_request(&request.head.headers),
        None => Ok(None),
    };
    if let Err(code) = coding.and_then(|_| shared.admission.enter(&mut request.permits)) {
        request.discard_body().await;
        return Err(code);
    }
    let coding = coding?;
    let mut memory = MemoryPermit::default();
    let sender = request.sender.queue_class();
    let check_admission = || {
        shared
            .router
            .check_admission(route, &sender)
            .inspect_err(|&code| {
                // The latency is zero, so that the time a slow client needs to send its body does not count.
                route.record_result(code, Duration::ZERO);
            })
    };
    let limit = max_bytes(route, coding.is_some());
    let dir = large::spool_dir(shared, route, request);
    let mut body = match read(shared, request, limit, dir, &mut memory, None, check_admission).await? {
        Payload::Bytes(body) => body,
        file => return Ok(file),
    };
    if let Some(coding) = coding {
        body = decompress(shared, route, coding, body, &mut memory).await?;
    }
    Ok(Payload::Bytes(memory.attach_to(body)))
}

/// Same as [`receive_body`], for a request that becomes a job. Its route may have a full queue or no replica.
pub(crate) async fn receive_job(
    shared: &Shared,
    route: &Route,
    request: &mut Inbound,
) -> Result<Payload, ErrorCode> {
    let coding = ContentCoding::of_request(&request.head.headers).transpose();
    let coding = coding.filter(|_| shared.compressor.is_some() && !route.is_engine());
    let dir = large::spool_dir(shared, route, request);
    let body = store_early(shared, request, max_bytes(route, coding.is_some()), dir).await?;
    let Some(coding) = coding.transpose()? else {
        return Ok(body);
    };
    let mut memory = MemoryPermit::default();
    let plain = decompress(shared, route, coding, body.to_bytes(), &mut memory).await?;
    let plain = memory.attach_to(plain);
    request.head.headers.remove(CONTENT_ENCODING);
    request.body = RequestBody::Read(plain.clone());
    Ok(Payload::Bytes(plain))
}

/// Reserves a place for a request that cannot be queued yet, and reads its body. The request keeps both for later steps, so
/// a gateway that begins to stop meanwhile still serves it.
pub(crate) async fn read_early(
    shared: &Shared,
    request: &mut Inbound,
    max_bytes: usize,
) -> Result<Bytes, ErrorCode> {
    Ok(store_early(shared, request, max_bytes, None).await?.to_bytes())
}

/// Same as [`read_early`], but a large body goes to a file in `spool_dir`.
pub(super) async fn store_early(
    shared: &Shared,
    request: &mut Inbound,
    max_bytes: usize,
    spool_dir: Option<&Path>,
) -> Result<Payload, ErrorCode> {
    if let Err(code) = shared.admission.reserve(&mut request.permits) {
        request.discard_body().await;
        return Err(code);
    }
    let mut memory = MemoryPermit::default();
    let body = read(
        shared,
        request,
        max_bytes,
        spool_dir,
        &mut memory,
        None,
        || Ok(()),
    )
    .await;
    request.head.headers.remove(EXPECT);
    let body = match body? {
        Payload::Bytes(body) => Payload::Bytes(memory.attach_to(body)),
        file => file,
    };
    request.body = body.clone().into();
    Ok(body)
}

/// Returns the limit for a body as it arrives. If a body cannot be compressed, its compressed form is slightly larger.
pub(super) fn max_bytes(route: &Route, is_compressed: bool) -> usize {
    let limit = usize::try_from(route.pipeline.max_request_bytes).unwrap_or(usize::MAX);
    limit.saturating_add(if is_compressed { limit / 1024 + 1024 } else { 0 })
}

/// Reads a body within the limits of its client. Unlike the other functions, it needs no place in the gateway.
pub(crate) async fn read(
    shared: &Shared,
    request: &mut Inbound,
    max_bytes: usize,
    spool_dir: Option<&Path>,
    permit: &mut MemoryPermit,
    rejected_start: Option<&mut Vec<u8>>,
    check_admission: impl Fn() -> Result<(), ErrorCode>,
) -> Result<Payload, ErrorCode> {
    let Inbound {
        head, body, sender, ..
    } = request;
    let body = match body {
        RequestBody::Arriving(body) => body,
        RequestBody::Read(body) => return Ok(Payload::Bytes(body.clone())),
        RequestBody::File(file) if spool_dir.is_some() => return Ok(Payload::File(file.clone())),
        RequestBody::File(file) => return Box::pin(large::load(shared, Payload::File(file.clone()))).await,
    };
    let reader = BodyReader {
        body,
        memory: &shared.body_memory,
        permit,
        max_bytes,
        spool_dir,
        config: &shared.config,
        expects_continue: head.headers.contains_key(EXPECT),
        blocks_next_request: head.version <= Version::HTTP_11,
        rejected_start,
    };
    let admit_upload = || shared.clients.admit_upload(sender.peer, &head.headers);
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
