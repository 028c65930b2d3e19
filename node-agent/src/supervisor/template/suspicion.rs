//! Finds modules that pass the checks of a template, but do not work after a fork.

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use mosec_types::{WorkerState, WorkerStatus};
use tokio_util::task::AbortOnDropHandle;

use super::registry::Templates;
use crate::pool::worker::Worker;
use crate::supervisor::replica::Replica;
use crate::supervisor::run_end::Suspicion;

/// Interval of the checks whether a worker has had its first request.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Time that `TimeLimit` in a worker needs to notice a hang and to end its process.
const HANG_MARGIN: Duration = Duration::from_secs(3);

impl Suspicion {
    /// Starts a task that refuses the template if `worker`, which is no fork, does not fail in the same place.
    pub(in crate::supervisor) fn check(
        self,
        replica: &Replica,
        templates: &Arc<Templates>,
        worker: &Arc<Worker>,
    ) -> AbortOnDropHandle<()> {
        let replica = replica.clone();
        let templates = templates.clone();
        let worker = worker.clone();
        AbortOnDropHandle::new(mosec_tasks::spawn(async move {
            let failure = match self {
                Self::FailedStart(error) => {
                    let ready = (replica.pool.stage, replica.id, WorkerState::Ready);
                    let is_ready = |it: &WorkerStatus| (it.stage, it.replica, it.state) == ready;
                    // The agent keeps the sender.
                    let _ = replica
                        .agent
                        .workers()
                        .wait_for(|all| all.iter().any(is_ready))
                        .await;
                    format!(
                        "the template or its fork did not start ({:.300})",
                        error.trim_end().lines().last().unwrap_or_default()
                    )
                }
                Self::HungCall => {
                    while worker.response_count() == 0 {
                        tokio::time::sleep(CHECK_INTERVAL).await;
                    }
                    // A connection also counts as a response if it has timed out.
                    if worker.has_connections() {
                        tokio::time::sleep(hang_times(&replica).end).await;
                    }
                    "a fork hung in its first call".into()
                }
            };
            let reason = format!(
                "{failure}, but a new process works: if this repeats, move more of the setup into `__init__`"
            );
            templates.refuse_for_now(&replica, &reason);
        }))
    }
}

/// The first call of a worker with connections. The agent does not see its progress, and the worker ends itself if it hangs.
pub(in crate::supervisor) struct FirstCall {
    began: Arc<OnceLock<Instant>>,
    _task: AbortOnDropHandle<()>,
}

impl FirstCall {
    pub(in crate::supervisor) fn watch(worker: Arc<Worker>) -> Self {
        let began = Arc::new(OnceLock::new());
        let result = began.clone();
        let task = mosec_tasks::spawn(async move {
            while worker.depth() == 0 && worker.response_count() == 0 {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            result.get_or_init(Instant::now);
        });
        Self {
            began,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns whether a worker that hangs in this call would end itself now.
    pub(in crate::supervisor) fn has_just_expired(&self, replica: &Replica) -> bool {
        self.began
            .get()
            .is_some_and(|began| hang_times(replica).contains(&began.elapsed()))
    }
}

/// Returns the times after the agent has noticed a call at which a worker ends itself if the call hangs.
fn hang_times(replica: &Replica) -> Range<Duration> {
    let limit = replica
        .stage
        .timeout
        .saturating_add(replica.agent.config.forward_grace);
    limit.saturating_sub(CHECK_INTERVAL * 2)..limit.saturating_add(HANG_MARGIN)
}
