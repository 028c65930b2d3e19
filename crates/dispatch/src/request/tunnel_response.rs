//! Notes how far the response in a tunnel has come, because a tunnel closes in the same way if its client gives up.
//!
//! This is no HTTP parser. A wrong result only affects the order of requests.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::time::Instant;
use tokio_util::io::InspectReader;

use super::Tunnel;

/// The progress of the response in one tunnel.
#[derive(Debug, Default)]
pub struct TunnelResponse {
    body_start: OnceLock<Instant>,
    is_complete: AtomicBool,
}

impl TunnelResponse {
    /// Returns a tunnel that updates the second result.
    pub fn follow(tunnel: Tunnel) -> (Tunnel, Arc<Self>) {
        let response = Arc::<Self>::default();
        let shared = response.clone();
        let (mut tail, mut has_head, mut has_chunks) = (Tail(0), false, false);
        let tunnel = InspectReader::new(tunnel, move |mut data: &[u8]| {
            while !has_head && let Some(&byte) = data.split_off_first() {
                tail.push(byte);
                if byte == b'\n' {
                    has_chunks |= tail.ends_with(b"chunked\r\n");
                    has_head = tail.ends_with(b"\r\n\r\n");
                }
            }
            if !data.is_empty() {
                shared.body_start.get_or_init(Instant::now);
            }
            data[data.len().saturating_sub(LAST_CHUNK.len())..]
                .iter()
                .for_each(|&byte| tail.push(byte));
            let is_complete = has_head && (!has_chunks || tail.ends_with(LAST_CHUNK));
            shared.is_complete.store(is_complete, Ordering::Relaxed);
        });
        (Box::new(tunnel), response)
    }

    /// Returns when the first byte of the body has arrived.
    pub fn body_start(&self) -> Option<Instant> {
        self.body_start.get().copied()
    }

    /// Returns whether the last chunk has arrived. A response without chunks needs only its head.
    pub fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Relaxed)
    }
}

const LAST_CHUNK: &[u8] = b"\r\n0\r\n\r\n";

/// The last 16 bytes.
struct Tail(u128);

impl Tail {
    fn push(&mut self, byte: u8) {
        self.0 = (self.0 << 8) | u128::from(byte);
    }

    fn ends_with(&self, bytes: &[u8]) -> bool {
        self.0.to_be_bytes().ends_with(bytes)
    }
}
