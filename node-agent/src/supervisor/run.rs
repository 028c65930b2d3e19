//! Watches one worker process from its start to its end: adds it to the pool, applies its limits, and cleans up after it.

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::retry::WorkerEnd;
use mosec_shm_ring::{AgentChannel, Readable, WorkerEvent};
use mosec_types::{StartPhase, WorkerState};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::engine_metrics::{labels_of, publish_metrics};
use super::process::{Exit, Process};
use super::progress::{self, StartReport};
use super::recycle::{self, RecycleLimits};
use super::replica::{Replica, ShutdownTokens};
use super::starts::{self, StartPermit};
use super::stop::STOP_TIMEOUT;
use crate::logs::LogCapture;
use crate::pool::replicas::ReplacementPermit;
use crate::pool::retries::WorkerGuard;
use crate::pool::worker::Worker;
use crate::pool::worker::engine::{Address, Engine};
use crate::pool::worker::engine_activity::Activity;
use crate::pool::worker::ring_reader::{drain_ring, read_ring};

/// Time between SIGTERM and SIGKILL for the processes that a worker leaves after a request to stop.
const STOP_GRACE: Duration = Duration::from_secs(4);
/// The same after a failure, when requests may wait for the next worker.
const FAILURE_GRACE: Duration = Duration::from_secs(1);
/// Maximum time for the start of a successor, as a multiple of the time that its predecessor took. `MAX_PERMIT_TIME` is
/// added to it.
const MAX_START_FACTOR: u32 = 2;
/// Interval of the checks whether a worker has reached a limit.
const LIMITS_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum time for which a process serves before it is replaced because of its memory, as a multiple of the time for its
/// start. Starts therefore take at most a tenth of the time.
const MIN_SERVING_FACTOR: u32 = 10;

/// A process that was started and has received its configuration.
pub(super) struct StartedProcess {
    pub(super) process: Process,
    pub(super) worker: Arc<Worker>,
    pub(super) control: Readable,
    pub(super) capture: Option<LogCapture>,
}

/// How a worker process ended.
pub(super) struct RunEnd {
    pub(super) ready_for: Option<Duration>,
    pub(super) error: String,
    /// Ids of the requests that the process was running, separated by commas.
    pub(super) request_ids: Option<String>,
    /// Set if requests wait for the successor, because the process has reached a limit or is broken.
    pub(super) replacement: Option<ReplacementPermit>,
    /// Whether the process has asked for its replacement, for example after a CUDA error.
    pub(super) is_broken: bool,
}

impl RunEnd {
    /// The process did not become ready.
    pub(super) fn not_ready(error: impl ToString) -> Self {
        Self {
            ready_for: None,
            error: error.to_string(),
            request_ids: None,
            replacement: None,
            is_broken: false,
        }
    }

    /// Adds the request ids after the first line of a message, as workers do in their own lines.
    pub(super) fn with_request_ids(&self, mut message: String) -> String {
        if let Some(ids) = &self.request_ids {
            let end = message.find('\n').unwrap_or(message.len());
            message.insert_str(end, &format!(" request_id={ids}"));
        }
        message
    }
}

impl Replica {
    /// Supervises a process until it has ended, and then retries the requests that it had. The permits are dropped when the
    /// worker is ready, or when they expire.
    pub(super) async fn supervise_process(
        &self,
        started: StartedProcess,
        report: StartReport<'_>,
        start_permit: StartPermit,
        mut replacement: Option<ReplacementPermit>,
        limits: RecycleLimits,
        shutdown: &ShutdownTokens,
    ) -> RunEnd {
        let mut start_permit = Some(start_permit);
        let started_at = Instant::now();
        let stop = &shutdown.stop;
        let StartedProcess {
            mut process,
            worker,
            control,
            capture,
        } = started;
        // If this function panics, dropping these values kills the process, ends the tasks and retries the requests.
        let guard = WorkerGuard::new(self.pool.clone(), worker.clone());
        let reader = AbortOnDropHandle::new(tokio::spawn(read_ring(worker.clone(), self.pool.clone())));
        let watcher = AbortOnDropHandle::new(tokio::spawn({
            let (worker, pool) = (worker.clone(), self.pool.clone());
            async move { worker.watch_batches(&pool).await }
        }));
        let hung = self.wait_until_hung(&worker);
        let refused = async {
            worker.refused.cancelled().await;
            // The process has usually ended, and the reason is more useful.
            tokio::time::sleep(STOP_TIMEOUT).await;
        };
        tokio::pin!(hung, refused);
        let mut limit_check = tokio::time::interval(LIMITS_INTERVAL);
        let max_start = replacement
            .as_ref()
            .map_or(Duration::ZERO, |permit| permit.max_start);
        let (mut phase, mut report_due) = (StartPhase::Loading, tokio::time::interval(progress::INTERVAL));
        let start_timeout = self.stage.start_timeout.unwrap_or(Duration::MAX);
        let mut is_late = std::pin::pin!(tokio::time::sleep(start_timeout));
        let mut reported_error = None;
        let mut ready_at = None;
        let mut engine_tasks = None;
        let (mut is_broken, mut started_ids) = (false, None);
        let exit = loop {
            tokio::select! {
                exit = process.wait() => break exit,
                event = next_event(&worker.channel, &control) => match event {
                    Ok(event @ (WorkerEvent::Ready | WorkerEvent::EngineReady { .. })) => {
                        if let WorkerEvent::EngineReady { address } = event {
                            let own_dir = self.agent.config.isolation.as_ref().map(|_| process.socket_dir());
                            let address = match Address::new(address, own_dir) {
                                Ok(address) => address,
                                Err(error) => {
                                    let text = format!("cannot use the socket of the replica: {error}");
                                    break Exit { text, ..process.kill_and_wait().await };
                                }
                            };
                            let mut engine = Engine {
                                address: Arc::new(address),
                                max_concurrency: self.stage.max_concurrency.unwrap_or(1),
                                activity: None,
                            };
                            engine_tasks = self.observe_engine(&mut engine, &process);
                            worker.use_engine(engine);
                        }
                        ready_at = Some(Instant::now());
                        start_permit = None;
                        self.pool.record_start(started_at.elapsed());
                        self.add_message(&format!("ready after {:.1}s", started_at.elapsed().as_secs_f64()));
                        self.pool.add_worker(worker.clone());
                        replacement = None;
                        self.update(|status| {
                            status.state = WorkerState::Ready;
                            status.failed_starts = 0;
                        });
                        tracing::info!(stage = %self.pool.stage, replica = %self.id, pid = process.pid(), "worker is ready");
                    }
                    Ok(WorkerEvent::WarmingUp) => phase = StartPhase::WarmingUp,
                    Ok(WorkerEvent::Failed { traceback }) => reported_error = Some(traceback),
                    Ok(WorkerEvent::Broken { reason, started }) => {
                        (is_broken, started_ids) = (true, started);
                        replacement = ready_at.and_then(|at| self.permit_replacement(at - started_at));
                        self.pool.remove_worker(&worker);
                        process.kill_and_wait().await;
                        // If requests ran at the same time, one may have got the error that another has caused.
                        let has_suspects = worker.has_connections() && worker.depth() > 1;
                        let end = if has_suspects { WorkerEnd::Crashed } else { WorkerEnd::Killed };
                        break Exit { text: reason, end };
                    }
                    Ok(_) => {}
                    // The worker has closed its socket because it exits, or has sent an invalid message.
                    Err(error) => {
                        tracing::debug!(stage = %self.pool.stage, replica = %self.id, error, "control socket closed");
                        self.pool.remove_worker(&worker);
                        break self.wait_or_kill(&mut process, &worker).await;
                    }
                },
                _ = report_due.tick(), if ready_at.is_none() => {
                    report.publish(phase, capture.as_ref().map(LogCapture::last_line).unwrap_or_default());
                }
                () = &mut is_late, if ready_at.is_none() => {
                    let text = format!("the worker was still {} after {start_timeout:?}: raise `start_timeout`", phase.name());
                    break Exit { text, ..process.kill_and_wait().await };
                }
                () = tokio::time::sleep_until(started_at + starts::MAX_PERMIT_TIME), if start_permit.is_some() => {
                    start_permit = None;
                }
                () = tokio::time::sleep_until(started_at + max_start), if replacement.is_some() => {
                    replacement = None;
                    self.update(|status| status.state = WorkerState::Starting);
                }
                ran_for = &mut hung => {
                    self.pool.metrics.hung.inc();
                    if worker.running_batch().is_some_and(|running| running.is_warming_up) {
                        // The next process gets more time.
                        let mut warm_up = self.pool.warm_up.lock();
                        *warm_up = (*warm_up).max(Some(ran_for));
                    }
                    process.kill_and_wait().await;
                    break Exit {
                        text: format!(
                            "killed by its agent: forward ran for {:.1}s, with a timeout of {:?} and a grace of {:?}",
                            ran_for.as_secs_f64(), self.stage.timeout, self.agent.config.forward_grace
                        ),
                        end: WorkerEnd::Hung,
                    };
                }
                _ = limit_check.tick(), if ready_at.is_some() && limits.are_set() => {
                    let reached = ready_at.and_then(|at| self.check_limits(&worker, limits, at - started_at, at));
                    let Some((reason, permit)) = reached else { continue };
                    tracing::info!(stage = %self.pool.stage, replica = %self.id, reason, "worker is replaced");
                    self.add_message(&format!("is replaced: {reason}"));
                    self.pool.metrics.replaced.inc();
                    replacement = Some(permit);
                    self.update(|status| status.state = WorkerState::Replacing);
                    let hand_over = CancellationToken::new();
                    hand_over.cancel();
                    let shutdown = ShutdownTokens { hand_over, ..shutdown.clone() };
                    let time_limit = recycle::drain_timeout(&self.stage, self.drain_timeout, self.agent.config.drain_timeout);
                    let drained = self.drain(&mut process, &worker, &shutdown, time_limit).await;
                    // A process that ends before it is asked to stop has failed.
                    break drained.unwrap_or_else(|exit| {
                        replacement = None;
                        exit
                    });
                }
                () = worker.ring_failed.cancelled() => {
                    process.kill_and_wait().await;
                    break Exit {
                        text: "the worker sent an invalid response".into(),
                        end: WorkerEnd::Crashed,
                    };
                }
                () = &mut refused => {
                    // Errors mean that the process is ending anyway.
                    let _ = worker.channel.stop();
                    let exit = self.wait_or_kill(&mut process, &worker).await;
                    break Exit { text: "stopped by its agent: the process refused a connection".into(), ..exit };
                }
                () = stop.cancelled(), if ready_at.is_none() => {
                    // An engine may have files that its process deletes.
                    let reacts = self.stage.engine.is_some() && !shutdown.evict.is_cancelled();
                    if reacts && worker.channel.stop().is_ok() {
                        break self.wait_or_kill(&mut process, &worker).await;
                    }
                    // A worker does not react while it loads a model.
                    break process.kill_and_wait().await;
                }
                () = stop.cancelled(), if ready_at.is_some() => {
                    self.update(|status| status.state = WorkerState::Draining);
                    let drained = self.drain(&mut process, &worker, shutdown, self.drain_timeout).await;
                    break drained.unwrap_or_else(|exit| exit);
                }
            }
        };
        drop(engine_tasks);
        watcher.abort();
        reader.abort();
        let _ = reader.await;
        // The process has ended, so no further responses follow these.
        drain_ring(&worker, &self.pool);
        if let Some(ids) = started_ids {
            self.pool.requeue_unstarted(worker.take_except(&ids));
        }
        let request_ids = worker.started_request_ids();
        guard.finish(exit.end);
        let ready_for = ready_at.map(|at| at.elapsed());
        let grace = if shutdown.evict.is_cancelled() {
            Duration::ZERO
        } else if stop.is_cancelled() || (replacement.is_some() && !is_broken) {
            STOP_GRACE
        } else {
            FAILURE_GRACE
        };
        // Processes that the worker has forked can still write to its memory.
        process.stop_others(grace).await;
        worker.channel.reclaim();
        process.remove_socket_dir().await;
        if let Some(capture) = capture {
            capture.finish().await;
        }
        RunEnd {
            ready_for,
            error: reported_error.unwrap_or(exit.text),
            request_ids,
            replacement: replacement.filter(|_| ready_at.is_some()),
            is_broken,
        }
    }

    /// Publishes the metrics of an engine and reports its activity, until the tasks are dropped. Returns `None` for Python
    /// workers, which send their own metrics and have no health checks.
    fn observe_engine(&self, engine: &mut Engine, process: &Process) -> Option<[AbortOnDropHandle<()>; 2]> {
        self.stage.engine.as_ref()?;
        let publish = publish_metrics(
            engine.clone(),
            labels_of(self),
            self.agent.metrics_registry.clone(),
            process.mask.clone(),
        );
        // Only responses to clients count as activity, and not those with metrics.
        let activity = engine.activity.insert(Activity::default()).clone();
        let report = activity.report(process.socket_dir().to_owned(), self.stage.timeout);
        Some([tokio::spawn(publish), tokio::spawn(report)].map(AbortOnDropHandle::new))
    }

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
        let reason = limits.reached(worker.response_count(), memory.filter(|_| is_old_enough))?;
        Some((reason, self.permit_replacement(start_time)?))
    }

    /// `start_time`: time that the current process needed to become ready.
    fn permit_replacement(&self, start_time: Duration) -> Option<ReplacementPermit> {
        let max_start = start_time * MAX_START_FACTOR + starts::MAX_PERMIT_TIME;
        self.pool.permit_replacement(max_start)
    }
}

/// Returns the next event of the worker.
///
/// # Cancel safety
///
/// This function is cancel safe.
async fn next_event(channel: &AgentChannel, control: &Readable) -> Result<WorkerEvent, String> {
    loop {
        match channel.poll_event() {
            Ok(Some(WorkerEvent::Disconnected)) => return Err("closed".into()),
            Ok(Some(event)) => return Ok(event),
            Ok(None) => {}
            Err(error) => return Err(error.to_string()),
        }
        control.wait().await.map_err(|error| error.to_string())?;
    }
}
