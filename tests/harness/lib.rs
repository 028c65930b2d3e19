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
mod status;
mod trace;

pub use cgroup::MemoryCgroup;
pub use client::{Client, EventReader, Response};
pub use cluster::{Cluster, Options};
pub use load::{Load, Report, RunningLoad};
pub use ports::{Port, metrics_address, open_ports};
pub use process::{
    Daemon, descendants, kill, open_files, private_memory, process_exists, shared_memory_files,
};
pub use status::{Status, Worker};
pub use trace::RequestThreadTrace;

use std::future::Future;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Usual time limit for a step of a test. Long enough for busy machines.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Polls `condition` until it returns a value. The error after a timeout contains `description`.
pub async fn eventually<T, F: Future<Output = Option<T>>>(
    description: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> F,
) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        if let Some(value) = condition().await {
            return Ok(value);
        }
        anyhow::ensure!(
            began.elapsed() < timeout,
            "timed out after {timeout:?}, expected: {description}"
        );
        // Many conditions start a process, which would keep a core busy during a long wait.
        let pause = (began.elapsed() / 20).clamp(Duration::from_millis(20), Duration::from_millis(500));
        tokio::time::sleep(pause).await;
    }
}

/// Like [`eventually`], for a condition without a value.
pub async fn wait_until(
    description: &str,
    timeout: Duration,
    condition: impl Fn() -> bool,
) -> anyhow::Result<()> {
    eventually(description, timeout, || async { condition().then_some(()) }).await
}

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

/// Returns the path of a program of this workspace.
pub fn binary(name: &str) -> PathBuf {
    let path = root().join("target/debug").join(name);
    assert!(
        path.exists(),
        "{} is not built: run `make test-cluster`",
        path.display()
    );
    path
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
    root().join("tests/services")
}

/// Returns the manifest of a test service whose route `/NAME` passes through all stages. `settings`: the other keys.
pub fn service_manifest(name: &str, settings: &str) -> String {
    let source = services().display().to_string();
    format!("pipeline: {name}\nsource: {source}\n{settings}routes:\n  - path: /{name}\n")
}
