//! Resets HTTP/2 streams whose clients do not read the response.
//!
//! With HTTP/1, the kernel detects such clients by a timeout. With HTTP/2, a body cannot end itself, because
//! hyper does not poll it while its client reads nothing. Therefore, the task that hyper runs for the stream
//! is aborted. This resets only this stream, not the connection.

use std::cell::Cell;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::rt::Executor;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

tokio::task_local! {
    /// Sends the progress of this stream's response to [`wait_until_stalled`].
    static PROGRESS_SENDER: Cell<Option<oneshot::Sender<Weak<ReadProgress>>>>;
}

/// Whether a client reads its response.
#[derive(Default)]
pub(crate) struct ReadProgress {
    /// Since when the client could have read more data. `None` if it has read everything.
    unread_since: Mutex<Option<Instant>>,
}

impl ReadProgress {
    /// Starts to watch the response of the current task. Returns `None` if the connection uses HTTP/1.
    pub(crate) fn watch() -> Option<Arc<Self>> {
        let sender = PROGRESS_SENDER.try_with(Cell::take).ok()??;
        let progress = Arc::new(Self::default());
        sender.send(Arc::downgrade(&progress)).ok()?;
        Some(progress)
    }

    /// Records that there is new data for the client.
    pub(crate) fn mark_unread(&self) {
        *self.unread_since.lock() = Some(Instant::now());
    }

    /// Records that the client has read all data so far.
    pub(crate) fn mark_read(&self) {
        *self.unread_since.lock() = None;
    }
}

/// Runs a task for each HTTP/2 stream, and aborts it if its client does not read the response.
#[derive(Clone)]
pub(crate) struct StreamExecutor {
    /// Maximum time that data may remain unread.
    pub(crate) write_timeout: Duration,
}

impl<F> Executor<F> for StreamExecutor
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, stream: F) {
        let (sender, receiver) = oneshot::channel();
        let write_timeout = self.write_timeout;
        let stream = PROGRESS_SENDER.scope(Cell::new(Some(sender)), stream);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = stream => {}
                () = wait_until_stalled(receiver, write_timeout) => {
                    tracing::debug!("reset an HTTP/2 stream because its client does not read");
                }
            }
        });
    }
}

/// Completes when data has remained unread for `write_timeout`. Never completes if the response is not watched.
async fn wait_until_stalled(progress: oneshot::Receiver<Weak<ReadProgress>>, write_timeout: Duration) {
    if let Ok(progress) = progress.await {
        let mut deadline = Instant::now() + write_timeout;
        loop {
            sleep_until(deadline).await;
            let Some(progress) = progress.upgrade() else {
                break;
            };
            let now = Instant::now();
            deadline = progress.unread_since.lock().unwrap_or(now) + write_timeout;
            if deadline <= now {
                return;
            }
        }
    }
    std::future::pending().await
}
