//! Hot path. Finds the result of an HTTP response in its first and last bytes, because the agent only passes it on. Pure.

use mosec_dispatch::TunnelResponse;

use mosec_failures::outliers::FailureKind;

#[derive(Debug, Default)]
pub(crate) struct ResponseEnds {
    pub(super) response: TunnelResponse,
    /// Whether the replica has closed the connection before the gateway.
    pub(super) is_closed_by_replica: bool,
}

impl ResponseEnds {
    /// Returns whether the replica has closed the connection without sending anything.
    pub(super) fn is_missing(&self) -> bool {
        self.is_closed_by_replica && self.response.is_empty()
    }

    /// Returns the status with which the response has ended.
    ///
    /// # Errors
    ///
    /// Returns a fault if the replica has broken off the response, or if the gateway has waited in vain for its first part.
    pub(super) fn status(&self) -> Result<u16, FailureKind> {
        // The last bytes are then those of a message, which may look like a trailer.
        if self.response.is_upgraded() && !self.is_closed_by_replica {
            return Ok(101);
        }
        let fault = if self.is_closed_by_replica {
            FailureKind::BrokenStream
        } else {
            FailureKind::Timeout
        };
        let status = self.response.status().ok_or(fault)?;
        let is_incomplete = !self.response.may_be_complete()
            && (self.is_closed_by_replica || self.response.body_start().is_none());
        if is_incomplete && status < 400 {
            Err(fault)
        } else {
            Ok(status)
        }
    }
}

/// Reads the first three bytes.
pub(crate) fn parse_status(text: &[u8]) -> Option<u16> {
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
            ("", false, Err(FailureKind::Timeout)),
            ("", true, Err(FailureKind::BrokenStream)),
            ("\n\nHTTP/1.0 503 No\r\n\r\n", true, Ok(503)),
            ("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\nx", true, Ok(200)),
            ("HTTP/1.1 204 OK\r\n\r\n", false, Ok(204)),
            (head, false, Err(FailureKind::Timeout)),
            (&stream, false, Ok(200)),
            (&stream, true, Err(FailureKind::BrokenStream)),
            (&format!("{stream}0\r\n\r\n"), true, Ok(200)),
            (&format!("{stream}0\r\nmosec-status: 500\r\n\r\n"), false, Ok(500)),
        ] {
            for size in [1, 7, 30, 1000] {
                let mut ends = ResponseEnds {
                    is_closed_by_replica,
                    ..ResponseEnds::default()
                };
                text.as_bytes()
                    .chunks(size)
                    .for_each(|piece| ends.response.add(piece));
                assert_eq!(ends.status(), expected, "{text:?} in pieces of {size}");
            }
        }
    }
}
