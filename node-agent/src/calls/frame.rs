//! Hot path. The frames between a caller and its agent. Pure.
//!
//! All numbers are little-endian. Each frame begins with the size of its body (4 bytes), its kind (1), an error code (1), a
//! value (2), and the number that the worker has given to the call (8). Headers are lines of the form `name:value\n`.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use mosec_types::spec::MAX_LINK_REQUEST_BYTES;
use mosec_types::{ErrorCode, RequestId, StageIndex};

pub(crate) const HEADER_BYTES: usize = 16;
/// Size of the fields before the lines of a call.
const CALL_FIELDS_BYTES: usize = 16;
const MAX_LINES_BYTES: usize = 16 << 10;
const MAX_BODY_BYTES: usize = CALL_FIELDS_BYTES + MAX_LINES_BYTES + MAX_LINK_REQUEST_BYTES as usize;
/// Maximum size of the data of one call that the worker has not read yet. A callee with a shorter response finishes and frees
/// its slot, even if the caller first waits for another call to it.
pub(crate) const READ_AHEAD_BYTES: usize = 1 << 20;

const CALL: u8 = 1;
const CANCEL: u8 = 2;
const READ: u8 = 3;

/// A frame from a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CallerFrame {
    Call(NewCall),
    Cancel,
    /// The worker has consumed this many bytes of data (4 bytes).
    Read(u32),
}

/// The value of its frame is the callee. The body has the request ID (8 bytes), the timeout in milliseconds (4), the size of
/// the lines (4), the lines and the payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NewCall {
    pub(crate) callee: StageIndex,
    pub(crate) request: RequestId,
    /// Maximum time until the response begins.
    pub(crate) timeout: Duration,
    /// Whether the worker knows [`ReplyFrame::Progress`], which those of 0.3.0 do not. The code of the frame is then 1.
    pub(crate) wants_progress: bool,
    /// The headers for the callee. They have the path for an engine in [`mosec_dispatch::Fact::Path`].
    pub(crate) lines: Bytes,
    pub(crate) payload: Bytes,
}

impl NewCall {
    /// Returns the name and the value of each line.
    pub(super) fn headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.lines.split(|&byte| byte == b'\n').filter_map(|line| {
            let colon = line.iter().position(|&byte| byte == b':')?;
            Some((&line[..colon], &line[colon + 1..]))
        })
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid frame of kind {kind} with {size} bytes")]
pub(crate) struct InvalidFrame {
    kind: u8,
    size: usize,
}

/// Removes the first frame from `buffer`, and returns it with the number of its call. If the frame is incomplete, reserves
/// space for its rest and returns `None`.
pub(super) fn decode(buffer: &mut BytesMut) -> Result<Option<(u64, CallerFrame)>, InvalidFrame> {
    let Some(mut header) = buffer.get(..HEADER_BYTES) else {
        return Ok(None);
    };
    let size = header.get_u32_le() as usize;
    let kind = header.get_u8();
    let code = header.get_u8();
    let value = header.get_u16_le();
    let number = header.get_u64_le();
    if !matches!(
        (kind, size),
        (CALL, CALL_FIELDS_BYTES..=MAX_BODY_BYTES) | (CANCEL, 0) | (READ, 4)
    ) {
        return Err(InvalidFrame { kind, size });
    }
    if buffer.len() < HEADER_BYTES + size {
        buffer.reserve(HEADER_BYTES + size - buffer.len());
        return Ok(None);
    }
    buffer.advance(HEADER_BYTES);
    let mut body = buffer.split_to(size).freeze();
    let command = match kind {
        CANCEL => CallerFrame::Cancel,
        READ => CallerFrame::Read(body.get_u32_le()),
        _ => {
            let request = body.get_u64_le();
            let millis = body.get_u32_le();
            let lines = body.get_u32_le() as usize;
            if lines > body.len().min(MAX_LINES_BYTES) {
                return Err(InvalidFrame { kind, size });
            }
            CallerFrame::Call(NewCall {
                callee: StageIndex(value),
                request: RequestId(request),
                timeout: Duration::from_millis(millis.into()),
                wants_progress: code != 0,
                lines: body.split_to(lines),
                payload: body,
            })
        }
    };
    Ok(Some((number, command)))
}

/// A frame for a worker. A call gets `Result`, or `Head`, any number of `Data`, and then `End` or an error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReplyFrame {
    /// The result of a callee with batches, or the text of an error. The value of the frame is the status of the code.
    Result(ErrorCode, Bytes),
    /// The status and the headers of an HTTP response.
    Head(u16, Bytes),
    Data(Bytes),
    /// The trailers.
    End(Bytes),
    /// Entries for `server-timing`. This frame comes first, if the call has the header `mosec-trace`.
    Timing(Bytes),
    /// The replica was lost during its response, and the call may run again. Otherwise the same as a `Result` with this error.
    Interrupted(Bytes),
    /// The response has not begun, but the callee is starting or has produced a part. Renews the timeout of the caller.
    Progress,
}

impl ReplyFrame {
    /// Returns an error with its standard text.
    pub(crate) fn error(code: ErrorCode) -> Self {
        Self::Result(code, code.text().into())
    }

    /// Returns the header and the body of the frame.
    pub(crate) fn encode(self, number: u64) -> ([u8; HEADER_BYTES], Bytes) {
        let (kind, code, value, body) = match self {
            Self::Result(code, body) => (1, code.to_wire() as u8, code.http_status(), body),
            Self::Head(status, body) => (2, 0, status, body),
            Self::Data(body) => (3, 0, 0, body),
            Self::End(body) => (4, 0, 0, body),
            Self::Timing(body) => (5, 0, 0, body),
            Self::Progress => (7, 0, 0, Bytes::new()),
            Self::Interrupted(body) => {
                let code = ErrorCode::ReplicaLost;
                (6, code.to_wire() as u8, code.http_status(), body)
            }
        };
        (header(body.len(), kind, code, value, number), body)
    }
}

fn header(size: usize, kind: u8, code: u8, value: u16, number: u64) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    let mut rest = &mut header[..];
    rest.put_u32_le(size as u32);
    rest.put_slice(&[kind, code]);
    rest.put_u16_le(value);
    rest.put_u64_le(number);
    header
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    impl CallerFrame {
        /// Returns the frame as a worker writes it.
        pub(crate) fn encode(&self, number: u64) -> Vec<u8> {
            let (kind, value, body) = match self {
                Self::Cancel => (CANCEL, 0, Vec::new()),
                Self::Read(bytes) => (READ, 0, bytes.to_le_bytes().into()),
                Self::Call(call) => {
                    let mut fields = call.request.0.to_le_bytes().to_vec();
                    fields.put_u32_le(call.timeout.as_millis() as u32);
                    fields.put_u32_le(call.lines.len() as u32);
                    (
                        CALL,
                        call.callee.0,
                        [&fields[..], &call.lines, &call.payload].concat(),
                    )
                }
            };
            let code = matches!(self, Self::Call(call) if call.wants_progress).into();
            [&header(body.len(), kind, code, value, number)[..], &body].concat()
        }
    }

    fn commands() -> impl Strategy<Value = CallerFrame> {
        let bytes = || vec(any::<u8>(), 0..20).prop_map(Bytes::from);
        let call = (any::<(u16, u64, u32)>(), bytes(), bytes()).prop_map(
            |((callee, id, millis), lines, payload)| {
                CallerFrame::Call(NewCall {
                    callee: StageIndex(callee),
                    request: RequestId(id),
                    timeout: Duration::from_millis(millis.into()),
                    wants_progress: id % 2 == 0,
                    lines,
                    payload,
                })
            },
        );
        prop_oneof![
            call,
            Just(CallerFrame::Cancel),
            any::<u32>().prop_map(CallerFrame::Read)
        ]
    }

    proptest! {
        #[test]
        fn frames_may_arrive_in_any_pieces(sent in vec((any::<u64>(), commands()), 0..6), piece in 1..80usize) {
            let bytes: Vec<_> = sent.iter().flat_map(|(number, command)| command.encode(*number)).collect();
            let (mut buffer, mut received) = (BytesMut::new(), Vec::new());
            for piece in bytes.chunks(piece) {
                buffer.put_slice(piece);
                received.extend(std::iter::from_fn(|| decode(&mut buffer).unwrap()));
            }
            prop_assert_eq!(received, sent);
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn a_complete_frame_is_rejected_or_keeps_all_its_bytes(kind in 0..5u8, body in vec(0..2u8, 0..24)) {
            let bytes = [&header(body.len(), kind, 0, 0, 7)[..], &body].concat();
            if let Ok(frame) = decode(&mut bytes[..].into()) {
                prop_assert_eq!(frame.map(|(number, command)| command.encode(number)), Some(bytes));
            }
        }
    }

    #[test]
    fn a_frame_beyond_the_limit_is_rejected_before_its_body_arrives() {
        let decode = |size| decode(&mut header(size, CALL, 0, 0, 1)[..].into());
        assert_eq!(decode(MAX_BODY_BYTES), Ok(None));
        assert!(decode(MAX_BODY_BYTES + 1).is_err());
    }

    #[test]
    fn the_header_keeps_its_layout() {
        let (header, _) = ReplyFrame::Result(ErrorCode::QueueFull, "abc".into()).encode(9);
        assert_eq!(header, [3, 0, 0, 0, 1, 7, 0xad, 1, 9, 0, 0, 0, 0, 0, 0, 0]);
    }
}
