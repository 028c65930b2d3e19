//! Runs the server and the command-line programs without holding the interpreter lock.

use std::ffi::OsString;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::embedded::{self, StopHandle};

/// Interval for running Python's signal handlers.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the server until the process gets a signal or `stop` is used. Returns the process's exit code.
///
/// Runs the script's signal handlers in the meantime. If a handler raises an exception, stops the server and
/// then raises the same exception.
#[pyfunction]
pub(crate) fn serve(py: Python<'_>, config: String, stop: Py<StopHandle>) -> PyResult<i32> {
    let server_stop = stop.clone_ref(py);
    // The server thread owns `end_signal`. The wait below ends when it is dropped, even if the server panics.
    let (end_signal, ended) = mpsc::channel::<()>();
    let server = thread::Builder::new()
        .name("mosec-server".into())
        .spawn(move || {
            let result = embedded::serve(&config, server_stop.get());
            drop(end_signal);
            result
        })?;
    let ended = Mutex::new(ended); // `detach` may run the closure on another thread
    let is_running = || {
        let ended = ended.lock().unwrap_or_else(PoisonError::into_inner);
        ended.recv_timeout(SIGNAL_CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout)
    };
    let mut raised = None;
    while py.detach(is_running) {
        if let (Err(error), None) = (py.check_signals(), &raised) {
            stop.get()
                .stop_with_error(format!("a signal handler raised {error}"));
            raised = Some(error);
        }
    }
    let result = py
        .detach(|| server.join())
        .unwrap_or_else(|_| Err(anyhow::anyhow!("the server panicked")));
    if let Some(error) = raised {
        return Err(error);
    }
    match result {
        Ok(()) => Ok(0),
        Err(error) => {
            tracing::error!(target: "mosec", error = format!("{error:#}"), "server failed");
            let _ = stop.get().error.set(format!("{error:#}"));
            Ok(1)
        }
    }
}

/// Runs one of the command-line programs. Returns its exit code.
#[pyfunction]
pub(crate) fn run_program(py: Python<'_>, name: &str, args: Vec<OsString>) -> PyResult<u8> {
    type Main = fn(&'static str, Vec<OsString>) -> u8;
    let main: Main = match name {
        "mosectl" => mosec_programs::cli::main,
        "mosec-gateway" => mosec_gateway::cli::main,
        "mosec-node-agent" => mosec_node_agent::cli::main,
        "mosec-control-plane" => mosec_control_plane::cli::main,
        _ => return Err(PyValueError::new_err(format!("unknown program {name:?}"))),
    };
    let args = std::iter::once(OsString::from(name)).chain(args).collect();
    Ok(py.detach(|| main(mosec_commit::version!(), args)))
}
