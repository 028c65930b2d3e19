//! Notices a fork that waits for a thread or a lock of its template.
//!
//! A start has no time limit, and a first batch gets minutes, because both may compile or download. Such work uses a
//! processor, and a deadlock does not. A wrong guess only costs a start without the template.

use std::time::Duration;

use mosec_shm_ring::now_micros;
use mosec_tasks::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::host::usage::Meter;
use crate::pool::worker::Worker;
use crate::supervisor::replica::Replica;

/// Long enough that a few ticks of a background thread round to 0 %.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a start may do nothing. Most network clients give up earlier.
const MAX_IDLE_START: Duration = Duration::from_secs(60);

/// Waits until a fork has stalled during its start, and returns the error. Never returns without a `pid`.
pub(in crate::supervisor) async fn in_start(pid: Option<u32>) -> String {
    wait_until_idle(pid, MAX_IDLE_START).await;
    format!("it did nothing for {MAX_IDLE_START:?}; if it has to wait longer, set `start_timeout`")
}

/// The same for its first batch, after the time that any other batch gets.
pub(in crate::supervisor) async fn in_first_batch(
    pid: Option<u32>,
    replica: &Replica,
    worker: &Worker,
) -> String {
    let limit = replica
        .stage
        .timeout
        .saturating_add(replica.agent.config.forward_grace);
    let is_overdue = || {
        worker
            .running_batch()
            .is_some_and(|batch| batch.runs_for(now_micros()) >= limit)
    };
    while pid.is_some() && worker.is_warming_up() {
        if !is_overdue() {
            sleep(MEASURE_INTERVAL).await;
        } else if is_idle(pid).await && is_overdue() {
            return format!(
                "killed by its agent: the first forward of this fork did nothing after {limit:?}"
            );
        }
    }
    std::future::pending().await
}

async fn wait_until_idle(pid: Option<u32>, time: Duration) {
    // Most starts end before the first measurement.
    sleep(MEASURE_INTERVAL).await;
    let mut since = Instant::now();
    while since.elapsed() < time {
        if !is_idle(pid).await {
            since = Instant::now();
        }
    }
}

/// Watches a process group for some seconds, and returns whether it has used almost no processor time.
async fn is_idle(pid: Option<u32>) -> bool {
    let Some(pid) = pid else {
        return std::future::pending().await;
    };
    let measure = |mut meter: Meter| spawn_blocking(move || (meter.measure(&[pid].into()), meter));
    let Ok((_, meter)) = measure(Meter::default()).await else {
        return false;
    };
    sleep(MEASURE_INTERVAL).await;
    let result = measure(meter).await;
    result.is_ok_and(|(groups, _)| groups.get(&pid).is_some_and(|it| it.usage.cpu_percent == 0))
}
