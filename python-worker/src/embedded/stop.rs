//! Stops the server after a signal, or a request from Python.

use std::sync::OnceLock;
use std::time::Duration;

use pyo3::prelude::*;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::SetOnce;

/// Stops a running server from Python, and reports its port and its error. Only the first stop has an effect.
#[pyclass(frozen, module = "mosec._native")]
#[derive(Default)]
pub(crate) struct StopHandle {
    reason: SetOnce<StopReason>,
    pub(super) port: OnceLock<u16>,
    pub(crate) error: OnceLock<String>,
}

enum StopReason {
    /// A normal shutdown.
    Signal(i32),
    /// A normal shutdown that the program has requested.
    Call,
    Failure(String),
}

#[pymethods]
impl StopHandle {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    /// Finishes in-flight requests, then ends the server with an error.
    pub(crate) fn stop_with_error(&self, reason: String) {
        self.request(StopReason::Failure(reason));
    }

    /// Finishes in-flight requests, then ends the server normally.
    fn stop_after_signal(&self, number: i32) {
        self.request(StopReason::Signal(number));
    }

    /// Same as `stop_after_signal`, without a signal.
    fn stop(&self) {
        self.request(StopReason::Call);
    }

    /// Returns the port, or `None` if it has not been opened yet.
    fn port(&self) -> Option<u16> {
        self.port.get().copied()
    }

    /// Returns the error with which the server has ended, if any.
    fn error(&self) -> Option<String> {
        self.error.get().cloned()
    }
}

impl StopHandle {
    fn request(&self, reason: StopReason) {
        // Keep the first reason, because the server is already stopping.
        let _ = self.reason.set(reason);
    }
}

/// Waits for SIGTERM, SIGINT or a stop from Python. Returns an error if Python reported a failure.
///
/// Installs the signal handlers immediately, not when the future is first polled. Ignores further signals.
pub(super) fn wait_for_stop(
    stop: &StopHandle,
    ignore_signals: bool,
) -> std::io::Result<impl Future<Output = anyhow::Result<()>>> {
    let listen = |kind| (!ignore_signals).then(|| signal(kind)).transpose();
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    Ok(async move {
        let number = tokio::select! {
            Some(()) = async { terminate.as_mut()?.recv().await } => SignalKind::terminate().as_raw_value(),
            Some(()) = async { interrupt.as_mut()?.recv().await } => SignalKind::interrupt().as_raw_value(),
            reason = stop.reason.wait() => match reason {
                StopReason::Signal(number) => *number,
                StopReason::Call => return Ok(()),
                StopReason::Failure(reason) => {
                    tracing::error!(target: "mosec", "terminating server [{reason}]");
                    anyhow::bail!("{reason}");
                }
            },
        };
        tracing::info!(target: "mosec", "received signum[{number}], terminating server");
        Ok(())
    })
}

/// Waits until `timeout` has passed since a stop from Python. Never returns without a timeout.
pub(super) async fn wait_for_stop_timeout(stop: &StopHandle, timeout: Option<Duration>) {
    let Some(timeout) = timeout else {
        return std::future::pending().await;
    };
    stop.reason.wait().await;
    tokio::time::sleep(timeout).await;
    tracing::warn!(target: "mosec", ?timeout, "killing the workers that have not stopped");
}
