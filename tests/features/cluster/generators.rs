//! Tests generators and steps that a manifest deploys, and their streams while processes stop.

use std::time::Duration;

use mosec_tests::{Cluster, Options, services};
use rustix::process::Signal;

const TIMEOUT: Duration = Duration::from_secs(60);

fn manifest() -> String {
    format!(
        "pipeline: parts
source: {}
timeout: 60s
stages:
  - {{name: generator, worker: \"generators:Generator\", max_concurrency: 2, timeout: 5m}}
  - {{name: steps, worker: \"generators:Steps\", max_batch_size: 2, timeout: 5m}}
routes:
  - {{path: /generator, stages: [generator]}}
  - {{path: /steps, stages: [steps]}}
",
        services().display()
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_outlast_a_node_drain_and_the_stop_of_their_agent_and_gateway() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::minimal()).await?;
    cluster.deploy(&manifest())?;
    let end = cluster.path("end");
    let mut streams = Vec::new();
    for path in ["/generator", "/generator", "/steps", "/steps"] {
        let mut events = cluster
            .client(0)
            .stream(path, serde_json::to_string(&end)?)
            .await?;
        assert_eq!(events.next().await?.as_deref(), Some("data: first"));
        streams.push(events);
    }

    cluster.join_agent("b")?;
    cluster.run_mosectl(&["node", "drain", "a", "--no-wait"])?;
    cluster
        .wait_for_status("the replicas drain", TIMEOUT, |status| {
            status.leaving_workers() == 2
        })
        .await?;
    cluster.agents["a"].signal(Signal::TERM)?;
    cluster.gateways[0]
        .wait_for_log("node is draining", "node")
        .await?;
    cluster.gateways[0].signal(Signal::TERM)?;
    cluster.gateways[0]
        .wait_for_log("gateway is draining", "message")
        .await?;

    std::fs::write(end, "")?;
    for mut events in streams {
        let mut rest = Vec::new();
        while let Some(event) = events.next().await? {
            rest.push(event);
        }
        rest.retain(|event| event != ":");
        assert_eq!(rest, ["data: last"]);
    }
    for mut daemon in cluster
        .agents
        .remove("a")
        .into_iter()
        .chain(cluster.gateways.pop())
    {
        assert_eq!(daemon.wait_for_exit(TIMEOUT).await?, Some(0));
    }
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_names_a_worker_whose_stream_outlasts_its_revision() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    cluster.deploy(&manifest())?;
    let (end, old) = (cluster.path("end"), cluster.newest_revision("parts")?);
    let body = serde_json::to_string(&end)?;
    let mut events = cluster.client(0).stream("/steps", body).await?;
    assert_eq!(events.next().await?.as_deref(), Some("data: first"));

    cluster.deploy(&manifest().replace("60s", "70s"))?;
    cluster
        .wait_for_status("the removal", TIMEOUT, |status| status.revisions() == 1)
        .await?;
    let status = cluster.run("status")?;
    let old = old.to_string();
    let is_named = |line: &str| line.split_whitespace().take(3).eq(["parts", &old, "steps"]);
    assert!(status.lines().any(is_named), "{status}");
    std::fs::write(end, "")?;
    cluster.clean_up();
    Ok(())
}
