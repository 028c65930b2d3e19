//! The extension `mosec._native`: the `channel` of a worker, the mask for its `secrets`, the `json` encoder, the
//! `embedded` server, the `commands`, their grammars of `units` and their reader of `settings`.
//!
//! Contains only the Python bindings. The implementations are in `mosec-shm-ring`, the gateway, the agent and
//! the crates of `mosectl`.

mod channel;
mod commands;
mod embedded;
mod json;
mod listeners;
mod secrets;
mod settings;
mod units;

use pyo3::prelude::*;

#[global_allocator]
static ALLOCATOR: mosec_telemetry::Allocator = mosec_telemetry::Allocator;

/// Native extension of the package `mosec`.
#[pymodule]
mod _native {
    #[pymodule_export]
    use super::channel::Channel;
    #[pymodule_export]
    use super::channel::request_state::RequestState;
    #[pymodule_export]
    use super::commands::{run_program, serve};
    #[pymodule_export]
    use super::embedded::{DryRun, StopHandle};
    #[pymodule_export]
    use super::json::encode_json;
    #[pymodule_export]
    use super::json::indent::indent_json;
    #[pymodule_export]
    use super::listeners::container_listeners;
    #[pymodule_export]
    use super::secrets::{mask_secrets, remember_secrets};
    #[pymodule_export]
    use super::settings::{argument_hint, conda_hint, read_settings, worker_keys};
    #[pymodule_export]
    use super::units::{parse_bool, parse_choice, parse_number, parse_parts, parse_size, parse_time};

    #[pymodule_init]
    fn init(module: &super::Bound<'_, super::PyModule>) -> super::PyResult<()> {
        use super::PyModuleMethods as _;
        module.add("IS_PORTABLE", mosec_os::is_portable())?;
        module.add("__version__", env!("CARGO_PKG_VERSION"))
    }
}
