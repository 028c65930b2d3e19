//! Tests that gateways, agents and workers continue to serve and can restart while all control-plane members are down.

use std::collections::BTreeSet;

use mosec_tests::{Cluster, Options, TIMEOUT, descendants, eventually, kill};

use crate::fixtures::pair_on_two_nodes;

#[tokio::test(flavor = "multi_thread")]
async fn requests_and_restarts_work_without_the_control_plane() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    cluster.deploy(&pair_on_two_nodes())?;
    let workers = cluster.status()?.workers("pair", "first");
    let load = cluster.client(0).start_load("/pair", 16);
    let wait_for_requests = || load.wait_for_requests(500, TIMEOUT);
    wait_for_requests().await?;
    cluster.kill_members()?;
    wait_for_requests().await?;

    // The agent restarts a worker that crashes.
    let killed_worker = workers[0].pid.expect("a ready worker should have a process id");
    let before: BTreeSet<_> = descendants(cluster.agents["a"].pid()).into_iter().collect();
    kill(killed_worker)?;
    eventually("the worker is replaced", TIMEOUT, || async {
        let now: BTreeSet<_> = descendants(cluster.agents["a"].pid()).into_iter().collect();
        let replaced = !now.contains(&killed_worker) && now.difference(&before).next().is_some();
        replaced.then_some(())
    })
    .await?;
    wait_for_requests().await?;
    load.stop_and_expect_success().await;

    // A gateway and an agent can restart and continue to serve the pipeline.
    cluster.restart_gateway(0).await?;
    check_responses(&cluster).await?;
    cluster.kill_agent("b")?;
    cluster.start_agent("b")?;
    check_responses(&cluster).await?;

    cluster.start_members()?;
    cluster
        .wait_for_status("the control plane knows all processes", TIMEOUT, |status| {
            status.nodes_up() == 2
                && status.is_ready("pair", "first", 2)
                && status.is_ready("pair", "second", 2)
        })
        .await?;
    check_responses(&cluster).await?;
    cluster.clean_up();
    Ok(())
}

/// Waits for a successful response, and checks that all further requests succeed.
async fn check_responses(cluster: &Cluster) -> anyhow::Result<()> {
    let client = cluster.client(0);
    client.post_until(200, "/pair", "{\"id\": 0}", TIMEOUT).await?;
    client.expect_success("/pair", 16, 300).await;
    Ok(())
}
