//! Records the end of a batch of jobs that has overtaken the clients of a queue.

use std::sync::{Arc, OnceLock};

use tokio::time::Instant;

/// Guard for such a batch. Dropping it records the end, also if the batch has failed.
#[derive(Debug)]
pub struct JobTurn(pub(crate) Arc<OnceLock<Instant>>);

impl Drop for JobTurn {
    fn drop(&mut self) {
        self.0.get_or_init(Instant::now);
    }
}
