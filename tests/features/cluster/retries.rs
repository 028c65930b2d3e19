//! Tests that requests are retried after their worker or agent is killed.

use std::time::Duration;

use mosec_tests::{Cluster, Load, Options, TIMEOUT, service_manifest, wait_until};

const KILLS: u32 = 6;

fn manifest() -> String {
    service_manifest(
        "pair",
        "stages:
  - {name: first, worker: \"pair:First\", replicas: 4, timeout: 20s, env: {SLEEP: '0.02'}}
  - {name: second, worker: \"pair:Second\", replicas: 4, max_batch_size: 8, max_wait: 2ms, timeout: 20s}
",
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_while_workers_and_an_agent_are_killed() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    cluster.deploy(&manifest())?;
    // The first stage limits the rate, so each killed worker has requests.
    let mut load = Load::new(cluster.client(0), "/pair");
    load.is_paced = false;
    let load = load.start();
    load.wait_for_requests(200, TIMEOUT).await?;

    for round in 0..KILLS {
        let stage = if round % 2 == 0 { "first" } else { "second" };
        cluster.kill_worker("pair", stage)?;
        load.wait_for_requests(200, TIMEOUT).await?;
        if round == KILLS / 2 {
            cluster.restart_agent("b").await?;
            load.wait_for_requests(200, TIMEOUT).await?;
        }
    }
    let status = cluster
        .wait_for_status("all workers are ready again", Duration::from_secs(60), |status| {
            let workers = ["first", "second"]
                .map(|stage| status.workers("pair", stage))
                .concat();
            workers.len() == 8
                && workers.iter().all(|worker| worker.state == "ready")
                && workers.iter().any(|worker| worker.restarts > 0)
        })
        .await?;
    assert!(status.nodes_up() == 2, "{status:?}");
    let report = load.stop_and_expect_success().await;
    assert_eq!(report.succeeded, report.latencies.len() as u64);
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_crashes_its_worker_does_not_fail_the_rest_of_its_batch() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    let manifest = service_manifest(
        "poison",
        "timeout: 30s
stages:
  - {name: only, worker: \"poison:Poison\", replicas: 2, max_batch_size: 8, max_wait: 100ms, timeout: 20s}
",
    );
    cluster.deploy(&manifest)?;
    let client = cluster.client(0);
    let mut responses = tokio::task::JoinSet::new();
    for id in 0..8 {
        let client = client.clone();
        let body = format!("{{\"id\": {id}, \"crash\": {}}}", id == 3);
        responses.spawn(async move { (id, client.post("/poison", body).await) });
    }
    while let Some(response) = responses.join_next().await {
        let (id, response) = response?;
        let response = response?;
        let expected = if id == 3 { 500 } else { 200 };
        assert_eq!(response.status, expected, "request {id}: {}", response.text());
    }
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn at_most_once_stage_is_not_retried_if_the_agent_of_an_earlier_stage_is_killed() -> anyhow::Result<()>
{
    let mut cluster = Cluster::start(Options::one_member()).await?;
    let manifest = service_manifest(
        "at-most-once",
        "timeout: 30s
stages:
  - {name: first, worker: \"at_most_once:First\", node_selector: {zone: a}}
  - {name: second, worker: \"at_most_once:Second\", timeout: 30s, node_selector: {zone: b}, delivery: at_most_once}
",
    );
    cluster.deploy(&manifest)?;
    let log = cluster.dir().join("started-ids");
    let started_ids = || std::fs::read_to_string(&log).unwrap_or_default();
    let client = cluster.client(0);
    let body = format!("{{\"id\": 7, \"sleep\": 5, \"log\": \"{}\"}}", log.display());
    let response = tokio::spawn({
        let client = client.clone();
        async move { client.post("/at-most-once", body).await }
    });
    wait_until("the second stage has started", TIMEOUT, || started_ids() == "7\n").await?;
    // After the restart of the agent, a retry would succeed. But the gateway must not retry the request, because it
    // cannot know whether the second stage has processed it.
    cluster.kill_agent("a")?;
    cluster.start_agent("a")?;
    let response = response.await??;
    response.assert_is(503, "the replica was lost before it answered");
    // Wait until another request succeeds. If the first one was retried, its retry has started by then.
    let body = format!("{{\"id\": 8, \"sleep\": 0, \"log\": \"{}\"}}", log.display());
    client.post_until(200, "/at-most-once", &body, TIMEOUT).await?;
    assert_eq!(started_ids().lines().filter(|id| *id == "7").count(), 1);
    cluster.clean_up();
    Ok(())
}
