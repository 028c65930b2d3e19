//! The optional access log, with one JSON line for each request (`docs/guides/logs.md`).
//!
//! The steps of a request call [`record`] to add what they know to its [`PendingLine`]. They find the entry in a task-local
//! variable, so their futures and arguments do not grow. When the entry is dropped, its line goes to the [`output`].
//! Requests also have an entry if traces are on, and the same facts then become their [`span`].

mod line;
mod output;
mod span;

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::Either;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::time::Instant;

pub(crate) use self::line::{AccessLine, RouteNames};
use self::output::LogOutput;

/// Maximum size of the lines that wait for the output: about 8000 lines. As many may be in the write call.
const BUFFER_BYTES: usize = 4 << 20;

/// Whether this process has an access log or traces. If not, [`record`] does not even look for an entry.
static EXISTS: AtomicBool = AtomicBool::new(false);

tokio::task_local! {
    static CURRENT: Arc<PendingLine>;
}

/// The access log of a gateway. Clones share it.
#[derive(Clone)]
pub(crate) struct AccessLog(Option<Arc<LogOutput>>);

impl AccessLog {
    /// Starts a log in `file`, or in standard output. `dropped` counts the lines that cannot be written.
    pub(crate) fn start(file: Option<Arc<File>>, dropped: IntCounter) -> io::Result<Self> {
        EXISTS.store(true, Ordering::Relaxed);
        let output = match file {
            Some(file) => LogOutput::start(file, BUFFER_BYTES, dropped),
            // The lock of `Stdout` keeps these lines apart from those of an agent in the same process.
            None => LogOutput::start(io::stdout(), BUFFER_BYTES, dropped),
        };
        Ok(Self(Some(Arc::new(output?))))
    }

    /// Returns a log whose entries only serve traces.
    pub(crate) fn without_output() -> Self {
        EXISTS.store(true, Ordering::Relaxed);
        Self(None)
    }

    /// Creates the entry of a request that has just arrived.
    pub(crate) fn begin(&self, line: AccessLine) -> Arc<PendingLine> {
        Arc::new(PendingLine {
            line: Mutex::new(line),
            started: Instant::now(),
            output: self.0.clone(),
        })
    }

    /// Writes the line for a connection that is rejected before its request is read.
    pub(crate) fn write_rejected_connection(&self, peer: IpAddr, status: u16) {
        let mut line = AccessLine::new(peer);
        line.sent_status = Some(status);
        drop(self.begin(line));
    }

    /// Waits for a limited time until all lines are written.
    pub(crate) async fn flush(&self) {
        let Some(output) = self.0.clone() else { return };
        // This fails only if the runtime stops. Dropping the output then flushes it.
        let _ = mosec_tasks::spawn_blocking(move || output.flush()).await;
    }
}

/// The line of a request in progress. Dropping the entry writes it, so each request has exactly one.
pub(crate) struct PendingLine {
    line: Mutex<AccessLine>,
    started: Instant,
    output: Option<Arc<LogOutput>>,
}

impl PendingLine {
    /// Runs a future in which [`record`] changes this entry. This includes the drop of the future.
    pub(crate) fn scope<F: Future>(self: &Arc<Self>, future: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), future)
    }

    /// Same as [`Self::scope`], for a function.
    pub(crate) fn enter<T>(self: &Arc<Self>, function: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self.clone(), function)
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut AccessLine)) {
        change(&mut self.line.lock());
    }

    /// Returns the time since the arrival of the request.
    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }
}

impl Drop for PendingLine {
    fn drop(&mut self) {
        let total = self.elapsed();
        let line = self.line.get_mut();
        if line.is_omitted {
            return;
        }
        if let Some(output) = &self.output {
            output.push(&line.to_json(&mosec_telemetry::log_timestamp(), total));
        }
        span::end(line, self.started..self.started + total);
    }
}

/// Changes the line of the current request. Does not call `change` if there is no access log.
#[inline]
pub(crate) fn record(change: impl FnOnce(&mut AccessLine)) {
    if EXISTS.load(Ordering::Relaxed) {
        record_in_current(change);
    }
}

#[cold]
#[inline(never)]
fn record_in_current(change: impl FnOnce(&mut AccessLine)) {
    let _ = CURRENT.try_with(|entry| entry.update(change));
}

/// Returns whether the current request has an entry.
pub(crate) fn has_entry() -> bool {
    CURRENT.try_with(|_| ()).is_ok()
}

/// Makes a future for another task part of the current request, whose line then waits for its end.
pub(crate) fn continue_in<F: Future>(future: F) -> impl Future<Output = F::Output> {
    match CURRENT.try_with(Arc::clone) {
        Ok(entry) => Either::Left(entry.scope(future)),
        Err(_) => Either::Right(future),
    }
}
