//! Services that several tests run.

use std::path::Path;

use mosec_tests::{Client, Daemon, python, service_manifest, services};

/// Returns the manifest of `/pair` with one replica of each stage.
pub(crate) fn small_pair() -> String {
    let stages = "stages:
  - {name: first, worker: \"pair:First\"}
  - {name: second, worker: \"pair:Second\", max_batch_size: 8}
";
    service_manifest("pair", stages)
}

/// Returns the manifest of `/pair` with the first stage on agent `a`, and the second on agent `b`.
pub(crate) fn pair_on_two_nodes() -> String {
    let settings = "stages:
  - {name: first, worker: \"pair:First\", replicas: 2, timeout: 20s, node_selector: {zone: a}}
  - {name: second, worker: \"pair:Second\", replicas: 2, max_batch_size: 8, max_wait: 2ms, timeout: 20s, node_selector: {zone: b}}
";
    service_manifest("pair", settings)
}

/// Starts the script of a test service without a cluster.
pub(crate) async fn start_server(dir: &Path, script: &str, flags: &str) -> anyhow::Result<(Daemon, Client)> {
    let mut args = vec![services().join(script).to_string_lossy().into_owned()];
    let flags = format!("--address=127.0.0.1 --port=0 {flags}");
    args.extend(flags.split(' ').map(str::to_owned));
    let server = Daemon::start("server", dir, &python(), &args)?;
    let address = server.wait_for_log("http service is running", "addr").await?;
    Ok((server, Client::new(&address)))
}
