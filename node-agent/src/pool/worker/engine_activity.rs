//! Reports to the process with the health checks of an engine whether the engine still sends data.
//!
//! A server that handles one request at a time does not respond to health checks while it streams.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// File in the directory of an engine. `engine_process.py` deletes it when it has seen it.
const FILE_NAME: &str = ".active";
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// Whether an engine has sent data to a client since the last report.
#[derive(Debug, Clone, Default)]
pub(crate) struct EngineActivity(Arc<AtomicBool>);

impl EngineActivity {
    pub(crate) fn record(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Creates the file in `dir` after each interval with data. `timeout`: that of the stage. Never returns.
    pub(crate) async fn report(self, dir: PathBuf, timeout: Duration) {
        loop {
            // This is shorter than the pause between two health checks.
            tokio::time::sleep(MAX_INTERVAL.min(timeout / 4)).await;
            if self.0.swap(false, Ordering::Relaxed) {
                let dir = dir.clone();
                if let Ok(Err(error)) = mosec_tasks::spawn_blocking(move || create_file(&dir)).await {
                    tracing::debug!(%error, "cannot report the activity of an engine");
                }
            }
        }
    }
}

/// Creates the file unless it exists. Follows no link that the engine has put in its place or in that of `dir`.
fn create_file(dir: &Path) -> Result<(), Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let dir = rustix::fs::open(dir, flags, Mode::empty())?;
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    match rustix::fs::openat(dir, FILE_NAME, flags, Mode::RUSR) {
        Ok(_) | Err(Errno::EXIST) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_of_an_engine_are_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        std::fs::create_dir(path("engine")).unwrap();
        std::fs::write(path("key"), "key").unwrap();
        symlink(path("key"), path("engine/.active")).unwrap();
        symlink(root.path(), path("link")).unwrap();
        create_file(&path("engine")).unwrap();
        assert_eq!(std::fs::read(path("key")).unwrap(), b"key");
        assert!(create_file(&path("link")).is_err() && !path(FILE_NAME).exists());
        create_file(root.path()).unwrap();
        assert!(path(FILE_NAME).exists());
    }
}
