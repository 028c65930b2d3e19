//! Runs the storage's blocking work: on threads or, in simulations, inline.
//!
//! Simulations run the work inline, so that their results do not depend on thread scheduling. Their clock does not
//! advance during this work, so [`SyncDelay`] simulates the duration of disk syncs.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use openraft::AnyError;

/// Waits for the duration of a simulated disk sync.
pub type SyncDelay = Arc<dyn Fn() -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// Where to run blocking work.
#[derive(Clone)]
pub enum Blocking {
    /// On separate threads.
    Threads,
    /// On the caller's task. [`SyncDelay`] is called for each disk sync.
    Inline(SyncDelay),
}

impl Blocking {
    /// Runs `work`.
    ///
    /// # Errors
    ///
    /// Returns an error if `work` panics on its thread.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, AnyError> {
        match self {
            Self::Threads => tokio::task::spawn_blocking(work)
                .await
                .map_err(|panic| AnyError::new(&panic)),
            Self::Inline(_) => Ok(work()),
        }
    }

    /// Like [`Blocking::run`], for work that ends with a disk sync.
    pub async fn run_synced<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, AnyError> {
        if let Self::Inline(sync_delay) = self {
            sync_delay().await;
        }
        self.run(work).await
    }
}
