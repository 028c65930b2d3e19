//! Records the system calls of a running process with strace.

use std::path::Path;

use crate::{Daemon, TIMEOUT, wait_until};

/// Calls that change files or wait for the disk, and the one with which a runtime waits for requests.
const CALLS: &str =
    "trace=/^(f(data)?sync|syncfs|mkdir(at)?|rmdir|rename(at2?)?|unlink(at)?|utimensat|epoll_p?wait)$";

/// The calls of the main thread of a gateway or an agent. By default, this thread processes all requests.
pub struct RequestThreadTrace(Daemon);

impl RequestThreadTrace {
    /// Starts to record. Fails if strace is missing or may not attach.
    pub async fn attach(process: &Daemon, dir: &Path) -> anyhow::Result<Self> {
        let pid = process.pid().to_string();
        let args = ["-y", "-e", CALLS, "-p", &pid].map(str::to_owned);
        let tracer = Daemon::start(&format!("strace-{pid}"), dir, Path::new("strace"), &args)?;
        wait_until("strace prints a line", TIMEOUT, || tracer.log().contains('\n')).await?;
        anyhow::ensure!(tracer.log().contains("attached"), "{}", tracer.log());
        Ok(Self(tracer))
    }

    /// Stops recording, and returns the calls that changed or synced files below `dir`.
    pub fn changes_below(self, dir: &Path) -> Vec<String> {
        let (log, dir) = (self.0.log(), dir.to_string_lossy());
        assert!(log.contains("epoll_"), "another thread processes the requests");
        let changes = log.lines().filter(|line| line.contains(&*dir));
        changes.map(str::to_owned).collect()
    }
}
