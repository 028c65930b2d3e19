//! Follows the frames that a `WebSocketWorker` sends, without reading their payloads (RFC 6455, section 5.2). Pure.

const CLOSE: u8 = 8;
/// Follows the close frame, with the status by which the connection counts. The close code may be that of the client.
const TRAILER: &[u8] = b"0\r\nmosec-status: ";

#[derive(Default)]
pub(super) struct Frames {
    /// The bytes of an incomplete header, or of the trailer.
    pending: Vec<u8>,
    /// Missing bytes of the current payload.
    remaining: usize,
    is_closed: bool,
}

impl Frames {
    /// Returns the start of `data` that is for the client. Calls `on_message` for each message that begins in it.
    pub(super) fn add<'a>(&mut self, data: &'a [u8], mut on_message: impl FnMut()) -> &'a [u8] {
        let mut at = 0;
        while at < data.len() {
            if self.remaining > 0 {
                let skipped = self.remaining.min(data.len() - at);
                at += skipped;
                self.remaining -= skipped;
            } else if self.is_closed {
                self.pending.extend(&data[at..]);
                self.pending.truncate(TRAILER.len() + 3);
                break;
            } else {
                self.pending.push(data[at]);
                at += 1;
                let length = match (self.pending.get(1), self.pending.len()) {
                    (Some(0..126), _) => &self.pending[1..],
                    (Some(126), 4) | (_, 10) => &self.pending[2..],
                    _ => continue,
                };
                self.remaining = length.iter().fold(0, |sum, &byte| (sum << 8) | usize::from(byte));
                match self.pending[0] & 0xf {
                    0..CLOSE => on_message(),
                    opcode => self.is_closed = opcode == CLOSE,
                }
                self.pending.clear();
            }
        }
        &data[..at]
    }

    /// Returns whether the gateway can send a frame of its own now.
    pub(super) fn is_between_frames(&self) -> bool {
        self.remaining == 0 && self.pending.is_empty() && !self.is_closed
    }

    /// Returns `None` unless the worker has closed the WebSocket.
    pub(super) fn status(&self) -> Option<u16> {
        str::from_utf8(self.pending.strip_prefix(TRAILER)?)
            .ok()?
            .parse()
            .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_trailer_after_the_close_frame_counts_however_the_data_is_cut() {
        let pieces: [&[u8]; 7] = [
            b"\x81\x00\x89\x00",
            b"\x82\x16\x88\x000\r\nmosec-status: 400",
            b"\x82\x7e\x01\x00",
            &[0x88; 256],
            b"\x82\x7f\0\0\0\0\0\x01\0\0",
            &[0x88].repeat(1 << 16),
            b"\x88\x02\x03\xf3",
        ];
        let expected = pieces.concat();
        let sent = [&expected[..], TRAILER, b"500\r\n\r\n"].concat();
        for size in (1..30).chain([sent.len()]) {
            let (mut frames, mut passed, mut messages) = (Frames::default(), Vec::new(), 0);
            for data in sent.chunks(size) {
                passed.extend_from_slice(frames.add(data, || messages += 1));
                assert!(frames.status().is_none() || passed.len() == expected.len());
            }
            assert_eq!(
                (passed == expected, messages, frames.status()),
                (true, 4, Some(500))
            );
        }
    }
}
