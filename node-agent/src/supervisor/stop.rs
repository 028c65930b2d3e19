//! Ends a worker process: after its requests, or by force if its `forward` does not end.

use std::sync::Arc;
use std::time::Duration;

use mosec_shm_ring::now_micros;
use mosec_types::{WorkerState, WorkerStatus};
use tokio::time::Instant;

use super::exit::Exit;
use super::process::Process;
use super::replica::{Replica, ShutdownTokens};
use crate::pool::Pool;
use crate::pool::worker::Worker;
use crate::pool::worker::hang::{ForwardLimits, ForwardState};

/// Time for a worker to exit after a request to stop.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of the checks whether a worker that stops is still busy.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Replica {
    /// Stops a worker after it has finished its requests.
    ///
    /// # Errors
    ///
    /// If the process ends before it is asked to stop, returns how it ended.
    pub(super) async fn drain(
        &self,
        process: &mut Process,
        worker: &Arc<Worker>,
        shutdown: &ShutdownTokens,
        time_limit: Duration,
    ) -> Result<Exit, Exit> {
        let quiet = async {
            // This waits for the whole pool, because a worker is needed while upstreams still send requests.
            while self
                .pool
                .idle_for()
                .is_none_or(|time| time < self.agent.config.quiet_period)
                || worker.is_busy(Instant::now())
                || self.may_get_calls()
            {
                tokio::time::sleep(BUSY_CHECK_INTERVAL).await;
            }
        };
        let finished = async {
            shutdown.hand_over.cancelled().await;
            // Other workers receive new requests. This one finishes those that it has.
            self.pool.pause_worker(worker);
            while worker.is_busy(Instant::now()) {
                tokio::time::sleep(BUSY_CHECK_INTERVAL).await;
            }
        };
        let done = async {
            tokio::select! {
                // `finished` is polled first, because it removes the worker from the pool before it completes. After
                // `quiet`, another batch could still arrive, which the worker would not run before it exits.
                biased;
                () = finished => {}
                () = quiet => {}
            }
        };
        tokio::select! {
            biased;
            () = shutdown.evict.cancelled() => process.kill(),
            exit = process.wait() => return Err(exit),
            () = worker.ring_failed.cancelled() => process.kill(),
            result = tokio::time::timeout(time_limit, done) => if result.is_err() {
                tracing::warn!(stage = %self.pool.stage, replica = %self.id, "drain timeout expired; stopping the worker");
            },
        }
        self.pool.remove_worker(worker);
        if let Err(error) = worker.channel.stop() {
            tracing::debug!(%error, "cannot ask a worker to stop");
        }
        Ok(self.wait_or_kill(process, worker).await)
    }

    /// Returns whether a worker of this node may still call the stage, directly or through other stages. The stage itself
    /// looks idle between two calls of a request.
    pub(crate) fn may_get_calls(&self) -> bool {
        let spec = &self.pool.spec;
        let callee = self.pool.stage;
        let is_caller = |worker: &&WorkerStatus| {
            worker.stage.revision == callee.revision
                && worker.stage != callee
                && spec.with_callees(&[worker.stage.stage]).contains(&callee.stage)
        };
        let is_active = |worker: &WorkerStatus| {
            let is_in_use = |pool: Arc<Pool>| {
                pool.idle_for()
                    .is_none_or(|time| time < self.agent.config.quiet_period)
            };
            // These workers may have left their pool, but still finish requests.
            matches!(worker.state, WorkerState::Draining | WorkerState::Replacing)
                || self.agent.pool(worker.stage).is_some_and(is_in_use)
        };
        let workers = || self.agent.workers().borrow().clone();
        spec.is_called(callee.stage) && workers().iter().filter(is_caller).any(is_active)
    }

    /// Waits until a process that was asked to stop has ended. Kills it after a timeout, or if its `forward` takes too long.
    pub(super) async fn wait_or_kill(&self, process: &mut Process, worker: &Worker) -> Exit {
        let late = async {
            while !matches!(
                self.forward_state(worker),
                ForwardState::Late(_) | ForwardState::Hung
            ) {
                tokio::time::sleep(BUSY_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            exit = process.wait() => return exit,
            () = tokio::time::sleep(STOP_TIMEOUT) => {}
            () = late => {}
        }
        tracing::warn!(stage = %self.pool.stage, replica = %self.id, "worker did not stop in time; killing it");
        process.kill_and_wait().await
    }

    fn forward_state(&self, worker: &Worker) -> ForwardState {
        let limits = ForwardLimits {
            timeout: self.stage.timeout,
            grace: self.agent.config.forward_grace,
            warm_up: *self.pool.warm_up.lock(),
        };
        limits.check(worker.running_batch(), now_micros())
    }

    /// Waits until the worker has to be killed because its `forward` does not end. Returns how long the `forward` has run.
    ///
    /// In the meantime, removes the worker from the pool while it is late. Its requests have probably expired, so upstreams
    /// would otherwise send new ones to it.
    pub(super) async fn wait_until_hung(&self, worker: &Arc<Worker>) -> Duration {
        let mut is_late = false;
        loop {
            let pause = match self.forward_state(worker) {
                ForwardState::InTime(pause) => {
                    if std::mem::take(&mut is_late) {
                        self.update(|status| status.state = WorkerState::Ready);
                        self.pool.add_worker(worker.clone());
                    }
                    pause
                }
                ForwardState::Late(pause) => {
                    if !std::mem::replace(&mut is_late, true) {
                        tracing::warn!(
                            stage = %self.pool.stage, replica = %self.id, timeout = ?self.stage.timeout,
                            "forward still runs after its timeout; its worker gets no new requests until it returns"
                        );
                        self.update(|status| {
                            let text = format!("forward exceeded its timeout of {:?}", self.stage.timeout);
                            status.state = WorkerState::Overdue;
                            status.last_error = Some(text);
                        });
                        self.pool.pause_worker(worker);
                    }
                    pause
                }
                ForwardState::Hung => {
                    let running = worker.running_batch();
                    return running.map_or(Duration::ZERO, |running| running.runs_for(now_micros()));
                }
            };
            tokio::time::sleep(pause).await;
        }
    }
}
