//! Tests that the leader can be killed while requests pass through stages on different agents.

use std::collections::BTreeSet;

use mosec_tests::{Cluster, Load, Options, Status, TIMEOUT, descendants};

use crate::fixtures::pair_on_two_nodes;

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_if_the_leader_is_killed() -> anyhow::Result<()> {
    const REQUESTS: u64 = 2000;
    let mut cluster = Cluster::start(Options::default()).await?;
    cluster.deploy(&pair_on_two_nodes())?;
    let client = cluster.client(0);

    let trace = client
        .send(
            hyper::Method::POST,
            "/pair",
            &[("mosec-trace", "1")],
            "{\"id\": 1}".into(),
        )
        .await?;
    let timing = trace.headers["server-timing"].to_str()?.to_owned();
    for part in [
        "gateway", "queue-1", "link-1", "agent-1", "shm-1", "worker-1", "queue-2", "link-2", "worker-2",
    ] {
        anyhow::ensure!(timing.contains(part), "{part} is missing in {timing}");
    }

    let load = Load {
        max_requests: REQUESTS,
        is_paced: false,
        ..Load::new(client.clone(), "/pair")
    }
    .start();
    load.wait_for_requests(REQUESTS / 2, 2 * TIMEOUT).await?;
    let leader = cluster.leader()?;
    cluster.kill_member(leader)?;
    let report = load.finish().await;
    assert_eq!(
        (report.succeeded, report.error_count),
        (REQUESTS, 0),
        "{:#?}",
        report.errors
    );

    // The new leader learns the state of the workers from the agents' heartbeats.
    let pids = |status: &Status, stage| {
        status
            .workers("pair", stage)
            .iter()
            .filter_map(|worker| worker.pid)
            .collect::<BTreeSet<_>>()
    };
    let status = cluster
        .wait_for_status("the new leader knows all workers", TIMEOUT, |status| {
            let knows_workers = pids(status, "first").len() == 2 && pids(status, "second").len() == 2;
            knows_workers && status.leader().is_some_and(|new_leader| new_leader != leader)
        })
        .await?;
    let workers_of = |agent| BTreeSet::from_iter(descendants(cluster.agents[agent].pid()));
    assert!(
        pids(&status, "first").is_subset(&workers_of("a")),
        "the first stage should run on agent a"
    );
    assert!(
        pids(&status, "second").is_subset(&workers_of("b")),
        "the second stage should run on agent b"
    );
    cluster.clean_up();
    Ok(())
}
