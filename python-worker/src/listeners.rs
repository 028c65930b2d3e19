//! Lets the supervisor of a container see the ports of its server.

use pyo3::prelude::*;

/// Returns the IP address and the port of each socket that listens in a container.
#[pyfunction]
pub(crate) fn container_listeners(python: Python<'_>, pid: u32, id: &str, port: u16) -> Vec<(String, u16)> {
    let addresses = python.detach(|| mosec_os::listeners::in_container(pid, id, port));
    Vec::from_iter(addresses.iter().map(|it| (it.ip().to_string(), it.port())))
}
