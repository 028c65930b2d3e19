//! Hot path. Measures for how long a node has sent nothing, or has acknowledged nothing.

use std::time::Duration;

use mosec_link::transport::DeliveryCheck;
use mosec_types::topology::MAX_PAUSE;

/// Time without any data, or without an acknowledgement, after which a node gets no batches, and its requests run elsewhere if they
/// can. Agents send four heartbeats in this time. The link itself lasts until [`MAX_PAUSE`], unless the agent has exited.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(1);

pub(super) struct LinkSilence {
    without_data: Duration,
    undelivered: Duration,
    progress: u64,
    delivery: DeliveryCheck,
}

impl LinkSilence {
    pub(super) fn new(delivery: DeliveryCheck) -> Self {
        Self {
            without_data: Duration::ZERO,
            undelivered: Duration::ZERO,
            progress: 0,
            delivery,
        }
    }

    /// Adds the time since the previous check. `progress` also grows during a large frame, which may take longer than the
    /// limit to arrive.
    pub(super) fn advance(&mut self, elapsed: Duration, progress: u64) {
        if progress > std::mem::replace(&mut self.progress, progress) {
            self.without_data = Duration::ZERO;
        }
        self.without_data += elapsed;
        self.undelivered = self.delivery.advance(elapsed);
    }

    pub(super) fn on_frame(&mut self) {
        self.without_data = Duration::ZERO;
    }

    pub(super) fn is_zero(&self) -> bool {
        self.without_data.is_zero() && self.undelivered.is_zero()
    }

    pub(super) fn exceeds_limit(&self) -> bool {
        self.without_data.max(self.undelivered) > SILENCE_LIMIT
    }

    pub(super) fn ends_link(&self) -> bool {
        // An agent that receives nothing ends the link at about this time. After a pause, it would still send.
        self.without_data > MAX_PAUSE || self.undelivered > MAX_PAUSE && self.without_data > SILENCE_LIMIT
    }
}
