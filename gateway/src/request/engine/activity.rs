//! Detects that a client and an engine have stopped exchanging data.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// When data last passed between a client and an engine.
pub(super) struct Activity {
    last: Mutex<Instant>,
    /// Maximum time without data.
    timeout: Duration,
}

impl Activity {
    pub(super) fn new(timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            last: Mutex::new(Instant::now()),
            timeout,
        })
    }

    pub(super) fn record(&self) {
        *self.last.lock() = Instant::now();
    }

    /// Completes when no data has passed for the timeout.
    pub(super) async fn wait_until_silent(self: Arc<Self>) {
        loop {
            let deadline = *self.last.lock() + self.timeout;
            if deadline <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}
