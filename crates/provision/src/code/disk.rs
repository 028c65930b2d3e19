//! Changes files in another thread. A busy disk can block a call for seconds, and by default the agent has only one
//! thread for all requests.

use std::io;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::Mutex;

use super::CodeError;

/// Calls `work` with `path`. The call finishes even if the caller stops waiting.
pub(crate) async fn run<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, CodeError> {
    let owned = path.to_owned();
    let result = mosec_tasks::spawn_blocking(move || work(&owned)).await;
    let result = result.map_err(io::Error::from).flatten();
    result.map_err(|error| CodeError::io(path, &error))
}

/// Like [`run`], but does not wait. Does nothing without a runtime.
pub(super) fn spawn(work: impl FnOnce() + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn_blocking(work);
    }
}

pub(super) async fn create_dir(path: &Path) -> Result<(), CodeError> {
    run(path, |path| std::fs::create_dir_all(path)).await
}

/// Runs one call at a time, so that a cancelled caller cannot remove the files of the next one. Clones share the order.
#[derive(Clone, Default)]
pub(super) struct Queue(Arc<Mutex<()>>);

impl Queue {
    /// Like [`run`], after all earlier calls have finished.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        path: &Path,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, CodeError> {
        let turn = self.0.clone().lock_owned().await;
        run(path, move |path| {
            let _turn = turn;
            work(path)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_cancelled_call_keeps_its_turn_until_it_finishes() {
        let (queue, dir) = (Queue::default(), tempfile::tempdir().unwrap());
        let path = dir.path().join("file");
        let (resume, resumed) = std::sync::mpsc::channel();
        let write = queue.run(&path, move |path| std::fs::write(path, resumed.recv().unwrap()));
        assert!(write.now_or_never().is_none());
        assert!(queue.0.try_lock().is_err());
        resume.send("late").unwrap();
        let read = queue.run(&path, |path| std::fs::read_to_string(path));
        assert_eq!(read.await.unwrap(), "late");
    }
}
