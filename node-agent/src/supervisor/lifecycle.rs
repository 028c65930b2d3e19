//! Keeps one replica running: starts its process, and restarts it when it ends.

use std::sync::Arc;
use std::time::Duration;

use mosec_shm_ring::{AgentChannel, ChannelConfig, ControlError, Readable};
use mosec_types::{Generation, StartPhase, WorkerState, worker};

use super::backoff::{BackOff, FIRST_PAUSE, is_worth_waiting};
use super::fork::Template;
use super::inputs::Inputs;
use super::process::{Process, worker_spec};
use super::progress::StartReport;
use super::rank::Membership;
use super::recycle::RecycleLimits;
use super::replica::{Replica, ShutdownTokens};
use super::run::StartedProcess;
use super::run_end::{RunEnd, Suspicion};
use super::template::{ProcessSource, Templates};
use crate::calls::CallSocket;
use crate::pool::replicas::ReplacementPermit;
use crate::pool::worker::Worker;

/// Runs a replica until `shutdown` ends it. Restarts its process if necessary.
pub(crate) async fn supervise(replica: Replica, templates: Arc<Templates>, shutdown: ShutdownTokens) {
    let stop = &shutdown.stop;
    // Requests must never wait for a rank other than 0.
    let guard = replica
        .gets_requests()
        .then(|| replica.pool.register_replica(replica.id));
    let set_starting = |is_starting| {
        if let Some(guard) = &guard {
            guard.set_starting(is_starting);
        }
    };
    set_starting(true);
    let mut backoff = BackOff::default();
    let mut generation = Generation::default();
    let mut replacement = None;
    let mut last_error = String::new();
    let mut has_failed = false;
    let mut suspicion = None;
    while !stop.is_cancelled() {
        generation.0 = generation.0.wrapping_add(1);
        if std::mem::take(&mut has_failed) {
            replica.pool.metrics.restarts.inc();
        }
        let mut end = replica
            .run_process(
                &templates,
                generation,
                &shutdown,
                replacement.take(),
                suspicion.take(),
            )
            .await;
        replica.leave_group();
        replacement = end.replacement.take();
        let is_planned = stop.is_cancelled() || (replacement.is_some() && !end.is_broken);
        if is_planned && end.request_ids.is_some() {
            replica.add_message(&end.with_request_ids(format!("ended: {}", end.error)));
        }
        if is_planned {
            continue;
        }
        // The rank that has failed counts the failure and pauses, and this one waits for it.
        if end.is_interrupted {
            has_failed = true;
            set_starting(end.ready_for.is_some());
            replica.add_message(&end.with_request_ids(format!("ended: {}", end.error)));
            replica.update(|status| status.restarts += 1);
            continue;
        }
        suspicion = end.suspicion.take();
        // The start has failed only if it also fails without a template.
        if let Some(Suspicion::FailedStart(error)) = &suspicion {
            let error = if error.lines().last() == last_error.lines().last() {
                worker::without_traceback(error)
            } else {
                error.as_str().into()
            };
            replica.add_message(&format!("starts again without its template: {error}"));
            continue;
        }
        has_failed = true;
        let mut next_start = replica.next_start();
        next_start.failed_starts = end.ready_for.map_or(next_start.failed_starts + 1, |_| 0);
        // Only a request breaks a process, so a pause would prevent no loop. It would let one client delay all others.
        let pause = if end.is_broken {
            Duration::ZERO
        } else if replica.agent.code.is_some() && next_start.suspects_damage() {
            // If another cause ended during the pause, a trial without the program's own changes would pass for a repair.
            backoff.next_pause(None).min(FIRST_PAUSE)
        } else {
            backoff.next_pause(end.ready_for)
        };
        set_starting(is_worth_waiting(end.ready_for, pause));
        // If the same error occurs again, its traceback is not repeated.
        let error = if end.error == last_error {
            worker::without_traceback(&end.error)
        } else {
            end.error.as_str().into()
        };
        let stage = replica.pool.stage;
        let id = replica.id;
        let name = &replica.stage.name;
        let error = &*error;
        let pause_ms = pause.as_millis() as u64;
        let pipeline = &replica.pool.spec.name;
        let revision = stage.revision;
        let node = &replica.agent.config.node;
        if end.ready_for.is_some() {
            let request_id = end.request_ids.as_deref();
            tracing::warn!(%pipeline, %revision, %node, %stage, name, replica = %id, pause_ms, error, request_id, "worker ended");
        } else {
            tracing::error!(%pipeline, %revision, %node, %stage, name, replica = %id, pause_ms, error, "worker cannot start");
            if let Some(guard) = &guard {
                guard.record_failed_start();
            }
        }
        let message = format!("ended; restarts in {:.1}s: {error}", pause.as_secs_f64());
        replica.add_message(&end.with_request_ids(message));
        replica.update(|status| {
            status.state = WorkerState::BackOff;
            status.pid = None;
            status.restarts += 1;
            status.failed_starts = next_start.failed_starts;
            status.last_error = Some(worker::trim_error(&end.error));
        });
        last_error = end.error;
        stop.run_until_cancelled(tokio::time::sleep(pause)).await;
    }
    replica.add_message("stopped as requested");
    replica.agent.board.remove(replica.pool.stage, replica.id);
}

impl Replica {
    /// Runs one process from its start until it has ended. `replacement`: set if requests wait for it.
    /// `suspicion`: set if it must not be a fork.
    async fn run_process(
        &self,
        templates: &Arc<Templates>,
        generation: Generation,
        shutdown: &ShutdownTokens,
        replacement: Option<ReplacementPermit>,
        suspicion: Option<Suspicion>,
    ) -> RunEnd {
        self.update(|status| {
            status.state = match replacement {
                Some(_) => WorkerState::Replacing,
                None => WorkerState::Starting,
            };
            status.pid = None;
        });
        let report = StartReport::begin(&self.agent.board, self.pool.stage, self.id);
        let start = async {
            loop {
                let ProcessSource {
                    inputs,
                    template,
                    is_reused,
                } = self.find_origin(templates, &report, suspicion.is_none()).await?;
                self.wait_for_left_containers(&report).await;
                let member = self.join_group(&report).await;
                let permit = self.shared.start_limiter.acquire(&self.pool);
                let permit = report.during(permit, || StartPhase::Waiting).await;
                let error = match self
                    .start_process(generation, &inputs, template.as_ref(), member)
                    .await
                {
                    Ok(started) => return Ok((started, inputs, permit)),
                    Err(error) => format!("{error:#}"),
                };
                if !template.is_some_and(|template| template.has_ended()) {
                    return Err(self.explain_end(RunEnd::not_ready(error), &inputs));
                } else if !is_reused {
                    return Err(Suspicion::failed_start(error));
                }
            }
        };
        let (started, inputs, start_permit) = match shutdown.stop.run_until_cancelled(start).await {
            Some(Ok(started)) => started,
            Some(Err(end)) => return end,
            None => return RunEnd::not_ready("stopped as requested"),
        };
        let _check = suspicion.map(|suspicion| suspicion.check(self, templates, &started.worker));
        let limits = RecycleLimits::of(&self.stage, self.id, generation);
        let end = self.supervise_process(started, report, start_permit, replacement, limits, shutdown);
        self.explain_end(end.await, &inputs)
    }

    async fn start_process(
        &self,
        generation: Generation,
        inputs: &Arc<Inputs>,
        template: Option<&Arc<Template>>,
        member: Option<Membership>,
    ) -> anyhow::Result<StartedProcess> {
        use anyhow::Context as _;
        let arena = self
            .agent
            .arena_of(&self.pool)
            .context("cannot create the pipeline's shared memory")?;
        let (channel, control) = AgentChannel::create(&arena, generation, &ChannelConfig::default())
            .context("cannot create the worker's shared memory")?;
        let (calls, calls_fd) = CallSocket::open(
            &self.pool,
            &self.agent.registry,
            &self.agent.config,
            self.log.as_ref(),
        )
        .context("cannot create the socket for the worker's calls")?
        .unzip();
        let source = &inputs.code.source;
        let (container, launch) = self.begin_container(inputs)?.unzip();
        let mut process = match template {
            Some(template) => Process::fork(self, template, control, calls_fd).await?,
            None => Process::start(self, inputs, control, calls_fd)?,
        };
        process.container = container;
        let origin = template.map_or("", |_| ", a fork of the template");
        self.add_message(&format!(
            "started as process {}{origin}",
            process.pid().unwrap_or_default()
        ));
        let capture = process.capture_output(self);
        let control = Readable::new(channel.control_fd()).context("cannot watch the worker's socket")?;
        match channel.send_hello(&worker_spec(
            source,
            self,
            calls.as_ref().map(|socket| &socket.spec),
            launch.as_ref(),
            member.as_ref(),
        )?) {
            // The process has already ended. `supervise_process` finds the reason, which is more useful than this error.
            Err(ControlError::Closed) => {}
            result => result.context("cannot send the worker its configuration")?,
        }
        self.update(|status| status.pid = process.pid());
        Ok(StartedProcess {
            inputs: inputs.clone(),
            process,
            worker: Arc::new(Worker::new(self.id, channel, self.pool.metrics.worker(self.id))),
            control,
            capture,
            calls,
            member,
        })
    }
}
