//! Gives Python the reader of manifests, which also checks and converts the settings of scripts.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// Returns the setting to add if an error says that a common program or library is missing.
#[pyfunction]
pub(crate) fn conda_hint(error: &str) -> Option<String> {
    mosec_types::spec::conda::hint(error)
}

/// Returns the setting to use instead of an unknown argument, if users often guess its name.
#[pyfunction]
pub(crate) fn argument_hint(name: &str) -> Option<&'static str> {
    mosec_manifest::remedy_in_script(name)
}

/// Returns the keys of a stage with a worker in a manifest.
#[pyfunction]
pub(crate) fn worker_keys() -> Vec<&'static str> {
    mosec_manifest::stage::table::worker_keys()
}

/// Converts a manifest to a specification. Both are JSON. The `ValueError` has a line for each mistake.
#[pyfunction]
pub(crate) fn read_settings(manifest: &str) -> PyResult<String> {
    let invalid = |error: serde_json::Error| PyValueError::new_err(error.to_string());
    let spec = mosec_manifest::settings::read_settings(&serde_json::from_str(manifest).map_err(invalid)?);
    serde_json::to_string(&spec.map_err(|lines| PyValueError::new_err(lines.join("\n")))?).map_err(invalid)
}
