//! Hot path. Limits the data in transit on a link without UDP. Pure.
//!
//! TCP loses no packets, so the window of CUBIC would grow until it has filled the buffers of the kernels and of an SSH
//! tunnel. On a slow line, small frames would wait there for seconds. This window follows the delay instead.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

/// Largest packet, which is part of the protocol. It takes 64 ms at 1 Mbit/s.
pub(super) const PACKET_BYTES: u16 = 8000;
/// A peer acknowledges each second packet at once.
const MIN_WINDOW_BYTES: u64 = 4 * PACKET_BYTES as u64;
/// Enough for the windows of all large frames.
pub(super) const MAX_WINDOW_BYTES: u64 = 8 << 20;
/// Packets may wait in buffers for one round trip plus this time. It is twice the longest delay of an acknowledgement.
const QUEUE_TIME: Duration = Duration::from_millis(50);

/// Size of the window in bytes.
#[derive(Clone)]
pub(super) struct DelayWindow(u64);

impl DelayWindow {
    pub(super) const INITIAL: Self = Self(2 * MIN_WINDOW_BYTES);

    /// Within a round trip, the window at most doubles or halves.
    fn adjust(&mut self, acknowledged_bytes: u64, round_trip: Duration, shortest: Duration, is_full: bool) {
        if round_trip > 2 * shortest + QUEUE_TIME {
            self.0 = self
                .0
                .saturating_sub(acknowledged_bytes / 2)
                .max(MIN_WINDOW_BYTES);
        } else if is_full {
            self.0 = (self.0 + acknowledged_bytes).min(MAX_WINDOW_BYTES);
        }
    }
}

impl ControllerFactory for DelayWindow {
    fn build(self: Arc<Self>, _: Instant, _: u16) -> Box<dyn Controller> {
        self.clone_box()
    }
}

impl Controller for DelayWindow {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.adjust(
            bytes,
            now.saturating_duration_since(sent),
            rtt.min(),
            !app_limited,
        );
    }

    fn on_congestion_event(&mut self, _: Instant, _: Instant, _: bool, _: u64) {}

    fn on_mtu_update(&mut self, _: u16) {}

    fn window(&self) -> u64 {
        self.0
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        Self::INITIAL.0
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn a_line_with_unlimited_buffers_stays_busy_and_its_queue_short() {
        const PACKETS: u32 = 20_000;
        let bytes = u64::from(PACKET_BYTES);
        for seed in 0..50 {
            let mut random = StdRng::seed_from_u64(seed);
            // From 1 to 256 Mbit/s.
            let per_packet = Duration::from_micros(64_000 >> random.random_range(0..=8u32));
            let shortest = Duration::from_millis(random.random_range(0..100));
            let (mut window, mut in_transit) = (DelayWindow::INITIAL, VecDeque::new());
            let (mut now, mut line_is_free) = (Duration::ZERO, Duration::ZERO);
            for _ in 0..PACKETS {
                while (in_transit.len() as u64 + 1) * bytes < window.0 {
                    line_is_free = line_is_free.max(now) + per_packet;
                    in_transit.push_back((now, line_is_free + shortest));
                }
                let (sent, acknowledged) = in_transit.pop_front().unwrap();
                now = acknowledged;
                assert!(now - sent < Duration::from_millis(700), "seed {seed}");
                window.adjust(bytes, now - sent, shortest, true);
            }
            assert!(now < per_packet * PACKETS * 5 / 4, "seed {seed}");
        }
    }
}
