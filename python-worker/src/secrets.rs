//! Keeps the secrets of a worker out of its errors. The agent cannot do this, because it gets tracebacks after they are cut,
//! and does not read responses.

use std::sync::OnceLock;

use mosec_provision::secrets::{Mask, mask_of_this_worker};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

static MASK: OnceLock<Mask> = OnceLock::new();

/// Reads the values of this process's secrets. `uses`: `StageSpec::secrets` as JSON. Only the first call has an effect.
#[pyfunction]
pub(crate) fn remember_secrets(uses: &str) -> PyResult<()> {
    let uses = serde_json::from_str(uses).map_err(|error| PyValueError::new_err(error.to_string()))?;
    MASK.get_or_init(|| mask_of_this_worker(&uses));
    Ok(())
}

/// Returns `data` with `***` in place of these values.
#[pyfunction]
pub(crate) fn mask_secrets(data: Bound<'_, PyBytes>) -> Bound<'_, PyBytes> {
    match MASK.get() {
        Some(mask) => PyBytes::new(data.py(), &mask.bytes(data.as_bytes())),
        None => data,
    }
}

/// The same for a text.
pub(crate) fn mask_text(text: &str) -> String {
    MASK.get().cloned().unwrap_or_default().text(text.to_owned())
}
