//! Hot path. Exposes a worker's channel to Python.

pub(crate) mod request_state;
mod view;
mod watchdog;

use std::ffi::OsString;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use mosec_shm_ring::{
    Batch, ITEM_INGRESS, Next, Payload, PendingResponses, Progress, RespondError, Response,
    SOCKET_DIR_VARIABLE, SkippedItems, TurnReport, WaitResult, WorkerChannel, now_nanos,
};
use mosec_types::ErrorCode;
use mosec_types::text::with_causes;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::{PyIndexError, PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyList, PyMemoryView};

use crate::channel::request_state::RequestState;
use crate::channel::view::View;
use crate::channel::watchdog::Watchdog;
use crate::secrets::mask_text;

/// A worker's connection to the node agent.
#[pyclass(frozen, module = "mosec._native")]
pub(crate) struct Channel {
    inner: WorkerChannel,
    watchdog: Watchdog,
    /// Time at which the current batch was received or the current turn began, in nanoseconds.
    received_at: AtomicU64,
    /// Expired and cancelled items of the unfinished batches, which Python does not get.
    skipped: Mutex<Vec<SkippedItems>>,
    /// Held while responses or events are sent. If two threads waited for space at the same time, one could
    /// miss its wake-up.
    send_lock: Mutex<()>,
    /// Whether Python gets payloads as views.
    views_enabled: AtomicBool,
    socket_dir: Option<OsString>,
    has_created_socket_dir: AtomicBool,
}

/// A batch for Python: its id, and the flags and payload of each item.
type PyBatch<'py> = (u64, Vec<(u32, Bound<'py, PyAny>)>);

/// Minimum payload size for views of shared memory. Copying a smaller payload is cheaper than tracking its
/// view.
const MIN_VIEW_BYTES: usize = 64 * 1024;

#[pymethods]
impl Channel {
    /// Opens the channel on standard input. Returns the channel and the worker's specification as JSON.
    #[staticmethod]
    fn attach() -> PyResult<(Self, String)> {
        let (inner, spec) = WorkerChannel::attach_stdin().map_err(runtime_error)?;
        let watchdog = Watchdog::start(forward_timeout(&spec)?)?;
        Ok((
            Self {
                inner,
                watchdog,
                received_at: AtomicU64::new(0),
                skipped: Mutex::default(),
                send_lock: Mutex::default(),
                views_enabled: AtomicBool::new(false),
                socket_dir: std::env::var_os(SOCKET_DIR_VARIABLE),
                has_created_socket_dir: AtomicBool::new(false),
            },
            spec,
        ))
    }

    /// Returns the directory for the sockets of this process, which the first call creates. The node agent deletes it
    /// when the process has ended.
    fn create_socket_dir(&self) -> PyResult<OsString> {
        let missing = || PyRuntimeError::new_err(format!("the node agent has not set {SOCKET_DIR_VARIABLE}"));
        let dir = self.socket_dir.clone().ok_or_else(missing)?;
        if !self.has_created_socket_dir.load(Ordering::Relaxed) {
            DirBuilder::new().mode(0o700).create(&dir)?;
            self.has_created_socket_dir.store(true, Ordering::Relaxed);
        }
        Ok(dir)
    }

    /// Reports that the worker runs its examples. Only allowed if its specification has `reports_warm_up`.
    fn report_warm_up(&self) -> PyResult<()> {
        self.inner.report_warm_up().map_err(runtime_error)
    }

    /// Reports that the worker splits its requests into items. Only allowed if its specification has `open_limits`.
    fn report_splitting(&self) -> PyResult<()> {
        self.inner.report_splitting().map_err(runtime_error)
    }

    /// Reports the finished share of a job. Only allowed if the worker's specification has `has_jobs`.
    fn report_progress(&self, py: Python<'_>, request: u64, thousandths: u16) {
        // This only fails if the agent has ended.
        let _ = py.detach(|| self.inner.report_progress(request, thousandths));
    }

    /// Reports for how long the event loop was blocked. Only allowed if the specification has `reports_loop_time`.
    fn report_loop_time(&self, py: Python<'_>, watched_ms: u32, blocked_ms: u32) -> PyResult<()> {
        py.detach(|| self.inner.report_loop_time(watched_ms, blocked_ms))
            .map_err(runtime_error)
    }

    /// Reports a server error for the status. Only allowed if the specification has `reports_exceptions`.
    fn report_exception(&self, py: Python<'_>, text: &str) {
        // A secret that is cut off could not be masked later.
        let text = crate::secrets::mask_text(text);
        // This only fails if the agent has ended.
        let _ = py.detach(|| self.inner.report_exception(&text));
    }

    /// Adds a warning to the status, or removes it. Only allowed if the specification has `reports_warnings`.
    fn report_warning(&self, py: Python<'_>, text: &str, has_ended: bool) {
        let text = crate::secrets::mask_text(text);
        // This only fails if the agent has ended.
        let _ = py.detach(|| self.inner.report_warning(&text, has_ended));
    }

    /// Reports that the worker accepts batches.
    fn report_ready(&self) -> PyResult<()> {
        self.inner.report_ready().map_err(runtime_error)
    }

    /// Reports that an engine accepts connections at `address`: the path of a Unix socket, or `host:port`.
    fn report_engine_ready(&self, address: &str) -> PyResult<()> {
        self.inner.report_engine_ready(address).map_err(runtime_error)
    }

    /// Makes `next_batch` return payloads as `memoryview`s. Large payloads are views of shared memory.
    fn enable_views(&self) {
        self.views_enabled.store(true, Ordering::Relaxed);
    }

    /// Reports that the worker could not start, with the traceback of the error.
    fn report_failed_start(&self, traceback: &str) -> PyResult<()> {
        self.inner
            .report_failed_start(&mask_text(traceback))
            .map_err(runtime_error)
    }

    /// Asks the node agent to replace this process. `started`: ids of the unfinished requests for which user code has run.
    fn report_broken(&self, reason: &str, started: Vec<u64>) -> PyResult<()> {
        self.inner
            .report_broken(&mask_text(reason), started)
            .map_err(runtime_error)
    }

    /// Waits for the next batch. Returns `None` if the worker must stop.
    ///
    /// Skips expired and cancelled items, and sends their errors.
    /// Large results of an earlier stage are always views of shared memory, because unpickling copies them.
    fn next_batch<'py>(&self, py: Python<'py>) -> PyResult<Option<PyBatch<'py>>> {
        while let Some(batch) = self.receive(py)? {
            let now = now_nanos();
            self.received_at.store(now, Ordering::Relaxed);
            if let Some(batch) = self.skip_expired(py, &batch, now)? {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    /// Like `next_batch`, while other batches are unfinished. Returns `None` if none arrives in time.
    fn poll_batch<'py>(&self, py: Python<'py>, seconds: f64) -> PyResult<Option<PyBatch<'py>>> {
        let timeout = Duration::try_from_secs_f64(seconds).map_err(runtime_error)?;
        let mut received = self.inner.try_next().map_err(runtime_error)?;
        if received.is_none()
            && !timeout.is_zero()
            && let Next::Batch(batch) = py
                .detach(|| self.inner.next(Some(timeout)))
                .map_err(runtime_error)?
        {
            received = Some(batch);
        }
        received.map_or(Ok(None), |batch| self.skip_expired(py, &batch, now_nanos()))
    }

    /// Reports the batches for which user code runs from now on, each with its number of items in the call. Only allowed
    /// if the worker's specification has `open_limits`.
    fn begin_turn(&self, py: Python<'_>, batches: Vec<(u64, u32)>) -> PyResult<()> {
        let now = now_nanos();
        let previous_nanos = now.saturating_sub(self.received_at.swap(now, Ordering::Relaxed));
        for (index, (batch, items)) in batches.into_iter().enumerate() {
            let report = match index {
                0 => TurnReport::Begin {
                    items,
                    previous_nanos,
                },
                _ => TurnReport::Join { items },
            };
            self.report_turn(py, batch, report)?;
        }
        Ok(())
    }

    /// Asks for another batch although this one is not finished. Has the same condition as `begin_turn`.
    fn set_aside(&self, py: Python<'_>, batch: u64) -> PyResult<()> {
        self.report_turn(py, batch, TurnReport::SetAside)
    }

    /// Sends responses to the items of a batch at `indexes`, or else to all in order: `ErrorCode` numbers, and results
    /// or errors as buffers. A list of buffers is sent as one payload.
    #[pyo3(signature = (batch, codes, payloads, indexes=None))]
    fn respond(
        &self,
        py: Python<'_>,
        batch: u64,
        codes: Vec<u16>,
        payloads: &Bound<'_, PyList>,
        indexes: Option<Vec<u32>>,
    ) -> PyResult<()> {
        let counts = [(payloads.len(), "payloads")].into_iter();
        let mut counts = counts.chain(indexes.as_ref().map(|indexes| (indexes.len(), "indexes")));
        if let Some((count, name)) = counts.find(|(count, _)| *count != codes.len()) {
            let codes = codes.len();
            return Err(PyValueError::new_err(format!("{codes} codes for {count} {name}")));
        }
        let payloads = payloads
            .iter()
            .map(PyPayload::new)
            .collect::<PyResult<Vec<_>>>()?;
        // Copies the objects' memory directly into shared memory.
        let fills: Vec<_> = payloads
            .iter()
            .map(|payload| move |target: &mut [u8]| payload.copy_to(py, target))
            .collect();
        // Keep the value in the mutex, because another thread may still need it to send an event.
        let skipped = self.skipped_of(batch);
        let index = |number: u32| {
            indexes
                .as_ref()
                .map_or(number, |indexes| indexes[number as usize])
        };
        let responses: Vec<_> = (0..)
            .zip(&codes)
            .zip(&payloads)
            .zip(&fills)
            .map(|(((number, &code), payload), fill)| Response {
                item: skipped.position_in_batch(batch, index(number)),
                code,
                last: true,
                payload: match payload {
                    PyPayload::Bytes(bytes) => Payload::Bytes(bytes.as_bytes()),
                    PyPayload::Buffer(_) | PyPayload::Pieces(_) => Payload::Fill {
                        len: payload.len(),
                        fill,
                    },
                },
            })
            .collect();
        self.send(py, batch, responses)
    }

    /// Sends an event for one item. Does nothing if the item has expired or was cancelled.
    fn send_event(&self, py: Python<'_>, batch: u64, index: u32, text: &str) -> PyResult<()> {
        let item = self.skipped_of(batch).position_in_batch(batch, index);
        if self.inner.is_finished_or_cancelled(batch, item) {
            return Ok(());
        }
        let event = Response {
            item,
            code: ErrorCode::Ok.to_wire(),
            last: false,
            payload: Payload::Bytes(text.as_bytes()),
        };
        self.send(py, batch, vec![event])
    }

    /// Returns the state of one item of a batch.
    fn request_state(&self, batch: u64, index: u32) -> PyResult<RequestState> {
        let item = self.skipped_of(batch).position_in_batch(batch, index);
        let watch = self.inner.watch(batch, item);
        let watch =
            watch.ok_or_else(|| PyIndexError::new_err(format!("batch {batch} has no open item {index}")))?;
        Ok(RequestState::new(watch))
    }

    /// Starts the timer of the stage's time limit.
    fn forward_started(&self) {
        self.watchdog.forward_started();
    }

    /// Stops the timer of the stage's time limit.
    fn forward_ended(&self) {
        self.watchdog.forward_ended();
    }
}

impl Channel {
    /// Waits for the next batch. Returns `None` if the worker must stop.
    fn receive(&self, py: Python<'_>) -> PyResult<Option<Batch>> {
        // If a batch is already available, the interpreter lock is not released.
        let mut received = self.inner.try_next().map_err(runtime_error)?;
        while received.is_none() {
            match py.detach(|| self.inner.next(None)).map_err(runtime_error)? {
                Next::Batch(batch) => received = Some(batch),
                Next::Stop => break,
                Next::Interrupted => py.check_signals()?,
                Next::Timeout => {}
            }
        }
        Ok(received)
    }

    /// Sends the errors of expired and cancelled items. Returns the others, if there are any.
    fn skip_expired<'py>(
        &self,
        py: Python<'py>,
        batch: &Batch,
        now_nanos: u64,
    ) -> PyResult<Option<PyBatch<'py>>> {
        let skipped = SkippedItems::find(batch, now_nanos / 1000);
        if skipped.is_empty() {
            return self.to_python(py, batch, |_| true).map(Some);
        }
        self.send(py, batch.id, skipped.responses())?;
        if skipped.includes_all(batch) {
            return Ok(None);
        }
        let remaining = self.to_python(py, batch, |item| !skipped.contains(item));
        let mut all = self.skipped();
        all.retain(|other| self.inner.is_open(other.batch()));
        all.push(skipped);
        remaining.map(Some)
    }

    /// Sends responses or events. Ignores events for streams that have ended.
    fn send(&self, py: Python<'_>, batch: u64, responses: Vec<Response<'_>>) -> PyResult<()> {
        let _guard = self.lock_sending(py);
        let nanos = now_nanos().saturating_sub(self.received_at.load(Ordering::Relaxed));
        let mut pending = PendingResponses::new(batch, &responses, nanos);
        loop {
            match self.inner.try_send(&mut pending) {
                Ok(Progress::Sent) => return Ok(()),
                Ok(Progress::Wait) => {}
                Err(RespondError::UnknownBatch(_) | RespondError::ItemNotOpen { .. })
                    if is_event(&responses) =>
                {
                    return Ok(());
                }
                Err(error) => return Err(runtime_error(error)),
            }
            self.wait(py)?;
        }
    }

    fn report_turn(&self, py: Python<'_>, batch: u64, report: TurnReport) -> PyResult<()> {
        let _guard = self.lock_sending(py);
        while self.inner.try_report_turn(batch, report).map_err(runtime_error)? == Progress::Wait {
            self.wait(py)?;
        }
        Ok(())
    }

    /// Waits for a free slot or for memory.
    fn wait(&self, py: Python<'_>) -> PyResult<()> {
        if py.detach(|| self.inner.wait(None)).map_err(runtime_error)? == WaitResult::Interrupted {
            py.check_signals()?;
        }
        Ok(())
    }

    /// Locks `send_lock`. Waits without the interpreter lock, because the thread that holds `send_lock` may
    /// need it.
    fn lock_sending(&self, py: Python<'_>) -> MutexGuard<'_, ()> {
        loop {
            match self.send_lock.try_lock() {
                Ok(guard) => return guard,
                Err(TryLockError::Poisoned(error)) => return error.into_inner(),
                Err(TryLockError::WouldBlock) => {}
            }
            let send_lock = &self.send_lock;
            py.detach(|| drop(send_lock.lock()));
        }
    }

    /// Converts the items of a batch for which `includes` returns true. `includes` gets the index of an item.
    fn to_python<'py>(
        &self,
        py: Python<'py>,
        batch: &Batch,
        includes: impl Fn(usize) -> bool,
    ) -> PyResult<PyBatch<'py>> {
        let views_enabled = self.views_enabled.load(Ordering::Relaxed);
        let items = batch
            .items
            .iter()
            .enumerate()
            .filter(|(index, _)| includes(*index));
        let items = items.map(|(index, item)| {
            let is_large_result = item.flags & ITEM_INGRESS == 0 && item.len() >= MIN_VIEW_BYTES;
            let payload = if views_enabled || is_large_result {
                self.to_memoryview(py, batch, index)?.into_any()
            } else {
                self.to_bytearray(py, batch, index)?.into_any()
            };
            Ok((item.flags, payload))
        });
        Ok((batch.id, items.collect::<PyResult<_>>()?))
    }

    /// Copies a payload into a bytearray, as in MOSEC, because user code may modify it.
    fn to_bytearray<'py>(
        &self,
        py: Python<'py>,
        batch: &Batch,
        index: usize,
    ) -> PyResult<Bound<'py, PyByteArray>> {
        let item = &batch.items[index];
        if item.len() >= MIN_VIEW_BYTES
            && let Some(view) = self.inner.view(batch, index)
        {
            // `new_with` would first fill the memory with zeros.
            return PyByteArray::from(View::memoryview(py, view)?.as_any());
        }
        PyByteArray::new_with(py, item.len(), |target| {
            item.copy_to(target).map_err(runtime_error)
        })
    }

    /// Returns a view of a payload. Copies the payload if it is small or if views already use too much memory.
    fn to_memoryview<'py>(
        &self,
        py: Python<'py>,
        batch: &Batch,
        index: usize,
    ) -> PyResult<Bound<'py, PyMemoryView>> {
        let item = &batch.items[index];
        let view = (item.len() >= MIN_VIEW_BYTES).then(|| self.inner.view(batch, index));
        if let Some(view) = view.flatten() {
            return View::memoryview(py, view);
        }
        let copy = PyBytes::new_with(py, item.len(), |target| {
            item.copy_to(target).map_err(runtime_error)
        })?;
        PyMemoryView::from(copy.as_any())
    }

    fn skipped_of(&self, batch: u64) -> SkippedItems {
        let all = self.skipped();
        all.iter()
            .find(|skipped| skipped.batch() == batch)
            .cloned()
            .unwrap_or_default()
    }

    fn skipped(&self) -> MutexGuard<'_, Vec<SkippedItems>> {
        self.skipped.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_event(responses: &[Response<'_>]) -> bool {
    responses.iter().all(|response| !response.last)
}

/// A payload that Python sends.
enum PyPayload<'py> {
    /// Immutable, so it is read in place.
    Bytes(Bound<'py, PyBytes>),
    Buffer(PyBuffer<u8>),
    /// Parts of one payload, which are joined in shared memory.
    Pieces(Vec<Self>),
}

impl<'py> PyPayload<'py> {
    fn new(object: Bound<'py, PyAny>) -> PyResult<Self> {
        let object = match object.cast_into::<PyBytes>() {
            Ok(bytes) => return Ok(Self::Bytes(bytes)),
            Err(error) => error.into_inner(),
        };
        if let Ok(pieces) = object.cast::<PyList>() {
            let pieces = pieces.iter().map(Self::new).collect::<PyResult<Vec<_>>>()?;
            return Ok(Self::Pieces(pieces));
        }
        Ok(Self::Buffer(PyBuffer::get(&object)?))
    }

    fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.as_bytes().len(),
            Self::Buffer(buffer) => buffer.len_bytes(),
            Self::Pieces(pieces) => pieces.iter().map(Self::len).sum(),
        }
    }

    fn copy_to(&self, py: Python<'_>, target: &mut [u8]) -> bool {
        match self {
            Self::Bytes(bytes) => {
                target.copy_from_slice(bytes.as_bytes());
                true
            }
            Self::Buffer(buffer) => buffer.copy_to_slice(py, target).is_ok(),
            Self::Pieces(pieces) => {
                let mut rest = target;
                pieces.iter().all(|piece| {
                    let (part, others) = std::mem::take(&mut rest).split_at_mut(piece.len());
                    rest = others;
                    piece.copy_to(py, part)
                })
            }
        }
    }
}

/// Returns the stage's `timeout` from the specification that the node agent sends.
fn forward_timeout(spec: &str) -> PyResult<Duration> {
    let spec: serde_json::Value =
        serde_json::from_str(spec).map_err(|error| PyValueError::new_err(error.to_string()))?;
    let millis = spec["stage"]["timeout"].as_u64();
    let millis =
        millis.ok_or_else(|| PyValueError::new_err("the worker's specification has no stage.timeout"))?;
    Ok(Duration::from_millis(millis.max(1)))
}

fn runtime_error(error: impl std::error::Error) -> PyErr {
    PyRuntimeError::new_err(with_causes(&error))
}
