//! Measures the free space of the disk with the caches.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mosec_tasks::Ticks;

use super::disk;
use super::eviction::Space;

/// The kubelet checks every 10 s.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Blocks.
pub(crate) fn measure(dir: &Path) -> io::Result<Space> {
    let disk = rustix::fs::statvfs(dir)?;
    Ok(Space {
        total: disk.f_blocks.saturating_mul(disk.f_frsize),
        free: disk.f_bavail.saturating_mul(disk.f_frsize),
    })
}

/// Notices when any program uses up the headroom of a disk.
pub(crate) struct SpaceWatch {
    dir: PathBuf,
    checks: Ticks,
    /// The smallest lack of headroom since the last report.
    missing: u64,
}

impl SpaceWatch {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            checks: Ticks::new(CHECK_INTERVAL),
            missing: u64::MAX,
        }
    }

    /// Waits until more headroom is missing than before. A disk that stays full thus causes no scans of the caches.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn shrunk(&mut self) {
        loop {
            self.checks.next().await;
            if let Ok(space) = disk::run(&self.dir, measure).await {
                self.missing = self.missing.min(space.missing());
                if space.missing() - self.missing > space.negligible() {
                    self.missing = space.missing();
                    return;
                }
            }
        }
    }
}
