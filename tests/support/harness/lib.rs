//! Starts clusters of real processes on loopback, sends load and injects failures.
//!
//! Dropping a value stops its processes. If a test fails, the directory with the cluster's logs is kept.

mod cgroup;
mod client;
mod cluster;
mod load;
mod loopback;
mod ports;
mod process;
mod proxy;
mod relay;
mod status;
mod trace;
mod up;
mod wait;

pub use cgroup::MemoryCgroup;
pub use client::{Client, EventReader, Response};
pub use cluster::{Cluster, Options};
pub use load::{Load, Report, RunningLoad};
pub use loopback::unused_address;
pub use ports::{Port, metrics_address, open_ports};
pub use process::{
    Daemon, Process, cpu_time, descendants, kill, open_files, private_memory, process_exists,
    resident_memory, shared_memory_files,
};
pub use relay::Relay;
pub use status::{Status, Worker};
pub use trace::RequestThreadTrace;
pub use up::LocalCluster;
pub use wait::{TIMEOUT, eventually, wait_for, wait_until};

use std::path::PathBuf;

/// Checks that `text` contains each of the parts.
#[track_caller]
pub fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in {text}");
    }
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .canonicalize()
        .expect("the root of the repository should exist")
}

/// Returns the path of a program of this workspace, built with the same profile as the test.
pub fn binary(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("the test should have a path");
    let path = test
        .ancestors()
        .map(|dir| dir.join(name))
        .find(|path| path.is_file());
    path.unwrap_or_else(|| panic!("{name} is not built: run `make test-cluster`"))
}

/// Returns the path of the Python interpreter in which the wheel is installed.
pub fn python() -> PathBuf {
    let path = root().join(".venv/bin/python");
    assert!(
        path.exists(),
        "{} does not exist: run `make test-cluster`",
        path.display()
    );
    path
}

/// Returns the directory of the test services.
pub fn services() -> PathBuf {
    root().join("tests/support/services")
}

/// Returns the manifest of a test service whose route `/NAME` passes through all stages. `settings`: the other keys.
/// Unless they set `timeout`, it is long enough for busy machines.
pub fn service_manifest(name: &str, settings: &str) -> String {
    let source = services().display().to_string();
    let has_timeout = settings.lines().any(|line| line.starts_with("timeout:"));
    let timeout = if has_timeout { "" } else { "timeout: 20s\n" };
    format!("pipeline: {name}\nsource: {source}\n{timeout}{settings}routes:\n  - path: /{name}\n")
}
