//! Drives changes that the leader makes one step at a time.

use std::time::Duration;

use anyhow::anyhow;
use mosec_api::ControlError;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal::Progress;
use tokio::time::{Instant, sleep};

/// Pause between two steps.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Repeats `step` for as long as it returns what the change waits for. After the timeout, `hint` suggests what to do.
pub(crate) async fn repeat_until_done(
    step: impl AsyncFn() -> Result<Option<String>, ControlError>,
    timeout: Duration,
    hint: impl AsyncFnOnce() -> String,
) -> Result {
    let mut progress = Progress::new();
    let deadline = Instant::now() + timeout;
    loop {
        let waits_for = match step().await {
            Ok(Some(waits_for)) => waits_for,
            Ok(None) => {
                progress.clear();
                return Ok(());
            }
            // The members are electing a new leader, for example because a removed member was the leader.
            Err(ControlError::Unavailable { reason, .. }) if Instant::now() < deadline => reason,
            Err(error) => return Err(error.into()),
        };
        progress.show(&waits_for);
        if Instant::now() >= deadline {
            progress.clear();
            let error = anyhow!("not complete after {timeout:?}: {waits_for}");
            return Err(Failure::from(error).hint(hint().await));
        }
        sleep(POLL_INTERVAL).await;
    }
}
