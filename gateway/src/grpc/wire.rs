//! The form of gRPC in HTTP/2: the prefix of a message, its compression, the timeout and the status.

use std::io::Read;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use flate2::bufread::{GzDecoder, ZlibDecoder};
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Frame;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{HeaderMap, StatusCode};
use mosec_types::ErrorCode;
use mosec_types::text::first_bytes;
use prost::Message;
use tonic::{Code, Status};

use super::messages::InferResponse;
use crate::access_log;
use crate::http::compression::ContentCoding;
use crate::http::errors::{self, X_SHOULD_RETRY};
use crate::http::hint;
use crate::http::response::{self, HttpResponse};
use crate::http::response_body::{MAX_UNWATCHED_BYTES, ResponseBody};
use crate::limits::body_memory::MemoryPermit;
use crate::request::inbound::Inbound;
use crate::request::receive;
use crate::shared::Shared;

pub(super) const MIME: &str = "application/grpc";
pub(super) const STATUS: HeaderName = HeaderName::from_static("grpc-status");
pub(super) const ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
/// A flag for compression, and the length of the message.
const PREFIX_BYTES: usize = 5;
/// The field `raw_output_contents` has the number 6, and a length.
const RAW_OUTPUT_KEY: u8 = (6 << 3) | 2;
/// For a smaller tensor, a copy is cheaper than a further frame.
const MIN_TAIL_BYTES: usize = 64 * 1024;
/// Clients accept 8 KiB of metadata, and the encoding can triple a text.
const MAX_TEXT_BYTES: usize = 2048;

/// The error of a call, as a client of HTTP would get it.
pub(super) struct GrpcError(pub(super) Box<HttpResponse>);

impl GrpcError {
    pub(super) fn new(code: ErrorCode, text: impl Into<Bytes>) -> Self {
        access_log::record(|line| line.error = Some(code.name()));
        Self(Box::new(errors::text_response(code, Some(text.into()))))
    }
}

impl From<ErrorCode> for GrpcError {
    fn from(code: ErrorCode) -> Self {
        Self::new(code, code.text())
    }
}

impl From<String> for GrpcError {
    fn from(text: String) -> Self {
        Self::new(ErrorCode::BadRequest, text)
    }
}

/// Returns the value of `grpc-timeout`, such as `250m`.
pub(super) fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at(text.len().checked_sub(1)?);
    let nanos = [
        1,
        1_000,
        1_000_000,
        1_000_000_000,
        60_000_000_000,
        3_600_000_000_000,
    ]["numSMH".find(unit)?];
    Some(Duration::from_nanos(
        number.parse::<u64>().ok()?.saturating_mul(nanos),
    ))
}

/// Returns the compressions that [`read`] accepts.
pub(super) fn accepted_encodings(shared: &Shared) -> HeaderValue {
    HeaderValue::from_static(match shared.compressor {
        Some(_) => "identity,deflate,gzip",
        None => "identity",
    })
}

/// Reads the only message of a call, within the limits for all bodies.
///
/// `describe_limit`: gets the start of a message that is too large, which may be empty, and explains its limit.
pub(super) async fn read(
    shared: &Shared,
    request: &mut Inbound,
    max_bytes: u64,
    describe_limit: impl Fn(&[u8]) -> String,
    permit: &mut MemoryPermit,
) -> Result<Bytes, GrpcError> {
    let encoding = request.head.headers.get("grpc-encoding");
    let coding = match encoding.map(HeaderValue::as_bytes) {
        Some(b"gzip") => Some(ContentCoding::Gzip),
        Some(b"deflate") => Some(ContentCoding::Deflate),
        _ => None,
    };
    let explain = |code: ErrorCode, body: &[u8]| match code {
        ErrorCode::BodyTooLarge => {
            let limit = describe_limit(&start_of_message(body, coding));
            GrpcError::new(code, format!("{}: {limit}", code.text()))
        }
        _ => code.into(),
    };
    let limit = usize::try_from(max_bytes).unwrap_or(usize::MAX);
    let with_prefix = limit.saturating_add(PREFIX_BYTES);
    let mut start = Vec::new();
    let body = receive::read(
        shared,
        request,
        with_prefix,
        None,
        permit,
        Some(&mut start),
        || Ok(()),
    )
    .await;
    let body = body.map_err(|code| explain(code, &start))?.to_bytes();
    request.body = Default::default();
    let is_compressed = match body.split_first_chunk::<PREFIX_BYTES>() {
        Some((&[flag @ (0 | 1), a, b, c, d], rest))
            if u32::from_be_bytes([a, b, c, d]) as usize == rest.len() =>
        {
            flag == 1
        }
        _ => return Err("expected exactly one gRPC message".to_owned().into()),
    };
    let message = body.slice(PREFIX_BYTES..);
    if !is_compressed {
        return Ok(message);
    }
    let Some((compressor, coding)) = shared.compressor.as_ref().zip(coding) else {
        return Err(GrpcError::new(
            ErrorCode::UnsupportedCoding,
            hint::COMPRESSED_TENSORS,
        ));
    };
    let plain = compressor.decompress_request(coding, message, limit, &shared.body_memory, permit);
    plain.await.map_err(|code| explain(code, &body))
}

/// Returns the first bytes of the message in a body that may be incomplete.
fn start_of_message(body: &[u8], coding: Option<ContentCoding>) -> Vec<u8> {
    /// Enough for the name of a model.
    const BYTES: u64 = 1024;
    let Some(([flag, ..], message)) = body.split_first_chunk::<PREFIX_BYTES>() else {
        return Vec::new();
    };
    let reader: Box<dyn Read> = match (flag, coding) {
        (0, _) => Box::new(message),
        (_, Some(ContentCoding::Gzip)) => Box::new(GzDecoder::new(message)),
        _ => Box::new(ZlibDecoder::new(message)),
    };
    let mut start = Vec::new();
    // The bytes before an error are kept.
    let _ = reader.take(BYTES).read_to_end(&mut start);
    start
}

/// Creates the response of a call that has succeeded. The headers become its metadata.
pub(super) fn respond(message: &impl Message, headers: HeaderMap) -> Result<HttpResponse, GrpcError> {
    respond_with_tail(message, &[], Bytes::new(), headers)
}

/// Like [`respond`], but does not copy the last tensor if it is the only large part. A stream watches only one for a stall.
pub(super) fn respond_with_tensors(
    mut message: InferResponse,
    headers: HeaderMap,
) -> Result<HttpResponse, GrpcError> {
    let length = message.encoded_len() + PREFIX_BYTES;
    let is_tail =
        |last: &mut Bytes| last.len() >= MIN_TAIL_BYTES && length - last.len() <= MAX_UNWATCHED_BYTES;
    let Some(tail) = message.raw_output_contents.pop_if(is_tail) else {
        return respond(&message, headers);
    };
    let mut field = vec![RAW_OUTPUT_KEY];
    prost::encode_length_delimiter(tail.len(), &mut field).or(Err(ErrorCode::Internal))?;
    respond_with_tail(&message, &field, tail, headers)
}

/// `field`: the key and the length of a further field of the message, whose value is `tail`.
fn respond_with_tail(
    message: &impl Message,
    field: &[u8],
    tail: Bytes,
    mut headers: HeaderMap,
) -> Result<HttpResponse, GrpcError> {
    let length = message.encoded_len() + field.len();
    let mut body = Vec::with_capacity(PREFIX_BYTES + length);
    body.put_u8(0);
    body.put_u32(u32::try_from(length + tail.len()).or(Err(ErrorCode::Worker))?);
    message.encode(&mut body).or(Err(ErrorCode::Internal))?;
    body.extend_from_slice(field);
    let trailers = Frame::trailers(HeaderMap::from_iter([(STATUS, HeaderValue::from_static("0"))]));
    let frames = stream::iter([body.into(), tail])
        .flat_map(|piece| BodyStream::new(ResponseBody::from(piece)))
        .chain(stream::iter([Ok(trailers)]));
    let mut response = HttpResponse::new(ResponseBody::File(Box::pin(StreamBody::new(frames))));
    headers.remove(CONTENT_LENGTH);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(MIME));
    *response.headers_mut() = headers;
    Ok(response)
}

/// Converts the response for an error. The access log keeps its status.
pub(crate) fn to_status(response: HttpResponse) -> HttpResponse {
    let (mut head, body) = response.into_parts();
    let status = std::mem::replace(&mut head.status, StatusCode::OK).as_u16();
    access_log::record(|line| line.counted_status = line.counted_status.or(Some(status)));
    let code = match status {
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        408 | 504 => Code::DeadlineExceeded,
        413 | 429 | 507 => Code::ResourceExhausted,
        405 | 415 | 501 => Code::Unimplemented,
        400..=499 => Code::InvalidArgument,
        // Clients repeat a call after `UNAVAILABLE`.
        503 if head.headers.contains_key(X_SHOULD_RETRY) => Code::Aborted,
        502 | 503 => Code::Unavailable,
        _ => Code::Internal,
    };
    let text = errors::tensor_error_text(body.full_bytes().map_or(&[][..], |text| text));
    head.headers.remove(CONTENT_LENGTH);
    // This cannot fail, because it encodes the text.
    let _ = Status::new(code, first_bytes(&text, MAX_TEXT_BYTES)).add_header(&mut head.headers);
    response::with_content_type(
        HttpResponse::from_parts(head, Bytes::new().into()),
        HeaderValue::from_static(MIME),
    )
}
