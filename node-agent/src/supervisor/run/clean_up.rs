//! Cleans up after a process that has ended.

use std::time::Duration;

use mosec_dispatch::retry::WorkerEnd;
use mosec_shm_ring::WorkerEvent;
use mosec_types::spec::conda;

use super::Run;
use crate::pool::worker::ring_reader::drain_ring;
use crate::supervisor::engine_report::StartFailure;
use crate::supervisor::exit::{Exit, describe_engine_failure};
use crate::supervisor::run_end::{RunEnd, Suspicion};

/// Time between SIGTERM and SIGKILL for the processes that a worker leaves after a request to stop.
const STOP_GRACE: Duration = Duration::from_secs(4);
/// The same after a failure, when requests may wait for the next worker.
const FAILURE_GRACE: Duration = Duration::from_secs(1);

/// Adds the likely cause to an error of `engine_process.py` on a cluster, where users do not see the engine's output.
fn explain_engine_start(error: String, last_line: &str) -> String {
    match StartFailure::from_report(&error) {
        Some(StartFailure::MissingProgram) => {
            format!("{error}; help: add its package to `requirements` or `conda`")
        }
        Some(StartFailure::EarlyEnd) if !last_line.is_empty() => {
            let hint = conda::hint(last_line).map_or(String::new(), |hint| format!("; help: {hint}"));
            format!("{error}; it ends with: {last_line}{hint}")
        }
        Some(StartFailure::EarlyEnd | StartFailure::Timeout) | None => error,
    }
}

impl Run<'_> {
    /// Retries the requests of a process that has ended, and removes everything that it has left.
    pub(super) async fn clean_up(mut self, exit: Exit) -> RunEnd {
        self.withdraw();
        let mut exit = self.explain(exit);
        if let Some(container) = &self.process.container {
            exit = self.replica.explain_container_end(container, exit).await;
        }
        let suspicion = self.suspect_fork(&exit);
        let pool = &self.replica.pool;
        let worker = &self.worker;
        let grace = self.grace();
        drop(self.tasks);
        self.reader.abort();
        let _ = self.reader.await;
        // The process has ended, so no further responses follow these.
        drain_ring(worker, pool);
        if let Some(ids) = self.started_ids {
            pool.requeue_unstarted(worker.take_except(&ids));
        }
        let request_ids = worker.started_request_ids();
        worker.record_crash();
        self.guard.finish(exit.end);
        let ready_for = self.ready_at.map(|at| at.elapsed());
        if let Some(container) = &mut self.process.container {
            container.remove().await;
        }
        // Processes that the worker has forked can still write to its memory.
        self.process.stop_others(grace).await;
        worker.channel.reclaim();
        self.process.remove_socket_dir().await;
        if let Some(capture) = self.capture {
            let last_line = capture.finish().await;
            if self.replica.stage.engine.is_some() && self.replica.log.is_some() && ready_for.is_none() {
                exit.text = explain_engine_start(exit.text, &last_line);
            }
            // Such a rank does not know whether its replica has become ready.
            if !self.replica.gets_requests()
                && !self.is_interrupted
                && ready_for.is_none()
                && !last_line.is_empty()
            {
                exit.text = format!("{}; its output ends with: {last_line}", exit.text);
            }
        }
        if let Some(member) = &self.member
            && StartFailure::from_report(&exit.text) == Some(StartFailure::Timeout)
        {
            exit.text = member.explain_failed_start(&exit.text);
        }
        RunEnd {
            ready_for,
            error: exit.text,
            request_ids,
            replacement: self.replacement,
            is_broken: self.is_broken,
            suspicion,
            is_interrupted: self.is_interrupted,
        }
    }

    /// Returns a suspicion if the process is a fork that has never worked, although nothing else has killed it.
    fn suspect_fork(&self, exit: &Exit) -> Option<Suspicion> {
        if !self.process.is_fork() {
            None
        } else if self.ready_at.is_none() {
            let has_failed = exit.end == WorkerEnd::Crashed || self.process.is_killed_by_agent;
            has_failed.then(|| Suspicion::FailedStart(self.process.mask.text(exit.text.clone())))
        } else if let Some(call) = &self.first_call {
            call.has_just_expired(self.replica).then_some(Suspicion::HungCall)
        } else {
            (exit.end == WorkerEnd::Hung && self.worker.is_warming_up()).then_some(Suspicion::HungCall)
        }
    }

    /// Combines the exit of the process with the error that it has reported.
    fn explain(&mut self, mut exit: Exit) -> Exit {
        // The exit may have been noticed before the report.
        let mut events = std::iter::from_fn(|| self.worker.channel.poll_event().ok().flatten());
        let report = events.find(|event| {
            !matches!(
                event,
                WorkerEvent::Progress { .. }
                    | WorkerEvent::LoopTime { .. }
                    | WorkerEvent::Exception { .. }
                    | WorkerEvent::Warning { .. }
            )
        });
        if let Some(WorkerEvent::Failed { traceback }) = report {
            self.reported_error = Some(traceback);
        }
        let is_engine = self.replica.stage.engine.is_some();
        match self.reported_error.take() {
            _ if exit.end == WorkerEnd::OutOfMemory => {}
            Some(text) if is_engine => exit = describe_engine_failure(text, || self.process.explain_kill()),
            Some(text) => exit.text = text,
            // The engine itself has not failed.
            None if is_engine && !self.worker.refused.is_cancelled() => exit.end = WorkerEnd::Killed,
            None => {}
        }
        exit
    }

    /// Returns the time between SIGTERM and SIGKILL for the processes that the worker has left.
    fn grace(&self) -> Duration {
        if self.shutdown.evict.is_cancelled() {
            Duration::ZERO
        } else if self.shutdown.stop.is_cancelled() || (self.replacement.is_some() && !self.is_broken) {
            STOP_GRACE
        } else {
            FAILURE_GRACE
        }
    }
}
