//! Tests that replicas move away from a host on which workers cannot start, and that deployments still succeed.

use std::time::{Duration, Instant};

use mosec_tests::{Cluster, Options, kill, service_manifest, wait_until};

/// Ten times the usual duration of three failed starts and a successful one.
const TIMEOUT: Duration = Duration::from_secs(60);

fn manifest(max_wait: &str) -> String {
    let settings = format!(
        "stages:
  - {{name: only, worker: \"pair:First\", replicas: 2, max_wait: {max_wait}, timeout: 20s}}
"
    );
    service_manifest("moved", &settings)
}

/// Waits until both replicas are ready on these nodes.
async fn wait_for_replicas_on(cluster: &Cluster, nodes: [&str; 2]) -> anyhow::Result<()> {
    let description = format!("the replicas are ready on {nodes:?}");
    let are_ready = |status: &mosec_tests::Status| {
        let workers = status.workers("moved", "only");
        let ready = workers.iter().filter(|worker| worker.state == "ready");
        let mut ready_nodes: Vec<_> = ready.map(|worker| worker.node.as_str()).collect();
        ready_nodes.sort_unstable();
        ready_nodes == nodes
    };
    cluster
        .wait_for_status(&description, TIMEOUT, are_ready)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_move_away_from_a_host_on_which_they_cannot_start() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::one_member()).await?;
    cluster.deploy(&manifest("1ms"))?;
    wait_for_replicas_on(&cluster, ["a", "b"]).await?;
    let load = cluster.client(0).start_load("/moved", 4);

    // If a replica crashes and cannot restart, it moves to another node.
    cluster.break_python("a")?;
    let workers = cluster.status()?.workers("moved", "only");
    let on_a = workers.iter().find(|worker| worker.node == "a");
    kill(
        on_a.and_then(|worker| worker.pid)
            .expect("node a should have a worker"),
    )?;
    wait_for_replicas_on(&cluster, ["b", "b"]).await?;

    // A restarted agent no longer knows about failed starts. The next revision therefore tries its node first, because
    // it has no replicas.
    let agent = cluster.agents.get_mut("a").expect("agent a should be running");
    agent.kill()?;
    let count_failed_starts = |log: &str| log.matches("this python is broken").count();
    let count_registrations = |log: &str| log.matches("node registered").count();
    let log = agent.log();
    let (failed_starts, registrations) = (count_failed_starts(&log), count_registrations(&log));
    cluster.start_agent("a")?;
    // Until then, the leader still knows the failed starts, and the status shows the killed agent as up.
    wait_until("the agent has registered again", TIMEOUT, || {
        count_registrations(&cluster.agents["a"].log()) > registrations
    })
    .await?;
    cluster.wait_for_nodes(2, TIMEOUT).await?;
    let started = Instant::now();
    cluster.deploy(&manifest("2ms"))?;
    assert!(started.elapsed() < TIMEOUT, "it took {:?}", started.elapsed());
    wait_for_replicas_on(&cluster, ["b", "b"]).await?;
    let log = cluster.agents["a"].log();
    assert!(
        count_failed_starts(&log) > failed_starts,
        "the new revision should first be tried on node a"
    );

    load.wait_for_requests(100, TIMEOUT).await?;
    let report = load.stop_and_expect_success().await;
    assert!(report.succeeded > 100);
    cluster.clean_up();
    Ok(())
}
