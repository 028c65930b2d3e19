//! Responses whose status and headers a worker has chosen, with `Response` or `HTTPError`.
//!
//! Their code is [`ErrorCode::Response`]. The payload consists of a line with the status, a line `name:value` for each
//! header, an empty line and the body. Workers run user code, so the gateway checks all of it.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONTENT_LENGTH, HeaderName, HeaderValue};
use hyper::{HeaderMap, StatusCode};
use mosec_types::spec::MAX_HEADER_BYTES;
use mosec_types::{ErrorCode, RequestId};

use super::connection_headers::remove_connection_headers;
use super::errors::{self, ErrorFormat};
use super::response::{self, HttpResponse};
use crate::metrics::traffic::code_of_status;
use crate::routing::route::Route;

/// Maximum number of headers. Hyper has the same limit for the responses of engines.
const MAX_HEADERS: usize = 100;

/// A valid response of a worker.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct WorkerResponse {
    pub(crate) status: StatusCode,
    headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// Reason why the response of a worker cannot be sent.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidResponse {
    #[error("expected at most {MAX_HEADERS} headers with {MAX_HEADER_BYTES} bytes, and then an empty line")]
    Head,
    #[error("expected 200 to 599 as the status")]
    Status,
    #[error("header {0} has an invalid name or value")]
    Header(usize),
    #[error("a response with status {0} cannot have a body")]
    Body(u16),
}

impl WorkerResponse {
    /// Reads a payload without copying its body. Removes the headers that describe how the body is sent.
    pub(crate) fn parse(payload: &Bytes) -> Result<Self, InvalidResponse> {
        let mut pairs = payload.windows(2).take(MAX_HEADER_BYTES);
        let head_bytes = pairs.position(|pair| pair == b"\n\n");
        let head_bytes = head_bytes.ok_or(InvalidResponse::Head)?;
        let mut lines = payload[..head_bytes].split(|&byte| byte == b'\n');
        let status = lines.next().and_then(|line| StatusCode::from_bytes(line).ok());
        let status = status.filter(|status| (200..600).contains(&status.as_u16()));
        let status = status.ok_or(InvalidResponse::Status)?;
        let mut headers = HeaderMap::new();
        for (number, line) in (1..).zip(lines) {
            if number > MAX_HEADERS {
                return Err(InvalidResponse::Head);
            }
            let (name, value) = parse_header(line).ok_or(InvalidResponse::Header(number))?;
            headers.append(name, value);
        }
        remove_connection_headers(&mut headers, false);
        headers.remove(CONTENT_LENGTH);
        let body = payload.slice(head_bytes + 2..);
        if response::has_no_body(status) && !body.is_empty() {
            return Err(InvalidResponse::Body(status.as_u16()));
        }
        Ok(Self {
            status,
            headers,
            body,
        })
    }
}

fn parse_header(line: &[u8]) -> Option<(HeaderName, HeaderValue)> {
    let colon = line.iter().position(|&byte| byte == b':')?;
    let name = HeaderName::from_bytes(&line[..colon]).ok()?;
    // HTTP/2 does not allow spaces around a value.
    let value = HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).ok()?;
    Some((name, value))
}

/// Creates the HTTP response for a payload, and counts it by its status for the rollout of its revision.
pub(crate) fn create(
    route: &Route,
    id: RequestId,
    payload: &Bytes,
    latency: Duration,
    error_format: impl FnOnce() -> ErrorFormat,
) -> HttpResponse {
    let response = match WorkerResponse::parse(payload) {
        Ok(parsed) => {
            let mut response = response::text(parsed.status, parsed.body);
            response.headers_mut().extend(parsed.headers);
            response
        }
        Err(error) => {
            tracing::error!(request_id = id.to_hex(), path = route.path, %error, "a worker sent an invalid response");
            error_format().apply(
                errors::text_response(ErrorCode::Worker, None),
                ErrorCode::Worker.name(),
            )
        }
    };
    route.record_result(code_of_status(response.status().as_u16()), latency);
    response
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(payload: impl Into<Bytes>) -> Result<WorkerResponse, InvalidResponse> {
        WorkerResponse::parse(&payload.into())
    }

    #[test]
    fn headers_that_describe_the_connection_or_the_length_are_removed() {
        let payload = "200\nconnection:close, x-hop\nx-hop:1\ncontent-length:9\ntransfer-encoding:chunked\n\
                       upgrade:h2c\nkeep-alive:1\nX-Kept: a \n\nbody";
        let headers = parse(payload).unwrap().headers;
        assert_eq!(headers.len(), 1);
        assert_eq!(headers["x-kept"], "a");
    }

    #[test]
    fn invalid_responses_are_rejected() {
        let many = format!("200\n{}\n", "a:b\n".repeat(MAX_HEADERS + 1));
        let long = format!("200\na:{}\n\n", "b".repeat(MAX_HEADER_BYTES));
        for (payload, expected) in [
            ("", InvalidResponse::Head),
            ("200\na:b\n", InvalidResponse::Head),
            (&many, InvalidResponse::Head),
            (&long, InvalidResponse::Head),
            ("\n\n", InvalidResponse::Status),
            ("101\n\n", InvalidResponse::Status),
            ("600\n\n", InvalidResponse::Status),
            ("200 OK\n\n", InvalidResponse::Status),
            ("200\nno colon\n\n", InvalidResponse::Header(1)),
            ("200\na:b\n:path:/\n\n", InvalidResponse::Header(2)),
            ("200\na:b\rc:d\n\n", InvalidResponse::Header(1)),
            ("204\n\nbody", InvalidResponse::Body(204)),
        ] {
            assert_eq!(parse(payload.to_owned()), Err(expected), "{payload:.40}");
        }
    }

    proptest! {
        #[test]
        fn status_headers_and_body_are_read_unchanged(
            status in 400u16..600,
            headers in prop::collection::vec(("x-[ab]", "[!-~]{0,8}"), 0..5),
            body in "[a\n:]{0,12}",
        ) {
            let mut payload = format!("{status}\n");
            let mut expected = HeaderMap::new();
            for (name, value) in &headers {
                payload += &format!("{name}:{value}\n");
                expected.append(name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
            }
            let parsed = parse(format!("{payload}\n{body}")).unwrap();
            prop_assert_eq!((parsed.status.as_u16(), parsed.headers, parsed.body), (status, expected, body.into()));
        }

        #[test]
        fn no_payload_causes_a_panic(payload in "(200\n)?[a:\n\r\0 é]{0,20}") {
            let _ = parse(payload);
        }
    }
}
