//! Tests that a process that pauses keeps its streams, and that one that has exited is noticed early.

use std::time::Duration;

use mosec_tests::{Cluster, EventReader, Options, Relay, TIMEOUT, descendants, service_manifest, wait_until};
use rustix::process::{Pid, Signal, kill_process};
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
async fn a_stream_outlasts_new_source_ports_of_its_gateway() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::minimal().with_agents(&[])).await?;
    let nat = Relay::bind().await?;
    cluster.set_advertised_address("a", Some(&nat.address));
    cluster.join_agent("a")?;
    nat.translate_to(cluster.agent_address("a").parse()?);
    cluster.wait_for_nodes(1, TIMEOUT).await?;
    cluster.deploy(&service_manifest(
        "short",
        "stages: [{name: only, worker: 'pair:First'}]\n",
    ))?;
    let events = open_stream(&cluster).await?;
    // More changes than a connection has spare IDs.
    for _ in 0..10 {
        nat.change_port();
        cluster.client(0).expect_success("/short", 1, 3).await;
    }
    nat.change_port();
    std::fs::write(cluster.path("end"), "")?;
    assert_eq!(read_rest(events).await?, ["data: last"]);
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

#[tokio::test(flavor = "multi_thread")]
async fn no_stream_or_request_fails_if_a_process_or_the_network_pauses() -> anyhow::Result<()> {
    let is_long = std::env::var_os("MOSEC_TEST_LONG").is_some();
    let options = if is_long {
        Options::default()
    } else {
        Options::minimal()
    };
    let mut cluster = Cluster::start(options.with_gateways(1).with_agents(&[])).await?;
    let relay = Relay::bind().await?;
    cluster.set_advertised_address("a", Some(&relay.address));
    cluster.join_agent("a")?;
    relay.forward_to(cluster.agent_address("a").parse()?);
    cluster.wait_for_nodes(1, TIMEOUT).await?;
    for (name, stage) in [
        ("short", "worker: 'pair:First'"),
        ("engine", "engine: 'python counting_engine.py --socket {socket}'"),
    ] {
        let settings = format!("timeout: 60s\nstages: [{{name: only, timeout: 60s, {stage}}}]\n");
        cluster.deploy(&service_manifest(name, &settings))?;
    }
    let (events, client) = (open_stream(&cluster).await?, cluster.client(0));
    let (load, status) = (client.start_load("/short", 4), cluster.status()?);
    let replicas = |name| {
        let pids = status
            .workers(name, "only")
            .into_iter()
            .filter_map(|worker| worker.pid);
        Vec::from_iter(pids.flat_map(|pid| descendants(pid).into_iter().chain([pid])))
    };
    let mut kinds = vec![
        vec![cluster.members[&cluster.leader()?].pid()],
        [replicas("short"), replicas("parts")].concat(),
        replicas("engine"),
        vec![cluster.gateways[0].pid()],
    ];
    assert!(kinds.iter().all(|pids| !pids.is_empty()), "{kinds:?}");
    if is_long {
        kinds.push(vec![cluster.agents["a"].pid()]);
    } else {
        // The agent watches all of these. Its own pause has another test.
        kinds = vec![kinds.concat()];
    }
    // In the round without processes, the network pauses.
    for pids in kinds.into_iter().chain([vec![]]) {
        let signal = |signal| {
            let mut pids = pids.iter().filter_map(|&pid| Pid::from_raw(pid.try_into().ok()?));
            pids.try_for_each(|pid| kill_process(pid, signal))
        };
        let numbers = client.stream("/engine/count/100", "").await?;
        relay.set_blocked(pids.is_empty());
        signal(Signal::STOP)?;
        sleep(Duration::from_secs(5)).await;
        signal(Signal::CONT)?;
        relay.set_blocked(false);
        let expected = Vec::from_iter((0..100).map(|number| format!("data: {number}")));
        assert_eq!(read_rest(numbers).await?, expected);
        load.wait_for_requests(20, TIMEOUT).await?;
    }
    std::fs::write(cluster.path("end"), "")?;
    assert_eq!(read_rest(events).await?, ["data: last"]);
    load.stop_and_expect_success().await;
    cluster.clean_up();
    Ok(())
}

mod long {
    use super::*;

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
}
