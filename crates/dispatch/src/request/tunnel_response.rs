//! Hot path. Notes how far the response in a tunnel has come, without parsing its body.
//!
//! A tunnel closes in the same way after a complete response, after an error, and if its client gives up.

use tokio::time::Instant;

const VERSION: &[u8] = b"HTTP/1.1 ";
const EMPTY_LINE: &[u8] = b"\r\n\r\n";
const LAST_CHUNK: &[u8] = b"\r\n0\r\n\r\n";
/// Ends the stream of a Python worker that has failed, together with a status and [`EMPTY_LINE`].
const TRAILER: &[u8] = b"0\r\nmosec-status: ";
const LAST_BYTES: usize = TRAILER.len() + 3 + EMPTY_LINE.len();

/// The progress of the HTTP response in one tunnel.
#[derive(Debug, Default)]
pub struct TunnelResponse {
    first: [u8; VERSION.len() + 3],
    first_len: usize,
    last: [u8; LAST_BYTES],
    has_head: bool,
    has_chunks: bool,
    body_start: Option<Instant>,
}

impl TunnelResponse {
    /// Records the next bytes from the replica.
    pub fn add(&mut self, mut data: &[u8]) {
        if self.is_empty() {
            // Workers report progress with empty lines before the response.
            data = data.trim_ascii_start();
        }
        let new = data.len().min(self.first.len() - self.first_len);
        self.first[self.first_len..][..new].copy_from_slice(&data[..new]);
        self.first_len += new;
        while !self.has_head
            && let Some(line) = data.split_inclusive(|&byte| byte == b'\n').next()
        {
            self.keep_end(line);
            self.has_chunks |= self.last.ends_with(b"ncoding: chunked\r\n");
            self.has_head = self.last.ends_with(EMPTY_LINE);
            data = &data[line.len()..];
        }
        if !data.is_empty() {
            self.body_start.get_or_insert_with(Instant::now);
            self.keep_end(data);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.first_len == 0
    }

    /// Returns the status in the trailer of a worker, or else that in the head.
    pub fn status(&self) -> Option<u16> {
        let text = self
            .last
            .strip_prefix(TRAILER)
            .unwrap_or(&self.first[VERSION.len()..]);
        str::from_utf8(&text[..3]).ok()?.parse().ok()
    }

    /// Returns whether the connection has become a WebSocket.
    pub fn is_upgraded(&self) -> bool {
        self.first.ends_with(b"101")
    }

    /// Returns when the first byte of the body has arrived.
    pub fn body_start(&self) -> Option<Instant> {
        self.body_start
    }

    /// Returns whether the last chunk has arrived. A response without chunks needs only its head.
    pub fn is_complete(&self) -> bool {
        self.has_head
            && (!self.has_chunks || self.last.ends_with(LAST_CHUNK) || self.last.starts_with(TRAILER))
    }

    /// Like [`Self::is_complete`], but also true for a body that may have ended with the trailers of an engine.
    pub fn may_be_complete(&self) -> bool {
        self.is_complete() || (self.body_start.is_some() && self.last.ends_with(EMPTY_LINE))
    }

    fn keep_end(&mut self, data: &[u8]) {
        let new = data.len().min(LAST_BYTES);
        self.last.copy_within(new.., 0);
        self.last[LAST_BYTES - new..].copy_from_slice(&data[data.len() - new..]);
    }
}
