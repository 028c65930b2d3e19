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
