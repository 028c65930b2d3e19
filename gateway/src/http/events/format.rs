//! Hot path. Writes events and errors as MOSEC does. Pure.

use bytes::{BufMut as _, BytesMut};
use hyper::StatusCode;
use mosec_types::ErrorCode;

use crate::http::errors::{self, ErrorFormat};

/// Writes one event. Each line of the text gets its own `data` field. As in MOSEC, a carriage return ends a
/// line and is kept, and an empty text gets no field.
pub(crate) fn write_event(out: &mut BytesMut, text: &[u8]) {
    const FIELD: &[u8] = b"data: ";
    if !text.is_empty() {
        out.put_slice(FIELD);
        for line in text.split_inclusive(|&byte| byte == b'\n' || byte == b'\r') {
            out.put_slice(line);
            if line.ends_with(b"\n") || line.ends_with(b"\r") {
                out.put_slice(FIELD);
            }
        }
        out.put_u8(b'\n');
    }
    out.put_u8(b'\n');
}

/// Writes an event that reports an error.
pub(crate) fn write_error(
    out: &mut BytesMut,
    format: ErrorFormat,
    status: u16,
    code: ErrorCode,
    text: &[u8],
) {
    out.put_slice(b"event: error\n");
    if format != ErrorFormat::Text {
        return write_event(out, errors::to_json(format, status, code.name(), text).as_bytes());
    }
    let reason = match StatusCode::from_u16(status) {
        // MOSEC uses the name from RFC 9110. The library has an older one.
        Ok(StatusCode::UNPROCESSABLE_ENTITY) => "Unprocessable Content",
        Ok(status) => status.canonical_reason().unwrap_or("Error"),
        Err(_) => "Error",
    };
    let mut message = format!("SSE inference error: {status}: {reason}: ").into_bytes();
    message.extend_from_slice(text);
    write_event(out, &message);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_have_the_format_of_mosec() {
        for (text, expected) in [
            ("a", "data: a\n\n"),
            ("", "\n"),
            ("b\nc", "data: b\ndata: c\n\n"),
            ("d\re", "data: d\rdata: e\n\n"),
            ("f\r\ng", "data: f\rdata: \ndata: g\n\n"),
            ("a\n", "data: a\ndata: \n\n"),
            ("\n", "data: \ndata: \n\n"),
            ("\r", "data: \rdata: \n\n"),
            ("é", "data: é\n\n"),
        ] {
            let mut out = BytesMut::new();
            write_event(&mut out, text.as_bytes());
            assert_eq!(out, expected, "{text:?}");
        }
    }

    #[test]
    fn errors_have_the_format_of_mosec() {
        for (code, text, expected) in [
            (
                ErrorCode::Validation,
                "request validation error: text is required",
                "422: Unprocessable Content: request validation error: text is required",
            ),
            (
                ErrorCode::BadRequest,
                "decoding error: decoding error",
                "400: Bad Request: decoding error: decoding error",
            ),
            (
                ErrorCode::DeadlineExceeded,
                "inference timeout",
                "408: Request Timeout: inference timeout",
            ),
            (
                ErrorCode::Inference,
                "inference internal error",
                "500: Internal Server Error: inference internal error",
            ),
        ] {
            let mut out = BytesMut::new();
            write_error(
                &mut out,
                ErrorFormat::Text,
                code.http_status(),
                code,
                text.as_bytes(),
            );
            assert_eq!(
                out,
                format!("event: error\ndata: SSE inference error: {expected}\n\n")
            );
        }
    }
}
