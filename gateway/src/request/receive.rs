//! Hot path. Admits a request and receives its body.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::EXPECT;
use hyper::http::request::Parts;
use hyper::{Request as HttpRequest, Version};
use mosec_types::ErrorCode;

use crate::http::compression::ContentCoding;
use crate::http::request_body::{BodyReader, ReadBody};
use crate::limits::admission::RequestPermit;
use crate::limits::body_memory::MemoryPermit;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Admits a request, reads its body and decompresses it. `memory_permit` then covers the memory of the body.
pub(super) async fn receive_body(
    shared: &Shared,
    route: &Route,
    client: IpAddr,
    parts: &Parts,
    incoming: &mut Incoming,
    memory_permit: &mut MemoryPermit,
) -> Result<(RequestPermit, Bytes), ErrorCode> {
    let compression = match &shared.compressor {
        Some(compressor) => {
            ContentCoding::of_request(&parts.headers).map(|coding| Some((compressor, coding?)))
        }
        None => Ok(None),
    };
    let max_bytes = usize::try_from(route.pipeline.max_request_bytes).unwrap_or(usize::MAX);
    let reader = BodyReader {
        body: incoming,
        memory: &shared.body_memory,
        permit: &mut *memory_permit,
        max_bytes: match compression {
            Ok(None) => max_bytes,
            _ => max_compressed_bytes(max_bytes),
        },
        config: &shared.config,
        expects_continue: parts.headers.contains_key(EXPECT),
        blocks_next_request: parts.version <= Version::HTTP_11,
    };
    let compression = match compression {
        Ok(compression) => compression,
        Err(code) => {
            reader.discard().await;
            return Err(code);
        }
    };
    // Admission comes first, so that a draining gateway does not store bodies.
    let Some(request_permit) = shared.admission.admit(&parts.extensions) else {
        reader.discard().await;
        return Err(ErrorCode::Draining);
    };
    let check_admission = || {
        shared.router.check_admission(route).inspect_err(|&code| {
            // The latency is zero, so that the time a slow client needs to send its body does not count.
            route.record_result(code, Duration::ZERO);
        })
    };
    let admit_upload = || shared.clients.admit_upload(client, &parts.headers);
    let mut body = if let Some(ReadBody(body)) = parts.extensions.get() {
        body.clone()
    } else {
        reader.read(check_admission, admit_upload).await?
    };
    // An empty body is not compressed, whatever its header says.
    if let Some((compressor, coding)) = compression.filter(|_| !body.is_empty()) {
        let memory = &shared.body_memory;
        body = compressor
            .decompress_request(coding, body, max_bytes, memory, memory_permit)
            .await?;
    }
    Ok((request_permit, body))
}

/// The limit applies to the decompressed body. If a body cannot be compressed, its compressed form is slightly larger.
pub(super) fn max_compressed_bytes(max_bytes: usize) -> usize {
    max_bytes.saturating_add(max_bytes / 1024 + 1024)
}

/// Reads the whole body of a request that cannot be queued yet. Its memory stays reserved as long as the result exists.
pub(crate) async fn read_early(
    shared: &Shared,
    client: IpAddr,
    http: &mut HttpRequest<Incoming>,
    max_bytes: usize,
) -> Result<Bytes, ErrorCode> {
    if let Some(ReadBody(body)) = http.extensions().get() {
        return Ok(body.clone());
    }
    // A request cannot lend its headers and its body at the same time.
    let mut headers = std::mem::take(http.headers_mut());
    let mut permit = MemoryPermit::default();
    let reader = BodyReader {
        expects_continue: headers.remove(EXPECT).is_some(),
        blocks_next_request: http.version() <= Version::HTTP_11,
        body: http.body_mut(),
        memory: &shared.body_memory,
        permit: &mut permit,
        max_bytes,
        config: &shared.config,
    };
    let result = reader
        .read(|| Ok(()), || shared.clients.admit_upload(client, &headers))
        .await;
    *http.headers_mut() = headers;
    Ok(permit.attach_to(result?))
}
