//! Tests that a process that pauses keeps its streams, and that one that has exited is noticed early.

use std::time::Duration;

use mosec_tests::{Cluster, EventReader, Options, TIMEOUT, service_manifest, wait_until};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

/// Longer than the lease of a node, and than the time for which requests wait if a stage has no replica.
const PAUSE: Duration = Duration::from_secs(7);
/// Shorter than the 15 s for which a link waits for a process that pauses.
const EARLY: Duration = Duration::from_secs(10);

/// Deploys a generator on node `a`, and opens a stream that lasts until the file `end` exists.
async fn open_stream(cluster: &Cluster) -> anyhow::Result<EventReader> {
    let settings = "timeout: 60s
stages: [{name: only, worker: \"generators:Generator\", timeout: 60s, node_selector: {zone: a}}]\n";
    cluster.deploy(&service_manifest("parts", settings))?;
    let body = serde_json::to_string(&cluster.path("end"))?;
    let mut events = cluster.client(0).stream("/parts", body).await?;
    assert_eq!(events.next().await?.as_deref(), Some("data: first"));
    Ok(events)
}

async fn read_rest(mut events: EventReader) -> anyhow::Result<Vec<String>> {
    let mut rest = Vec::new();
    while let Some(event) = events.next().await? {
        rest.extend((event != ":").then_some(event));
    }
    Ok(rest)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_outlasts_pauses_while_other_requests_move() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::one_member()).await?;
    let stages = "stages: [{name: only, worker: \"pair:First\", replicas: 2, spread: {by: node}}]\n";
    cluster.deploy(&service_manifest("short", stages))?;
    let (events, client) = (open_stream(&cluster).await?, cluster.client(0));

    cluster.agents["a"].signal(Signal::STOP)?;
    let (moved, ()) = tokio::join!(
        timeout(PAUSE, client.expect_success("/short", 8, 16)),
        sleep(PAUSE)
    );
    cluster.agents["a"].signal(Signal::CONT)?;
    moved?;
    cluster.gateways[0]
        .wait_for_log("node responds again", "node")
        .await?;

    cluster.gateways[0].signal(Signal::STOP)?;
    sleep(PAUSE).await;
    cluster.gateways[0].signal(Signal::CONT)?;
    std::fs::write(cluster.path("end"), "")?;
    assert_eq!(read_rest(events).await?, ["data: last"]);
    let body = serde_json::to_string(&cluster.path("end"))?;
    assert_eq!(client.post("/parts", body).await?.status, 200);
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn both_ends_of_a_link_notice_a_killed_peer_early() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::minimal().with_gateways(2)).await?;
    let events = open_stream(&cluster).await?;
    let log = || cluster.agents["a"].log();
    wait_until("two links", TIMEOUT, || {
        log().matches("upstream connected").count() >= 2
    })
    .await?;
    cluster.gateways[1].signal(Signal::KILL)?;
    wait_until("a link ends", EARLY, || log().contains("upstream disconnected")).await?;
    cluster.kill_agent("a")?;
    let rest = timeout(EARLY, read_rest(events)).await?;
    assert!(rest.is_err(), "{rest:?}");
    cluster.clean_up();
    Ok(())
}
