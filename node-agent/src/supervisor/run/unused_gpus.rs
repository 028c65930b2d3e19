//! Shows in the status and the log that a replica serves requests without using a GPU that it reserves.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mosec_os::host;
use mosec_types::worker::describe_unused_gpus;
use rustix::process::Pid;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::Run;
use crate::gpus::{Device, ProcessOwner};
use crate::pool::worker::Worker;
use crate::supervisor::replica::Replica;

/// Interval of the checks while a replica has requests. A program that it starts for one request needs longer for CUDA.
const INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time for which a slow driver delays a replica that has run its examples.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

impl Run<'_> {
    /// Begins to watch the GPUs of a worker that is about to be ready. Examples count as requests, so `deploy` sees the
    /// result for them.
    pub(super) async fn watch_gpus(&mut self, has_run_examples: bool) {
        let Some(pid) = self.process.pid().filter(|_| !self.replica.gpus.is_empty()) else {
            return;
        };
        let mut watch = GpuWatch {
            replica: self.replica.clone(),
            pid,
            unused: self.replica.gpus.clone(),
            published: Vec::new(),
        };
        if has_run_examples {
            let _ = timeout(FIRST_CHECK_TIMEOUT, watch.check(true)).await;
        }
        let task = mosec_tasks::spawn(watch.run(self.worker.clone(), has_run_examples));
        self.tasks.push(AbortOnDropHandle::new(task));
    }
}

struct GpuWatch {
    replica: Replica,
    pid: u32,
    /// The GPUs that were certainly unused in all checks. A model that is unloaded later has still used its GPU.
    unused: Vec<u32>,
    published: Vec<u32>,
}

impl GpuWatch {
    async fn run(mut self, worker: Arc<Worker>, has_run_examples: bool) {
        self.check(has_run_examples).await;
        let mut checked_count = 0;
        while !self.unused.is_empty() {
            sleep(INTERVAL).await;
            let count = worker.response_count();
            if count != checked_count || worker.is_busy(Instant::now()) {
                checked_count = count;
                self.check(has_run_examples || count > 0).await;
            }
        }
    }

    /// Asks the driver, and publishes the result if the replica has served requests before. This is cancel safe.
    async fn check(&mut self, has_served: bool) {
        let agent = &self.replica.agent;
        let devices = agent.devices.borrow().clone();
        let workers = BTreeSet::from_iter(agent.workers().borrow().iter().filter_map(|it| it.pid));
        let pid = self.pid;
        let mut numbers = self.unused.clone();
        let unused = mosec_tasks::spawn_blocking(move || {
            let is_unused = |device: &Device| device.is_unused_by_replica(|it| owner_of(it, pid, &workers));
            numbers.retain(|&number| devices.get(number as usize).is_some_and(is_unused));
            numbers
        });
        self.unused = unused.await.unwrap_or_default();
        if has_served && self.unused != self.published {
            self.publish();
        }
    }

    fn publish(&mut self) {
        if self.published.is_empty() {
            self.replica.log_warning(&describe_unused_gpus(&self.unused));
        } else if self.unused.is_empty() {
            self.replica
                .add_message("may now be using its GPUs, so the warning about them ends");
        }
        self.published.clone_from(&self.unused);
        self.replica
            .update(|status| status.unused_gpus.clone_from(&self.unused));
    }
}

/// Each replica has a process group, whose ID is that of its first process.
fn owner_of(pid: u32, own_group: u32, groups: &BTreeSet<u32>) -> ProcessOwner {
    let process = pid
        .try_into()
        .ok()
        .and_then(Pid::from_raw)
        .and_then(host::process);
    match process.map(|process| process.group.cast_unsigned()) {
        Some(group) if group == own_group => ProcessOwner::ThisReplica,
        Some(group) if groups.contains(&group) => ProcessOwner::OtherReplica,
        _ => ProcessOwner::Unknown,
    }
}
