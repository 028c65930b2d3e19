//! Waits for a server that is down or busy.

use std::time::Duration;

use anyhow::Result;

use super::api::ApiError;
use super::bar::Bar;

const FIRST_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// A series of failed attempts.
#[derive(Default)]
pub(super) struct Retry {
    last_pause: Option<Duration>,
}

impl Retry {
    /// Pauses after a temporary error, and returns any other one.
    pub(super) async fn wait(&mut self, error: anyhow::Error, bar: &mut Bar) -> Result<()> {
        if !error.downcast_ref().is_some_and(ApiError::is_temporary) {
            return Err(error);
        }
        if self.last_pause.is_none() {
            bar.note(&format!("{error:#}; trying again"));
        }
        let pause = (2 * self.last_pause.unwrap_or_default()).clamp(FIRST_PAUSE, MAX_PAUSE);
        self.last_pause = Some(pause);
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Keeps the pauses short while the work proceeds between errors, as at the rate limit of a key.
    pub(super) fn shorten(&mut self) {
        self.last_pause = self.last_pause.and(Some(Duration::ZERO));
    }
}
