//! Tests pipelines that stop, start, share GPUs and change their size. `MOSEC_TEST_LONG=1` selects larger loads.

mod autoscaling;
mod eviction;
mod failures;
mod to_zero;
mod waiting;

use mosec_tests::{Client, Cluster, Options, Response, TIMEOUT, service_manifest};
use tokio::task::JoinHandle;

fn is_long() -> bool {
    std::env::var_os("MOSEC_TEST_LONG").is_some()
}

/// Returns the manifest of `/NAME` with a class of `on_demand.py`. `keys` are lines, and `stage_keys` entries of a map.
fn manifest(cluster: &Cluster, name: &str, class: &str, keys: &str, stage_keys: &str) -> String {
    let directory = cluster.dir().display();
    let stage = format!(
        "name: s, worker: 'on_demand:{class}', args: {{directory: {directory}}}, timeout: 50s, {stage_keys}"
    );
    service_manifest(name, &format!("timeout: 50s\n{keys}\nstages: [{{{stage}}}]\n"))
}

fn with_gpus(count: usize, options: Options) -> Options {
    Options {
        agent_flags: vec!["--gpu=fake:24GiB"; count],
        ..options
    }
}

/// Creates or removes a file that controls the workers.
fn set_file(cluster: &Cluster, name: &str, exists: bool) -> std::io::Result<()> {
    let path = cluster.dir().join(name);
    if exists {
        std::fs::write(path, "")
    } else {
        std::fs::remove_file(path)
    }
}

/// Waits until the activity of a pipeline and its reason begin with `expected`, such as `starting: held requests: 1`.
async fn wait_for(cluster: &Cluster, name: &str, expected: &str) -> anyhow::Result<()> {
    // A killed gateway delays stops by 30 s.
    let found = cluster.wait_for_status(expected, 2 * TIMEOUT, |status| {
        status.activity(name).starts_with(expected)
    });
    found.await.map(drop)
}

fn send(client: &Client, path: &'static str) -> JoinHandle<anyhow::Result<Response>> {
    let client = client.clone();
    tokio::spawn(async move { client.post(path, r#"{"id": 1}"#).await })
}

async fn expect_success(request: JoinHandle<anyhow::Result<Response>>) -> anyhow::Result<()> {
    let response = request.await??;
    assert_eq!(response.status, 200, "{}", response.text());
    Ok(())
}

/// Returns the output of `mosectl history --scaling`.
fn decisions(cluster: &Cluster, name: &str) -> anyhow::Result<Vec<serde_json::Value>> {
    let decisions = cluster.run_json(&format!("history {name} --scaling"))?;
    Ok(serde_json::from_value(decisions)?)
}
