//! Decides which requests have waited for the `queue_timeout` of their stage, and get 429. Pure.

use std::time::Duration;

use mosec_types::StageSpec;
use tokio::time::Instant;

use super::EXPIRY_CHECK_INTERVAL;
use crate::request::Request;

/// A rejection is late by at most one in this many parts of the timeout.
const CHECKS_PER_TIMEOUT: u32 = 10;
/// Each check searches the whole queue.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The longest wait in one queue.
#[derive(Debug, Clone, Copy)]
pub struct QueueTimeout(Duration);

impl QueueTimeout {
    /// Returns `None` if the stage lacks the setting.
    pub fn of(stage: &StageSpec) -> Option<Self> {
        stage.queue_timeout.map(Self)
    }

    /// Returns the time between two searches of a queue with requests.
    pub fn check_interval(self) -> Duration {
        (self.0 / CHECKS_PER_TIMEOUT).clamp(MIN_CHECK_INTERVAL, EXPIRY_CHECK_INTERVAL)
    }

    /// Jobs are meant to wait. A retry stays too, because 429 means that a request has not run.
    pub fn rejects(self, request: &Request, queued: Instant, now: Instant) -> bool {
        !request.class.is_job && request.losses == 0 && now - queued >= self.0
    }
}
