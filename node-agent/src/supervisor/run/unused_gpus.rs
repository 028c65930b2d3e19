//! Shows in the status and the log that a replica serves requests without using a GPU that it reserves.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mosec_os::host;
use mosec_types::resources::VISIBLE_DEVICES;
use mosec_types::worker::describe_unused_gpus;
use rustix::process::Pid;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::Run;
use crate::gpus::{self, DEVICE_ORDER, Device, ProcessOwner};
use crate::pool::worker::Worker;
use crate::supervisor::replica::Replica;

/// Interval of the checks while a replica has requests. A program that it starts for one request needs longer for CUDA.
const INTERVAL: Duration = Duration::from_millis(250);
/// The same without requests, while the replica has a warning.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time for which a slow driver delays a replica that has run its examples.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

impl Run<'_> {
    /// Begins to watch the GPUs of a worker that is about to be ready. Examples count as requests, so `deploy` sees the
    /// result for them.
    pub(super) async fn watch_gpus(&mut self, has_run_examples: bool) {
        let Some(pid) = self.process.pid().filter(|_| self.replica.stage.needs.gpus > 0) else {
            return;
        };
        let mut watch = GpuWatch {
            replica: self.replica.clone(),
            pid,
            unused: None,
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
    /// The GPUs that were certainly unused in all checks, or `None` before the first. A model that is unloaded later has
    /// still used its GPU.
    unused: Option<Vec<(u32, Device)>>,
    published: Vec<u32>,
}

impl GpuWatch {
    async fn run(mut self, worker: Arc<Worker>, has_run_examples: bool) {
        self.check(has_run_examples).await;
        let mut checked_count = 0;
        let mut checked_at = Instant::now();
        while self.unused.as_ref().is_some_and(|unused| !unused.is_empty()) {
            sleep(INTERVAL).await;
            let count = worker.response_count();
            let now = Instant::now();
            // The model may be loading in the background.
            let is_warning_old = !self.published.is_empty() && now - checked_at >= IDLE_INTERVAL;
            if count != checked_count || worker.is_busy(now) || is_warning_old {
                checked_count = count;
                checked_at = now;
                self.check(has_run_examples || count > 0).await;
            }
        }
    }

    /// Asks the driver, and publishes the result if the replica has served requests before. This is cancel safe.
    async fn check(&mut self, has_served: bool) {
        let replica = self.replica.clone();
        let workers = BTreeSet::from_iter(replica.agent.workers().borrow().iter().filter_map(|it| it.pid));
        let pid = self.pid;
        let before = self.unused.clone();
        let unused = mosec_tasks::spawn_blocking(move || {
            let mut gpus = before.unwrap_or_else(|| reserved_gpus(&replica));
            gpus.retain(|(_, device)| device.is_unused_by_replica(|it| owner_of(it, pid, &workers)));
            gpus
        });
        let unused = self.unused.insert(unused.await.unwrap_or_default());
        let numbers = Vec::from_iter(unused.iter().map(|&(number, _)| number));
        if has_served && numbers != self.published {
            self.publish(numbers);
        }
    }

    fn publish(&mut self, numbers: Vec<u32>) {
        if self.published.is_empty() {
            self.replica.log_warning(&describe_unused_gpus(&numbers));
        } else if numbers.is_empty() {
            self.replica
                .add_message("may now be using its GPUs, so the warning about them ends");
        }
        self.replica
            .update(|status| status.unused_gpus.clone_from(&numbers));
        self.published = numbers;
    }
}

/// Returns the GPUs of a replica with their numbers. Blocks.
fn reserved_gpus(replica: &Replica) -> Vec<(u32, Device)> {
    // `python server.py` has no placements with GPUs, and names them in the `env` of each replica.
    if replica.gpus.is_empty()
        && let Some(env) = replica.stage.env_of(replica.id)
        && let Some(list) = env.get(VISIBLE_DEVICES)
    {
        return gpus::devices_in(list, env.get(DEVICE_ORDER).map(String::as_str));
    }
    let devices = replica.agent.devices.borrow();
    let with_device = |&number: &u32| Some((number, devices.get(number as usize)?.clone()));
    replica.gpus.iter().filter_map(with_device).collect()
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
