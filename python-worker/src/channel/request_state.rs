//! Exposes a request's headers, deadline and cancellation to Python.

use std::sync::atomic::{AtomicU64, Ordering};

use mosec_shm_ring::now_micros;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

/// Current state of a request. Can be used after the response has been sent.
#[pyclass(frozen, module = "mosec._native")]
pub(crate) struct RequestState {
    inner: mosec_shm_ring::Watch,
    /// The last known deadline in microseconds, or zero if there is none.
    last_deadline: AtomicU64,
}

impl RequestState {
    pub(crate) fn new(inner: mosec_shm_ring::Watch) -> Self {
        let last_deadline = AtomicU64::new(inner.deadline_micros().unwrap_or(0));
        Self { inner, last_deadline }
    }

    /// Returns the current deadline, or the last known one after the response has been sent.
    fn deadline_micros(&self) -> u64 {
        match self.inner.deadline_micros() {
            Some(deadline) => {
                self.last_deadline.store(deadline, Ordering::Relaxed);
                deadline
            }
            None => self.last_deadline.load(Ordering::Relaxed),
        }
    }
}

#[pymethods]
impl RequestState {
    /// Returns the flags of the item, which include its route.
    fn flags(&self) -> u32 {
        self.inner.flags()
    }

    /// Returns the request's id.
    fn request_id(&self) -> u64 {
        self.inner.request_id()
    }

    /// Returns the client headers that any stage lists in `request_headers`, one `name:value` per line.
    fn headers<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, self.inner.headers())
    }

    /// Returns the deadline on the clock of `time.monotonic`, or infinity if there is none.
    fn deadline(&self) -> f64 {
        match self.deadline_micros() {
            0 => f64::INFINITY,
            micros => micros as f64 / 1e6,
        }
    }

    /// Returns whether the request has expired, was cancelled or already has a response.
    fn cancelled(&self) -> bool {
        if self.inner.is_cancelled() {
            return true;
        }
        let deadline = self.deadline_micros();
        deadline != 0 && deadline <= now_micros()
    }
}
