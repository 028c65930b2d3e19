//! Watches a worker while it serves requests, and applies its limits.

use std::time::Duration;

use mosec_dispatch::retry::WorkerEnd;
use mosec_shm_ring::WorkerEvent;
use mosec_types::WorkerState;
use mosec_types::topology::RunId;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Run, next_event};
use crate::pool::replicas::ReplacementPermit;
use crate::pool::worker::Worker;
use crate::supervisor::container::INSPECT_TIMEOUT;
use crate::supervisor::exit::Exit;
use crate::supervisor::recycle::{self, RecycleLimits};
use crate::supervisor::replica::{Replica, ShutdownTokens};
use crate::supervisor::stop::STOP_TIMEOUT;
use crate::supervisor::template::stall;
use mosec_failures::outliers::Diagnosis;

/// Interval of the checks whether a worker has reached a limit.
const LIMITS_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum time for which a process serves before it is replaced because of its memory, as a multiple of the time for its
/// start. Starts therefore take at most a tenth of the time.
const MIN_SERVING_FACTOR: u32 = 10;

impl Run<'_> {
    /// Watches a worker that is ready, until its process has ended.
    pub(super) async fn serve(&mut self, limits: RecycleLimits) -> Exit {
        let replica = self.replica;
        let worker = self.worker.clone();
        let ready_at = Instant::now();
        let _file_watch = self.watch_files();
        if let Some((pid, container)) = self.process.pid().zip(self.process.container.as_mut()) {
            let _ = tokio::time::timeout(INSPECT_TIMEOUT, container.attribute_to(pid)).await;
        }
        let hung = replica.wait_until_hung(&worker);
        let refused = async {
            worker.refused.cancelled().await;
            // The process has usually ended, and the reason is more useful.
            tokio::time::sleep(STOP_TIMEOUT).await;
        };
        let is_watched = self.process.is_fork() && !worker.has_connections();
        let stalled = stall::in_first_batch(self.process.pid().filter(|_| is_watched), replica, &worker);
        let group_stops = replica.wait_until_group_stops(&worker);
        tokio::pin!(hung, stalled, refused, group_stops);
        let mut limit_check = tokio::time::interval(LIMITS_INTERVAL);
        let mut diagnosis = worker.diagnosis.subscribe();
        let mut restarts = diagnosis.borrow().ejection.map_or(0, |it| it.restarts);
        diagnosis.mark_changed();
        loop {
            tokio::select! {
                exit = self.process.wait() => return exit,
                Ok(()) = diagnosis.changed() => {
                    let Diagnosis { ejection, flaky } = *diagnosis.borrow_and_update();
                    self.report_flakiness(flaky);
                    let before = std::mem::replace(&mut restarts, ejection.map_or(0, |it| it.restarts));
                    if let Some(error) = self.report_ejection(ejection).filter(|_| restarts > before) {
                        return self.restart_failing(&error).await;
                    }
                }
                event = next_event(&worker, &self.control) => {
                    if let Ok(WorkerEvent::LoopTime { watched_ms, blocked_ms }) = event {
                        replica.pool.record_loop_time(watched_ms, blocked_ms);
                    } else if let Err(exit) = self.handle_failure(event).await {
                        return exit;
                    }
                }
                () = &mut group_stops => return self.stop_with_group().await,
                ran_for = &mut hung => return self.kill_hung(ran_for).await,
                text = &mut stalled => {
                    replica.pool.metrics.hung.inc();
                    self.kill().await;
                    return Exit { text, end: WorkerEnd::Hung };
                }
                _ = limit_check.tick(), if limits.are_set() => {
                    if let Some((reason, permit)) = replica.check_limits(&worker, limits, ready_at - self.started_at, ready_at) {
                        return self.replace(&reason, permit).await;
                    }
                }
                () = worker.ring_failed.cancelled() => return self.kill_after_invalid_response().await,
                () = &mut refused => {
                    // Errors mean that the process is ending anyway.
                    let _ = worker.channel.stop();
                    let text = "stopped by its agent: the process refused a connection".into();
                    return Exit { text, ..self.wait_or_kill().await };
                }
                () = self.shutdown.stop.cancelled() => {
                    replica.update(|status| status.state = WorkerState::Draining);
                    if let Some(member) = self.member.as_ref().filter(|member| member.number > 0) {
                        return self.stop_after_first_rank(member.run).await;
                    }
                    let used = worker.leaving_since.lock().map_or(Duration::ZERO, |since| since.elapsed());
                    let drained = self.drain(self.shutdown, replica.drain_timeout.saturating_sub(used)).await;
                    return drained.unwrap_or_else(|exit| exit);
                }
            }
        }
    }

    /// Stops a worker that has reached a limit, after its requests.
    async fn replace(&mut self, reason: &str, permit: ReplacementPermit) -> Exit {
        let replica = self.replica;
        tracing::info!(stage = %replica.pool.stage, replica = %replica.id, reason, "worker is replaced");
        replica.add_message(&format!("is replaced: {reason}"));
        replica.pool.metrics.replaced.inc();
        replica.update(|status| status.state = WorkerState::Replacing);
        let drained = self.hand_over().await;
        // A process that ends before it is asked to stop has failed.
        self.replacement = drained.is_ok().then_some(permit);
        drained.unwrap_or_else(|exit| exit)
    }

    /// Stops rank 0 after its requests, because the agent of another rank is stopping.
    async fn stop_with_group(&mut self) -> Exit {
        self.replica.update(|status| status.state = WorkerState::Draining);
        let drained = self.hand_over().await;
        self.is_interrupted = drained.is_ok();
        let text = "stopped by its agent, because the agent of another rank is stopping".into();
        drained.map_or_else(|exit| exit, |exit| Exit { text, ..exit })
    }

    /// Stops any other rank, when rank 0 no longer needs it.
    async fn stop_after_first_rank(&mut self, run: RunId) -> Exit {
        let replica = self.replica;
        tokio::select! {
            exit = self.process.wait() => return exit,
            () = self.shutdown.evict.cancelled() => return self.kill().await,
            () = replica.wait_until_run_finishes(run, replica.drain_timeout) => {}
        }
        // Errors mean that the process is ending anyway.
        let _ = self.worker.channel.stop();
        self.wait_or_kill().await
    }

    /// Stops a worker that keeps failing its trials.
    async fn restart_failing(&mut self, error: &str) -> Exit {
        let text = format!(
            "{error}\nstopped by its agent: its requests kept failing while other replicas succeeded"
        );
        self.hand_over()
            .await
            .map_or_else(|exit| exit, |exit| Exit { text, ..exit })
    }

    /// Leaves new requests to the other workers, and stops this one after those that it has.
    async fn hand_over(&mut self) -> Result<Exit, Exit> {
        let replica = self.replica;
        let mut shutdown = self.shutdown.clone();
        shutdown.hand_over = CancellationToken::new();
        shutdown.hand_over.cancel();
        let of_agent = replica.agent.config.drain_timeout;
        let mut time_limit = recycle::drain_timeout(&replica.stage, replica.drain_timeout, of_agent);
        if replica.pool.spec.has_jobs() {
            // An interrupted job would start again, and reach the same limit in the next process.
            time_limit = time_limit.max(replica.drain_timeout);
        }
        self.drain(&shutdown, time_limit).await
    }

    /// Runs [`Replica::drain`], and keeps reading events, because jobs still report their progress.
    async fn drain(&mut self, shutdown: &ShutdownTokens, time_limit: Duration) -> Result<Exit, Exit> {
        let read_events = async {
            while let Ok(event) = next_event(&self.worker, &self.control).await {
                if let WorkerEvent::Failed { traceback } = event {
                    self.reported_error = Some(traceback);
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            drained = self.replica.drain(&mut self.process, &self.worker, shutdown, time_limit) => drained,
            never = read_events => never,
        }
    }

    async fn kill_hung(&mut self, ran_for: Duration) -> Exit {
        let Replica {
            pool, stage, agent, ..
        } = self.replica;
        pool.metrics.hung.inc();
        if self
            .worker
            .running_batch()
            .is_some_and(|running| running.is_warming_up)
        {
            // The next process gets more time.
            let mut warm_up = pool.warm_up.lock();
            *warm_up = (*warm_up).max(Some(ran_for));
        }
        self.kill().await;
        Exit {
            text: format!(
                "killed by its agent: forward ran for {:.1}s, with a timeout of {:?} and a grace of {:?}",
                ran_for.as_secs_f64(),
                stage.timeout,
                agent.config.forward_grace
            ),
            end: WorkerEnd::Hung,
        }
    }
}

impl Replica {
    /// Checks whether a worker has reached a limit and can be replaced. Returns a description of the limit, and the
    /// permission.
    ///
    /// `start_time`: time that its process needed to become ready.
    fn check_limits(
        &self,
        worker: &Worker,
        limits: RecycleLimits,
        start_time: Duration,
        ready_at: Instant,
    ) -> Option<(String, ReplacementPermit)> {
        // If the model itself needs more than `max_memory`, processes would otherwise be replaced all the time.
        let is_old_enough = ready_at.elapsed() >= start_time * MIN_SERVING_FACTOR;
        let memory = self.agent.board.memory_of(self.pool.stage, self.id);
        let reason = limits.reached(worker.response_count(), memory.filter(|_| is_old_enough));
        if worker.delays_replacement(reason.is_some() && self.pool.has_one_replica()) {
            return None;
        }
        Some((reason?, self.permit_replacement(start_time)?))
    }
}
