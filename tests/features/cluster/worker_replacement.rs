//! Tests that workers are replaced when they reach `max_requests` or `max_memory`, without failed requests.

use std::time::Duration;

use mosec_tests::{Cluster, Load, Options, TIMEOUT, eventually, service_manifest, wait_until};

/// Deploys workers with the key `limit`, and sends requests until `replacements` workers have been replaced.
async fn check_replacement(replicas: u32, limit: &str, replacements: usize) -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    let settings = format!(
        "timeout: 60s
stages:
  - {{name: only, worker: \"leaks:Leaks\", replicas: {replicas}, timeout: 60s, {limit}}}
"
    );
    let manifest = service_manifest("leaks", &settings);
    // A new cluster rejects these keys until its members have agreed on the newest state format.
    eventually("the manifest is accepted", TIMEOUT, || async {
        cluster.deploy(&manifest).ok()
    })
    .await?;
    let client = cluster.client(0);
    client.post_until(200, "/leaks", "{\"id\": 0}", TIMEOUT).await?;
    let before = cluster.status()?.workers("leaks", "only");
    let mut load = Load::new(client, "/leaks");
    (load.concurrency, load.is_paced) = (4, false);
    let load = load.start();
    let agent = &cluster.agents["a"];
    let replaced_workers = || agent.log().matches("worker is replaced").count();
    wait_until("workers are replaced", Duration::from_secs(120), || {
        replaced_workers() >= replacements
    })
    .await?;
    load.stop_and_expect_success().await;
    let after = cluster
        .wait_for_status("all workers are ready again", TIMEOUT, |status| {
            status.is_ready("leaks", "only", before.len())
        })
        .await?
        .workers("leaks", "only");
    assert!(after.iter().all(|worker| worker.restarts == 0), "{after:?}");
    assert!(before.iter().zip(&after).any(|(old, new)| old.pid != new.pid));
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_are_replaced_after_max_requests() -> anyhow::Result<()> {
    check_replacement(3, "max_requests: 60", 6).await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_wait_while_the_only_worker_is_replaced() -> anyhow::Result<()> {
    check_replacement(1, "max_requests: 60", 3).await
}

#[tokio::test(flavor = "multi_thread")]
async fn leaking_workers_are_replaced_at_max_memory() -> anyhow::Result<()> {
    check_replacement(2, "max_memory: 128MiB", 2).await
}
