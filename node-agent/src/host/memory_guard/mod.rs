//! Kills one worker before the kernel kills the whole container at its memory limit (ADR 58).
//!
//! A thread reads the free memory of the [`container`], and follows the [`policy`]. It is no task, because it has to react
//! within milliseconds while the agent is busy.

mod container;
mod policy;

use std::sync::{Arc, OnceLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use mosec_os::host::{bytes_after, read_proc};
use mosec_shm_ring::Family;
use mosec_types::{WorkerState, WorkerStatus};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::sync::watch;

use self::container::Container;
pub(crate) use self::policy::KillOrder;
use self::policy::{MAX_INTERVAL, MIN_INTERVAL, Memory, ProcessSize, Trend, WorkerSize};
use super::usage::private_bytes;

/// The other workers continue when half of the victim's memory is free, or this much.
const ENOUGH_BYTES: u64 = 256 << 20;
/// Maximum time for which they wait for that.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Watches the memory of the agent's container until it is dropped.
pub(crate) struct MemoryGuard {
    container: Container,
    workers: Mutex<Vec<Weak<GuardedWorker>>>,
    /// Has the sizes of the workers a few seconds ago.
    status: watch::Receiver<Vec<WorkerStatus>>,
}

/// A worker that the guard may kill, until this is dropped.
pub(crate) struct GuardedWorker {
    pid: u32,
    family: Family,
    /// Its size before it has run code of its own. A fork has that of its template.
    inherited_bytes: u64,
    kill_reason: OnceLock<String>,
    rank: Mutex<KillOrder>,
}

impl MemoryGuard {
    /// Returns `None` if the kernel kills only single processes of the agent's cgroup.
    pub(crate) fn start(status: watch::Receiver<Vec<WorkerStatus>>) -> Option<Arc<Self>> {
        let guard = Arc::new(Self {
            container: Container::own()?,
            workers: Mutex::default(),
            status,
        });
        let weak = Arc::downgrade(&guard);
        let mut trend = Trend::default();
        let started = thread::Builder::new().name("memory-guard".into()).spawn(move || {
            while let Some(pause) = weak.upgrade().map(|guard| guard.check(&mut trend)) {
                thread::sleep(pause);
            }
        });
        if let Err(error) = started {
            tracing::warn!(%error, "cannot watch the memory of the container");
        }
        Some(guard)
    }

    pub(crate) fn add(&self, pid: u32, family: Family) -> Arc<GuardedWorker> {
        let worker = Arc::new(GuardedWorker {
            pid,
            family,
            inherited_bytes: private_bytes(pid),
            kill_reason: OnceLock::new(),
            rank: Mutex::new(KillOrder::Worker),
        });
        let mut workers = self.workers.lock();
        workers.retain(|other| other.strong_count() > 0);
        workers.push(Arc::downgrade(&worker));
        worker
    }

    /// Kills a worker if memory runs out. Returns the time until the next check.
    fn check(&self, trend: &mut Trend) -> Duration {
        let Some(memory) = self.container.read() else {
            return MAX_INTERVAL;
        };
        if trend.runs_out(memory, self.has_starting_worker(), Instant::now()) {
            let workers: Vec<_> = self.workers.lock().iter().filter_map(Weak::upgrade).collect();
            // Otherwise, the workers would use the rest of the memory while they are measured.
            workers.iter().for_each(|worker| worker.signal(Signal::STOP));
            self.kill_one(&workers, memory);
            workers.iter().for_each(|worker| worker.signal(Signal::CONT));
            *trend = Trend::default();
        }
        policy::check_interval(memory)
    }

    fn has_starting_worker(&self) -> bool {
        let starts =
            |status: &WorkerStatus| matches!(status.state, WorkerState::Starting | WorkerState::Replacing);
        self.status
            .borrow()
            .iter()
            .any(|status| status.pid.is_some() && starts(status))
    }

    /// Kills a worker, and waits until memory is free.
    fn kill_one(&self, workers: &[Arc<GuardedWorker>], memory: Memory) {
        let sizes = workers.iter().map(|worker| (worker, self.measure(worker)));
        let Some((victim, size)) = policy::pick_victim(sizes) else {
            return;
        };
        victim.kill_reason.get_or_init(|| {
            let used = size.bytes >> 20;
            let limit = memory.limit >> 20;
            format!("killed by its agent, out of memory: the worker used {used} MiB, and its container was almost full (limit: {limit} MiB)")
        });
        victim.family.kill_except_trackers();
        let enough = memory.free + ENOUGH_BYTES.min(size.bytes / 2);
        let deadline = Instant::now() + MAX_PAUSE;
        while Instant::now() < deadline && self.container.read().is_some_and(|now| now.free < enough) {
            thread::sleep(MIN_INTERVAL);
        }
    }

    fn measure(&self, worker: &GuardedWorker) -> WorkerSize {
        let mappings =
            |pid: Pid| read_proc(&format!("{}/smaps_rollup", pid.as_raw_pid())).unwrap_or_default();
        let read = |pid: Pid| ProcessSize {
            bytes: private_bytes(pid.as_raw_pid().cast_unsigned()),
            unshared_bytes: bytes_after("Private_Dirty:", &mappings(pid)),
        };
        let processes = Vec::from_iter(worker.family.pids().into_iter().map(read));
        let status = self.status.borrow();
        let earlier = status.iter().find(|status| status.pid == Some(worker.pid));
        let earlier_bytes = earlier
            .and_then(|status| status.usage)
            .map_or(0, |usage| usage.memory_bytes);
        WorkerSize::of(
            &processes,
            worker.inherited_bytes,
            earlier_bytes,
            *worker.rank.lock(),
        )
    }
}

impl GuardedWorker {
    pub(crate) fn set_rank(&self, rank: KillOrder) {
        *self.rank.lock() = rank;
    }

    /// Returns the error for the worker's status, if the guard has killed it.
    pub(crate) fn kill_reason(&self) -> Option<String> {
        self.kill_reason.get().cloned()
    }

    fn signal(&self, signal: Signal) {
        if let Some(group) = self.pid.try_into().ok().and_then(Pid::from_raw) {
            // This fails if all its processes have ended.
            let _ = kill_process_group(group, signal);
        }
    }
}
