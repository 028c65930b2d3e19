//! Hot path. Finds the result of an HTTP response in its first and last bytes, because the agent only passes it on. Pure.

use crate::outliers::Fault;

/// Enough for the heads of workers and of common engines. Of a longer one, only the status may be known.
const FIRST_BYTES: usize = 384;
/// Ends the stream of a Python worker that has failed, together with a status and [`EMPTY_LINE`].
const TRAILER: &[u8] = b"0\r\nmosec-status: ";
const EMPTY_LINE: &[u8] = b"\r\n\r\n";
const LAST_BYTES: usize = TRAILER.len() + 3 + EMPTY_LINE.len();

#[derive(Debug, Default)]
pub(crate) struct ResponseEnds {
    first: Vec<u8>,
    last: [u8; LAST_BYTES],
    /// Whether the replica has closed the connection before the gateway.
    pub(super) is_closed_by_replica: bool,
}

impl ResponseEnds {
    pub(super) fn add(&mut self, data: &[u8]) {
        // Workers report progress with empty lines before the response.
        let data = if self.first.is_empty() {
            data.trim_ascii_start()
        } else {
            data
        };
        let room = FIRST_BYTES - self.first.len();
        self.first.extend_from_slice(&data[..data.len().min(room)]);
        let new = data.len().min(LAST_BYTES);
        self.last.copy_within(new.., 0);
        self.last[LAST_BYTES - new..].copy_from_slice(&data[data.len() - new..]);
    }

    /// Returns whether the replica has closed the connection without sending anything.
    pub(super) fn is_missing(&self) -> bool {
        self.is_closed_by_replica && self.first.is_empty()
    }

    /// Returns the status with which the response has ended.
    ///
    /// # Errors
    ///
    /// Returns a fault if the replica has broken off the response, or if the gateway has waited in vain for its first part.
    pub(super) fn status(&self) -> Result<u16, Fault> {
        let fault = if self.is_closed_by_replica {
            Fault::BrokenStream
        } else {
            Fault::Timeout
        };
        let start = self.first.get("HTTP/1.1 ".len()..);
        let status = self
            .last
            .strip_prefix(TRAILER)
            .or(start)
            .and_then(parse_status)
            .ok_or(fault)?;
        let is_incomplete = match (self.last.ends_with(EMPTY_LINE), self.is_closed_by_replica) {
            (false, true) => self.head_of_stream().is_some(),
            (true, false) => self.head_of_stream() == Some(self.first.len()),
            _ => false,
        };
        if is_incomplete && status < 400 {
            Err(fault)
        } else {
            Ok(status)
        }
    }

    /// Returns the length of the head, if the body has chunks.
    fn head_of_stream(&self) -> Option<usize> {
        let (mut length, mut has_chunks) = (0, false);
        for line in self.first.split_inclusive(|&byte| byte == b'\n') {
            length += line.len();
            has_chunks |= line.eq_ignore_ascii_case(b"transfer-encoding: chunked\r\n");
            if line == b"\r\n" {
                return has_chunks.then_some(length);
            }
        }
        None
    }
}

/// Reads the first three bytes.
pub(super) fn parse_status(text: &[u8]) -> Option<u16> {
    hyper::StatusCode::from_bytes(text.get(..3)?).ok().map(u16::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_does_not_depend_on_the_pieces_of_a_response() {
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        let stream = format!("{head}{}", "1\r\nx\r\n".repeat(100));
        for (text, is_closed_by_replica, expected) in [
            ("", false, Err(Fault::Timeout)),
            ("", true, Err(Fault::BrokenStream)),
            ("\n\nHTTP/1.0 503 No\r\n\r\n", true, Ok(503)),
            ("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\nx", true, Ok(200)),
            ("HTTP/1.1 204 OK\r\n\r\n", false, Ok(204)),
            (head, false, Err(Fault::Timeout)),
            (&stream, false, Ok(200)),
            (&stream, true, Err(Fault::BrokenStream)),
            (&format!("{stream}0\r\n\r\n"), true, Ok(200)),
            (&format!("{stream}0\r\nmosec-status: 500\r\n\r\n"), false, Ok(500)),
        ] {
            for size in [1, 7, 30, 1000] {
                let mut ends = ResponseEnds {
                    is_closed_by_replica,
                    ..ResponseEnds::default()
                };
                text.as_bytes().chunks(size).for_each(|piece| ends.add(piece));
                assert_eq!(ends.status(), expected, "{text:?} in pieces of {size}");
            }
        }
    }
}
