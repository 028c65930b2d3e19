//! Reports to the process with the health checks of an engine whether the engine still sends data.
//!
//! A server that handles one request at a time does not respond to health checks while it streams.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// File in the directory of an engine. `engine_process.py` deletes it when it has seen it.
const FILE_NAME: &str = ".active";
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// Whether an engine has sent data to a client since the last report.
#[derive(Debug, Clone, Default)]
pub(crate) struct Activity(Arc<AtomicBool>);

impl Activity {
    pub(crate) fn record(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Creates the file in `dir` after each interval with data. `timeout`: that of the stage. Never returns.
    pub(crate) async fn report(self, dir: PathBuf, timeout: Duration) {
        loop {
            // This is shorter than the pause between two health checks.
            tokio::time::sleep(MAX_INTERVAL.min(timeout / 4)).await;
            if self.0.swap(false, Ordering::Relaxed) {
                let path = dir.join(FILE_NAME);
                if let Ok(Err(error)) = tokio::task::spawn_blocking(|| std::fs::File::create(path)).await {
                    tracing::debug!(%error, "cannot report the activity of an engine");
                }
            }
        }
    }
}
