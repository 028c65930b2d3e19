//! Watches one worker process in three phases: [`start`], [`service`] and [`clean_up`].

mod clean_up;
mod ejection;
mod open_ports;
mod service;
mod shared_files;
mod start;
mod unused_gpus;

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::retry::WorkerEnd;
use mosec_shm_ring::{Readable, WorkerEvent};
use mosec_types::WorkerState;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::exit::Exit;
use super::inputs::Inputs;
use super::process::Process;
use super::progress::StartReport;
use super::rank::Membership;
use super::recycle::RecycleLimits;
use super::replica::{Replica, ShutdownTokens};
use super::run_end::RunEnd;
use super::starts::{self, StartPermit};
use super::template::FirstCall;
use crate::calls::CallSocket;
use crate::logs::LogCapture;
use crate::pool::replicas::ReplacementPermit;
use crate::pool::retries::WorkerGuard;
use crate::pool::worker::Worker;
use crate::pool::worker::ring_reader::read_ring;

/// Maximum time for the start of a successor, as a multiple of the time that its predecessor took. `MAX_PERMIT_TIME` is
/// added to it.
const MAX_START_FACTOR: u32 = 2;

/// A process that was started and has received its configuration.
pub(super) struct StartedProcess {
    pub(super) process: Process,
    pub(super) inputs: Arc<Inputs>,
    pub(super) worker: Arc<Worker>,
    pub(super) control: Readable,
    pub(super) capture: Option<LogCapture>,
    pub(super) calls: Option<CallSocket>,
    /// Set if the stage has `nodes`.
    pub(super) member: Option<Membership>,
}

impl Replica {
    /// Supervises a process until it has ended, and then retries the requests that it had.
    pub(super) async fn supervise_process(
        &self,
        started: StartedProcess,
        report: StartReport<'_>,
        start_permit: StartPermit,
        replacement: Option<ReplacementPermit>,
        limits: RecycleLimits,
        shutdown: &ShutdownTokens,
    ) -> RunEnd {
        let inputs = started.inputs.clone();
        let mut run = Run::new(self, started, shutdown);
        let member = run.member.clone();
        let start_and_serve = async {
            let start = tokio::select! {
                start = run.start(report, start_permit, replacement) => start,
                never = self.limit_wait_of_suspects() => match never {},
            };
            if let Err(exit) = start {
                return exit;
            }
            inputs.code.record_ready();
            let of_image = inputs.image.iter().flat_map(|image| &image.warning);
            for warning in inputs.code.changes.iter().chain(of_image) {
                self.update(|status| status.add_warning(warning));
            }
            run.serve(limits).await
        };
        let exit = tokio::select! {
            // A rank that has failed itself reports its own error.
            biased;
            exit = start_and_serve => exit,
            reason = self.wait_until_group_breaks(member.as_ref()) => run.interrupt(&reason).await,
        };
        run.clean_up(exit).await
    }

    /// `start_time`: time that the current process needed to become ready.
    fn permit_replacement(&self, start_time: Duration) -> Option<ReplacementPermit> {
        let max_start = start_time * MAX_START_FACTOR + starts::MAX_PERMIT_TIME;
        self.pool.permit_replacement(max_start)
    }
}

/// A process under supervision. Dropping this kills the process, ends the tasks and retries the requests.
struct Run<'a> {
    replica: &'a Replica,
    shutdown: &'a ShutdownTokens,
    reader: AbortOnDropHandle<()>,
    /// Other tasks that end with the process.
    tasks: Vec<AbortOnDropHandle<()>>,
    guard: WorkerGuard,
    capture: Option<LogCapture>,
    control: Readable,
    worker: Arc<Worker>,
    process: Process,
    started_at: Instant,
    ready_at: Option<Instant>,
    reported_error: Option<String>,
    /// The latest server error of a request.
    last_exception: Option<String>,
    /// Set if requests wait for the successor.
    replacement: Option<ReplacementPermit>,
    is_broken: bool,
    /// The requests that a broken worker has started.
    started_ids: Option<Vec<u64>>,
    /// Only for a fork with connections.
    first_call: Option<FirstCall>,
    member: Option<Membership>,
    /// Whether this is a rank that the agent has ended because of another one.
    is_interrupted: bool,
}

impl<'a> Run<'a> {
    fn new(replica: &'a Replica, started: StartedProcess, shutdown: &'a ShutdownTokens) -> Self {
        let worker = started.worker.clone();
        let pool = replica.pool.clone();
        let guard = WorkerGuard::new(pool.clone(), worker.clone());
        let reader = tokio::spawn(read_ring(worker.clone(), pool.clone()));
        let health = tokio::spawn(pool.clone().watch_health(replica.agent.board.clone()));
        let watcher = tokio::spawn(async move { worker.watch_batches(&pool).await });
        let calls = started.calls.map(|socket| tokio::spawn(socket.serve()));
        let is_watched = started.process.is_fork() && replica.stage.max_concurrency.is_some();
        Self {
            replica,
            first_call: is_watched.then(|| FirstCall::watch(started.worker.clone())),
            shutdown,
            reader: AbortOnDropHandle::new(reader),
            tasks: calls
                .into_iter()
                .chain([watcher, health])
                .map(AbortOnDropHandle::new)
                .collect(),
            guard,
            capture: started.capture,
            control: started.control,
            worker: started.worker,
            process: started.process,
            started_at: Instant::now(),
            ready_at: None,
            reported_error: None,
            last_exception: None,
            replacement: None,
            is_broken: false,
            started_ids: None,
            member: started.member,
            is_interrupted: false,
        }
    }

    /// Handles an event if it reports a failure. Returns an error if the process has ended because of it.
    async fn handle_failure(&mut self, event: Result<WorkerEvent, String>) -> Result<(), Exit> {
        let replica = self.replica;
        match event {
            Ok(WorkerEvent::Failed { traceback }) => {
                self.reported_error = Some(traceback);
                self.withdraw();
                Ok(())
            }
            Ok(WorkerEvent::Broken { reason, started }) => {
                self.is_broken = true;
                self.started_ids = started;
                let start_time = self.ready_at.map(|at| at - self.started_at);
                self.replacement = start_time.and_then(|time| replica.permit_replacement(time));
                self.kill().await;
                // If requests ran at the same time, one may have got the error that another has caused.
                let has_suspects = self.worker.has_connections() && self.worker.depth() > 1;
                let end = if has_suspects {
                    WorkerEnd::Crashed
                } else {
                    WorkerEnd::Killed
                };
                Err(Exit { text: reason, end })
            }
            Ok(WorkerEvent::Exception { text }) => {
                self.record_exception(text);
                Ok(())
            }
            // The worker has logged it.
            Ok(WorkerEvent::Warning { text, has_ended }) => {
                let text = self.process.mask.text(text);
                replica.update(|status| match has_ended {
                    false => status.add_warning(&text),
                    true => status.warnings.retain(|warning| !text.starts_with(warning)),
                });
                Ok(())
            }
            Ok(_) => Ok(()),
            // The worker has closed its socket because it exits, or has sent an invalid message.
            Err(error) => {
                tracing::debug!(stage = %replica.pool.stage, replica = %replica.id, error, "control socket closed");
                Err(self.wait_or_kill().await)
            }
        }
    }

    async fn kill_after_invalid_response(&mut self) -> Exit {
        self.kill().await;
        Exit {
            text: "the worker sent an invalid response".into(),
            end: WorkerEnd::Crashed,
        }
    }

    /// Kills a rank. If it were asked to stop, vLLM would end its responses as if they were complete.
    async fn interrupt(&mut self, reason: &str) -> Exit {
        self.is_interrupted = self.reported_error.is_none() && !self.worker.refused.is_cancelled();
        self.kill().await;
        Exit {
            text: format!("stopped by its agent, because {reason}"),
            end: WorkerEnd::Killed,
        }
    }

    async fn kill(&mut self) -> Exit {
        self.withdraw();
        self.process.kill_and_wait().await
    }

    async fn wait_or_kill(&mut self) -> Exit {
        self.withdraw();
        self.replica.wait_or_kill(&mut self.process, &self.worker).await
    }

    /// Removes the worker from its pool, and reports that it is not ready. Its processes may need seconds to end.
    fn withdraw(&self) {
        self.replica.leave_group();
        if self.ready_at.is_none() {
            return;
        }
        self.replica.pool.remove_worker(&self.worker);
        let state = if self.shutdown.stop.is_cancelled() {
            WorkerState::Draining
        } else if self.replacement.is_some() {
            WorkerState::Replacing
        } else {
            WorkerState::BackOff
        };
        self.replica.update(|status| status.state = state);
    }
}

/// Returns the next event of the worker. Passes on the progress of jobs in the meantime.
///
/// # Cancel safety
///
/// This function is cancel safe.
async fn next_event(worker: &Worker, control: &Readable) -> Result<WorkerEvent, String> {
    loop {
        match worker.channel.poll_event() {
            Ok(Some(WorkerEvent::Progress { request, thousandths })) => {
                worker.on_progress(request, thousandths);
                tokio::task::yield_now().await;
                continue;
            }
            Ok(Some(WorkerEvent::Disconnected)) => return Err("closed".into()),
            Ok(Some(event)) => return Ok(event),
            Ok(None) => {}
            Err(error) => return Err(error.to_string()),
        }
        control.wait().await.map_err(|error| error.to_string())?;
    }
}
