//! Hot path. Congestion control between processes on the same host.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

/// Largest packet on loopback, where the CPU time depends on the number of packets, not on their size.
pub(super) const MAX_LOOPBACK_PACKET_BYTES: u16 = 65_000;

/// Maximum size of the data in transit. Loopback delivers packets immediately, so more data would only wait in the receive
/// buffer of the peer. There, it would delay small frames and leave the cache of the processor. A payload of 1 MiB fits.
const MAX_WINDOW_BYTES: usize = 1280 * 1024;

/// Creates controllers that limit the window of CUBIC, quinn's default.
///
/// A smaller flow-control window would also limit the data in transit, but large frames would use it up before small ones
/// are sent.
pub(super) struct LoopbackCongestion {
    max_window: u64,
}

impl LoopbackCongestion {
    /// `receive_buffer_bytes`: size of the receive buffer of this socket. The peer has one of the same size, because the limit
    /// of the system applies to both.
    pub(super) fn new(receive_buffer_bytes: usize) -> Self {
        // Packets that do not fit into the buffer are lost. Linux reserves half of the buffer for metadata, but large
        // packets hardly need it. Only three quarters are used, because Linux may free up to a quarter late.
        let max_window = MAX_WINDOW_BYTES.min(receive_buffer_bytes / 2 * 3);
        // With fewer than two packets in transit, a link would nearly stop.
        let max_window = max_window.max(2 * usize::from(MAX_LOOPBACK_PACKET_BYTES));
        Self {
            max_window: max_window as u64,
        }
    }
}

impl ControllerFactory for LoopbackCongestion {
    fn build(self: Arc<Self>, now: Instant, packet_bytes: u16) -> Box<dyn Controller> {
        Box::new(LimitedCubic {
            cubic: Cubic::new(Arc::new(CubicConfig::default()), now, packet_bytes),
            max_window: self.max_window,
        })
    }
}

#[derive(Clone)]
struct LimitedCubic {
    cubic: Cubic,
    max_window: u64,
}

impl Controller for LimitedCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        // If the window of CUBIC grew beyond the limit, a later loss might not reduce the limited window.
        let is_limited = app_limited || self.cubic.window() >= self.max_window;
        self.cubic.on_ack(now, sent, bytes, is_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic
            .on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, packet_bytes: u16) {
        self.cubic.on_mtu_update(packet_bytes);
    }

    fn window(&self) -> u64 {
        self.cubic.window().min(self.max_window)
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
