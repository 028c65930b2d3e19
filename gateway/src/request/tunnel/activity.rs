//! Detects that a client and an engine have stopped exchanging data.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// When data last passed between a client and an engine.
pub(super) struct TunnelActivity {
    last: Mutex<Instant>,
    /// Maximum time without data.
    timeout: Duration,
    /// Whether the comments with which a worker keeps a silent stream open count as data.
    counts_keep_alive: bool,
}

impl TunnelActivity {
    /// `of_route`: the timeout that the route sets for the pauses of a stream.
    pub(super) fn new(timeout: Duration, of_route: Option<Duration>) -> Arc<Self> {
        Arc::new(Self {
            last: Mutex::new(Instant::now()),
            timeout: timeout.min(of_route.unwrap_or(timeout)),
            counts_keep_alive: of_route.is_none(),
        })
    }

    pub(super) fn record(&self) {
        *self.last.lock() = Instant::now();
    }

    pub(super) fn record_response(&self, data: &[u8]) {
        if self.counts_keep_alive || data != b":\n\n" {
            self.record();
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn comments_do_not_renew_the_timeout_of_a_route() {
        let seconds = Duration::from_secs;
        for (of_route, data, end) in [
            (None, ":\n\n", 63),
            (Some(9), ":\n\n", 9),
            (Some(9), "data: a\n\n", 12),
        ] {
            let (start, activity) = (
                Instant::now(),
                TunnelActivity::new(seconds(60), of_route.map(seconds)),
            );
            tokio::time::advance(seconds(3)).await;
            activity.record_response(data.as_bytes());
            activity.wait_until_silent().await;
            assert_eq!(start.elapsed().as_secs(), end);
        }
    }
}
