//! Hot path. Decides when a link is checked for expired requests and for silence (ADR 111).
//!
//! A link without batches is checked whenever a heartbeat has woken the process anyway.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

const INTERVAL: Duration = Duration::from_millis(100);
/// An idle link returns to [`INTERVAL`] if no frame arrives for this long, which is less than two heartbeats.
const IDLE_INTERVAL: Duration = Duration::from_millis(450);

pub(super) struct CheckTimer {
    sleep: Pin<Box<Sleep>>,
    last_check: Instant,
    is_idle: bool,
}

impl CheckTimer {
    /// The first check is due at once.
    pub(super) fn new() -> Self {
        Self {
            sleep: Box::pin(sleep(Duration::ZERO)),
            last_check: Instant::now(),
            is_idle: false,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Waits until a check is due. Cancel safe.
    pub(super) async fn due(&mut self) {
        self.sleep.as_mut().await;
    }

    /// Begins a check, and returns the time since the previous one.
    ///
    /// If this process was suspended, that time does not count. Frames that arrived in the meantime are read before further
    /// checks, so that the link does not seem silent.
    pub(super) fn begin_check(&mut self, now: Instant) -> Duration {
        let previous = std::mem::replace(&mut self.last_check, now);
        now.min(self.sleep.deadline()) - previous
    }

    pub(super) fn end_check(&mut self, is_idle: bool) {
        self.is_idle = is_idle;
        // After `reset`, the process would still wake up at the old deadline.
        self.sleep
            .set(sleep(if is_idle { IDLE_INTERVAL } else { INTERVAL }));
    }
}
