//! Converts the heads of requests and responses to their stored form, which later releases must still read. Pure.
//!
//! The first line of a request has the address of the peer and the target, which is absolute if the route has a host. That of a response has its exception, if any,
//! which no release sends to clients. Each further line is a header.

use std::borrow::Cow;
use std::net::IpAddr;

use bytes::Bytes;
use hyper::header::{CONTENT_LENGTH, DATE, HeaderName, HeaderValue};
use hyper::{HeaderMap, StatusCode, Uri};
use mosec_jobs::{JobResponse, Message};

use crate::http::response::HttpResponse;

/// Returns the stored target of a request. `host`: that of its route.
pub(super) fn encode_target<'a>(host: Option<&str>, uri: &'a Uri) -> Cow<'a, str> {
    let target = uri.path_and_query().map_or("/", |target| target.as_str());
    match host {
        Some(host) => format!("http://{host}{target}").into(),
        None => target.into(),
    }
}

pub(super) fn encode_request(peer: IpAddr, target: &str, headers: &HeaderMap) -> Bytes {
    encode(format!("{peer} {target}"), headers)
}

pub(super) fn decode_target(head: &[u8]) -> Option<(IpAddr, Uri)> {
    let line = head.split(|&byte| byte == b'\n').next()?;
    let (peer, target) = std::str::from_utf8(line).ok()?.split_once(' ')?;
    Some((peer.parse().ok()?, target.parse().ok()?))
}

/// Converts a response that is not a stream. If its body is already in the store, its extensions have the message.
pub(super) fn encode_response(mut response: HttpResponse) -> JobResponse {
    JobResponse {
        code: response.status().as_u16(),
        message: response.extensions_mut().remove().unwrap_or_else(|| Message {
            head: encode_response_head(response.headers_mut()),
            body: response.body().full_bytes().cloned().unwrap_or_default(),
        }),
    }
}

pub(super) fn encode_response_head(headers: &mut HeaderMap) -> Bytes {
    headers.remove(CONTENT_LENGTH);
    headers.remove(DATE);
    encode(String::new(), headers)
}

pub(super) fn decode_response(stored: JobResponse) -> HttpResponse {
    let mut response = HttpResponse::new(stored.message.body.into());
    *response.status_mut() = StatusCode::from_u16(stored.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    *response.headers_mut() = decode_headers(&stored.message.head);
    response
}

pub(super) fn decode_headers(head: &[u8]) -> HeaderMap {
    let header = |line: &[u8]| {
        let (name, value) = line.split_at(memchr::memchr(b':', line)?);
        Some((
            HeaderName::from_bytes(name).ok()?,
            HeaderValue::from_bytes(&value[1..]).ok()?,
        ))
    };
    head.split(|&byte| byte == b'\n')
        .skip(1)
        .filter_map(header)
        .collect()
}

fn encode(first_line: String, headers: &HeaderMap) -> Bytes {
    let mut head = first_line.into_bytes();
    for (name, value) in headers {
        for part in [b"\n", name.as_str().as_bytes(), b":", value.as_bytes()] {
            head.extend_from_slice(part);
        }
    }
    head.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_head_keeps_repeated_empty_and_binary_values() {
        let stored: &[u8] = b"::1 /a%20b?c=d\nx:1:2\nx:\ny:\xff";
        let ((peer, target), headers) = (decode_target(stored).unwrap(), decode_headers(stored));
        assert_eq!((target.query(), headers.len()), (Some("c=d"), 3));
        assert_eq!(encode_request(peer, &target.to_string(), &headers), stored);
    }
}
