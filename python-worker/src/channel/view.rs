//! Gives Python read access to a payload in shared memory.
//!
//! Contains the only `unsafe` code outside of `shm-ring`, because Python's buffer protocol needs a raw
//! pointer (docs/adr/0007). `mosec_shm_ring::View` keeps the pointer valid while Python uses it.
#![allow(unsafe_code)]

use std::ffi::c_int;

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::PyMemoryView;

/// Read-only payload bytes. Supports Python's buffer protocol, for `memoryview` and arrays.
#[pyclass(frozen, module = "mosec._native")]
pub(crate) struct View(mosec_shm_ring::View);

impl View {
    /// Returns a `memoryview` of the payload. The payload stays in shared memory while the view exists.
    pub(crate) fn memoryview(
        py: Python<'_>,
        view: mosec_shm_ring::View,
    ) -> PyResult<Bound<'_, PyMemoryView>> {
        PyMemoryView::from(Bound::new(py, Self(view))?.as_any())
    }
}

#[pymethods]
impl View {
    /// Fills in a contiguous buffer of bytes. Returns an error if the caller needs a writable buffer.
    ///
    /// # Safety
    /// Called by Python: `buffer` must be null or point to a `Py_buffer`.
    unsafe fn __getbuffer__(slf: Bound<'_, Self>, buffer: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        let view = &slf.get().0;
        let bytes = ffi::Py_ssize_t::try_from(view.len())?;
        // SAFETY: Python guarantees that `buffer` is null, which is an error here, or points to a `Py_buffer`.
        // The bytes are mapped and do not change while the view exists. The buffer holds a reference to this
        // object, which owns the view and never replaces it. The buffer is read-only, so Python does not write
        // through the pointer.
        let status = unsafe {
            ffi::PyBuffer_FillInfo(
                buffer,
                slf.as_ptr(),
                view.as_ptr().cast_mut().cast(),
                bytes,
                1,
                flags,
            )
        };
        if status == 0 {
            Ok(())
        } else {
            Err(PyErr::fetch(slf.py()))
        }
    }
}
