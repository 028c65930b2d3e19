//! Time limits that start again whenever a transfer advances.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::error::{Error, Result};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The slowest disk that does not count as a failure, which is 4 MB/s. A database is silent while it writes.
const BYTES_PER_MILLISECOND: u64 = 4000;

/// The time at which a transfer last advanced.
#[derive(Clone)]
pub(super) struct TransferProgress(Arc<Mutex<Instant>>);

impl TransferProgress {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    pub(super) fn record(&self) {
        *self.0.lock() = Instant::now();
    }

    pub(super) fn last(&self) -> Instant {
        *self.0.lock()
    }

    /// Fails if `work` takes longer than `silence` without progress.
    pub(super) async fn limit<T>(
        &self,
        silence: Duration,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut work = pin!(work);
        let mut since = Instant::now();
        loop {
            match timeout_at(since + silence, &mut work).await {
                Ok(result) => return result,
                Err(_) if self.last() > since => since = self.last(),
                Err(_) => {
                    let seconds = silence.as_secs();
                    return Err(Error::unavailable(format!(
                        "it did not answer within {seconds} s"
                    )));
                }
            }
        }
    }
}

/// Returns the time for which a database may be silent while it handles `bytes`.
pub(super) fn time_for(bytes: u64) -> Duration {
    TIMEOUT + Duration::from_millis(bytes / BYTES_PER_MILLISECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_lack_of_progress_times_out() {
        for steps in [0, 1, 100] {
            let (progress, started, step) = (TransferProgress::new(), Instant::now(), TIMEOUT * 4 / 5);
            let work = async {
                for _ in 0..steps {
                    tokio::time::sleep(step).await;
                    progress.record();
                }
                std::future::pending::<Result<()>>().await
            };
            assert!(progress.limit(TIMEOUT, work).await.is_err());
            assert_eq!(started.elapsed().as_secs(), (step * steps + TIMEOUT).as_secs());
        }
    }
}
