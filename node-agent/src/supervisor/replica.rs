//! Keeps one replica running: starts its process, adds it to the pool when it is ready, and restarts it when it ends.

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::retry::WorkerEnd;
use mosec_shm_ring::{AgentChannel, ChannelConfig, ControlError, Readable, WorkerEvent, now_micros};
use mosec_types::{Generation, ReplicaId, StageSpec, StartPhase, WorkerState, worker};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::backoff::BackOff;
use super::engine_metrics::{labels_of, publish_metrics};
use super::process::{Exit, Process, worker_spec};
use super::progress::{self, StartReport};
use super::recycle::{self, RecycleLimits};
use super::setup::Shared;
use super::starts::{self, StartPermit};
use crate::agent::Agent;
use crate::code::{self, CodeError, PreparedCode};
use crate::logs::{LogCapture, WorkerLog};
use crate::pool::Pool;
use crate::pool::replicas::ReplacementPermit;
use crate::pool::retries::WorkerGuard;
use crate::pool::worker::Worker;
use crate::pool::worker::engine::Engine;
use crate::pool::worker::engine_activity::Activity;
use crate::pool::worker::hang::{ForwardLimits, ForwardState};
use crate::pool::worker::ring_reader::{drain_ring, read_ring};

/// Time for a worker to exit after a request to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between SIGTERM and SIGKILL for the processes that a worker leaves after a request to stop.
const STOP_GRACE: Duration = Duration::from_secs(4);
/// The same after a failure, when requests may wait for the next worker.
const FAILURE_GRACE: Duration = Duration::from_secs(1);
/// Interval of the checks whether a worker that stops is still busy.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for the start of a successor, as a multiple of the time that its predecessor took. `MAX_PERMIT_TIME` is
/// added to it.
const MAX_START_FACTOR: u32 = 2;
/// Interval of the checks whether a worker has reached a limit.
const LIMITS_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum time for which a process serves before it is replaced because of its memory, as a multiple of the time for its
/// start. Starts therefore take at most a tenth of the time.
const MIN_SERVING_FACTOR: u32 = 10;

/// Configuration of one replica.
pub(crate) struct Replica {
    pub(crate) agent: Agent,
    pub(super) shared: Arc<Shared>,
    pub(crate) id: ReplicaId,
    pub(crate) stage: StageSpec,
    pub(crate) pool: Arc<Pool>,
    /// If `None`, the worker writes to the output of the agent.
    pub(crate) log: Option<WorkerLog>,
    /// Numbers of the GPUs that are reserved for the replica.
    pub(crate) gpus: Vec<u32>,
    /// Maximum memory of the process, in bytes.
    pub(crate) memory_limit: Option<u64>,
    pub(crate) drain_timeout: Duration,
}

/// A process that was started and has received its configuration.
struct StartedProcess {
    process: Process,
    worker: Arc<Worker>,
    control: Readable,
    capture: Option<LogCapture>,
}

/// How a worker process ended.
struct RunEnd {
    ready_for: Option<Duration>,
    error: String,
    /// Ids of the requests that the process was running, separated by commas.
    request_ids: Option<String>,
    /// Set if requests wait for the successor, because the process has reached a limit or is broken.
    replacement: Option<ReplacementPermit>,
    /// Whether the process has asked for its replacement, for example after a CUDA error.
    is_broken: bool,
}

impl RunEnd {
    /// The process did not become ready.
    fn not_ready(error: impl ToString) -> Self {
        Self {
            ready_for: None,
            error: error.to_string(),
            request_ids: None,
            replacement: None,
            is_broken: false,
        }
    }

    /// Adds the request ids after the first line of a message, as workers do in their own lines.
    fn with_request_ids(&self, mut message: String) -> String {
        if let Some(ids) = &self.request_ids {
            let end = message.find('\n').unwrap_or(message.len());
            message.insert_str(end, &format!(" request_id={ids}"));
        }
        message
    }
}

/// Tokens that end a replica when they are cancelled.
#[derive(Clone)]
pub(crate) struct ShutdownTokens {
    /// The replica serves until its stage gets no more requests on this node, and then stops.
    pub(crate) stop: CancellationToken,
    /// The replica accepts no new requests after `stop`, because the stage has other replicas.
    pub(crate) hand_over: CancellationToken,
    /// The replica ends immediately. Its requests fail or are retried elsewhere. This also cancels `stop`.
    evict: CancellationToken,
}

impl ShutdownTokens {
    pub(crate) fn new(evict: &CancellationToken) -> Self {
        Self {
            stop: evict.child_token(),
            hand_over: CancellationToken::new(),
            evict: evict.clone(),
        }
    }
}

/// Runs a replica until `shutdown` ends it. Restarts its process if necessary.
pub(crate) async fn supervise(replica: Replica, shutdown: ShutdownTokens) {
    let stop = &shutdown.stop;
    let guard = replica.pool.register_replica(replica.id);
    let mut backoff = BackOff::default();
    let mut generation = Generation::default();
    let mut replacement = None;
    let mut last_error = String::new();
    let mut has_failed = false;
    while !stop.is_cancelled() {
        generation.0 = generation.0.wrapping_add(1);
        if std::mem::take(&mut has_failed) {
            replica.pool.metrics.restarts.inc();
        }
        let mut end = replica
            .run_process(generation, &shutdown, replacement.take())
            .await;
        replacement = end.replacement.take();
        let is_planned = stop.is_cancelled() || (replacement.is_some() && !end.is_broken);
        if is_planned && end.request_ids.is_some() {
            replica.add_message(&end.with_request_ids(format!("ended: {}", end.error)));
        }
        if is_planned {
            continue;
        }
        has_failed = true;
        // Only a request breaks a process, so a pause would prevent no loop. It would let one client delay all others.
        let pause = if end.is_broken {
            Duration::ZERO
        } else {
            backoff.next_pause(end.ready_for)
        };
        // If the same error occurs again, its traceback is not repeated.
        let error = if end.error == last_error {
            worker::without_traceback(&end.error)
        } else {
            end.error.as_str().into()
        };
        let (stage, id, name) = (replica.pool.stage, replica.id, &replica.stage.name);
        let (error, pause_ms) = (&*error, pause.as_millis() as u64);
        if end.ready_for.is_some() {
            let request_id = end.request_ids.as_deref();
            tracing::warn!(%stage, name, replica = %id, pause_ms, error, request_id, "worker ended");
        } else {
            tracing::error!(%stage, name, replica = %id, pause_ms, error, "worker cannot start");
            guard.record_failed_start();
        }
        let message = format!("ended; restarts in {:.1}s: {error}", pause.as_secs_f64());
        replica.add_message(&end.with_request_ids(message));
        replica.update(|status| {
            status.state = WorkerState::BackOff;
            status.pid = None;
            status.restarts += 1;
            status.failed_starts = if end.ready_for.is_some() {
                0
            } else {
                status.failed_starts + 1
            };
            status.last_error = Some(worker::trim_error(&end.error));
        });
        last_error = end.error;
        stop.run_until_cancelled(tokio::time::sleep(pause)).await;
    }
    replica.add_message("stopped as requested");
    replica.agent.board.remove(replica.pool.stage, replica.id);
}

impl Replica {
    fn update(&self, change: impl FnOnce(&mut mosec_types::WorkerStatus)) {
        self.agent.board.update(self.pool.stage, self.id, change);
    }

    /// Adds a message to the log of the worker.
    fn add_message(&self, text: &str) {
        if let Some(log) = &self.log {
            log.add_message(text);
        }
    }

    /// Runs one process from its start until it has ended. `replacement`: set if requests wait for it.
    async fn run_process(
        &self,
        generation: Generation,
        shutdown: &ShutdownTokens,
        replacement: Option<ReplacementPermit>,
    ) -> RunEnd {
        self.update(|status| {
            status.state = match replacement {
                Some(_) => WorkerState::Replacing,
                None => WorkerState::Starting,
            };
            status.pid = None;
        });
        let report = StartReport::begin(&self.agent.board, self.pool.stage, self.id);
        let prepare = async {
            let (store, spec) = (self.agent.code.as_ref(), &self.pool.spec);
            let prepared = code::prepare(store, spec, &self.agent.config.python);
            let prepared = report
                .during(prepared, || code::preparation_phase(store, &spec.source))
                .await?;
            let permit = self.shared.start_limiter.acquire(&self.pool);
            Ok::<_, CodeError>((prepared, report.during(permit, || StartPhase::Waiting).await))
        };
        // `prepared` keeps the directories of the code until the process has ended.
        let (prepared, start_permit) = match shutdown.stop.run_until_cancelled(prepare).await {
            Some(Ok(prepared)) => prepared,
            Some(Err(error)) => return RunEnd::not_ready(error),
            None => return RunEnd::not_ready("stopped as requested"),
        };
        match self.start_process(generation, &prepared) {
            Ok(started) => {
                let limits = RecycleLimits::of(&self.stage, self.id, generation);
                self.supervise_process(started, report, start_permit, replacement, limits, shutdown)
                    .await
            }
            Err(error) => RunEnd::not_ready(format!("{error:#}")),
        }
    }

    fn start_process(
        &self,
        generation: Generation,
        prepared: &PreparedCode,
    ) -> anyhow::Result<StartedProcess> {
        use anyhow::Context as _;
        let (channel, control) =
            AgentChannel::create(&self.agent.arena, generation, &ChannelConfig::default())
                .context("cannot create the worker's shared memory")?;
        let source = &prepared.source;
        let mut process = Process::start(self, prepared, control).with_context(|| {
            let python = source.python.as_deref().unwrap_or(&self.agent.config.python);
            format!("cannot start {python} in {}", source.dir)
        })?;
        let (stdout, stderr) = process.take_pipes();
        self.add_message(&format!(
            "started as process {}",
            process.pid().unwrap_or_default()
        ));
        let capture = self.log.as_ref().map(|log| log.capture(stdout, stderr));
        let control = Readable::new(channel.control_fd()).context("cannot watch the worker's socket")?;
        match channel.send_hello(&worker_spec(source, self)?) {
            // The process has already ended. `supervise_process` finds the reason, which is more useful than this error.
            Err(ControlError::Closed) => {}
            result => result.context("cannot send the worker its configuration")?,
        }
        self.update(|status| status.pid = process.pid());
        Ok(StartedProcess {
            process,
            worker: Arc::new(Worker::new(self.id, channel, self.pool.metrics.worker(self.id))),
            control,
            capture,
        })
    }

    /// Supervises a process until it has ended, and then retries the requests that it had. The permits are dropped when the
    /// worker is ready, or when they expire.
    async fn supervise_process(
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
                            let mut engine = Engine {
                                address: address.into(),
                                max_concurrency: self.stage.max_concurrency.unwrap_or(1),
                                activity: None,
                            };
                            engine_tasks = self.observe_engine(&mut engine, &process);
                            worker.use_engine(engine);
                        }
                        ready_at = Some(Instant::now());
                        start_permit = None;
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

    /// Stops a worker after it has finished its requests.
    ///
    /// # Errors
    ///
    /// If the process ends before it is asked to stop, returns how it ended.
    async fn drain(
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

    /// Waits until a process that was asked to stop has ended. Kills it after a timeout, or if its `forward` takes too long.
    async fn wait_or_kill(&self, process: &mut Process, worker: &Worker) -> Exit {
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
    async fn wait_until_hung(&self, worker: &Arc<Worker>) -> Duration {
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
