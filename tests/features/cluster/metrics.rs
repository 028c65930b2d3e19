//! Tests the metrics of an agent before and after a pipeline is deleted.

use mosec_tests::{Client, Cluster, Options, TIMEOUT, eventually, metrics_address};

use crate::fixtures::small_pair;

/// Metrics of the agent after one request.
const EXPECTED_METRICS: [&str; 8] = [
    "mosec_agent_workers{pipeline=\"pair\",stage=\"first\"} 1\n",
    "mosec_agent_ready_workers{pipeline=\"pair\",stage=\"second\"} 1\n",
    "mosec_agent_worker_seconds_count{pipeline=\"pair\",stage=\"first\"} 1\n",
    "mosec_agent_in_flight_batches{pipeline=\"pair\",stage=\"second\"} 0\n",
    "mosec_agent_queue_requests{pipeline=\"pair\",stage=\"second\"} 0\n",
    "mosec_agent_worker_restarts_total{pipeline=\"pair\",stage=\"first\"} 0\n",
    "mosec_service_process_duration_second_count{connection=\"1\",stage=\"second\"} 1\n",
    "mosec_agent_lease_held 1\n",
];

#[tokio::test(flavor = "multi_thread")]
async fn agent_reports_metrics_only_for_its_current_pipelines() -> anyhow::Result<()> {
    let mut options = Options::minimal().with_tokens("1h");
    options.agent_flags = vec!["--admin=127.0.0.1:0"];
    let cluster = Cluster::start(options).await?;
    let admin_address = eventually("the agent has opened its admin port", TIMEOUT, || async {
        metrics_address(cluster.agents["a"].pid()).ok()?
    })
    .await?;
    let agent_client = Client::new(&admin_address.to_string());
    eventually("the agent is healthy", TIMEOUT, || async {
        let response = agent_client.get("/healthz").await.ok()?;
        (response.status == 200).then_some(())
    })
    .await?;

    cluster.deploy(&small_pair())?;
    let client = cluster.client(0);
    client.post_until(200, "/pair", "{\"id\": 1}", TIMEOUT).await?;
    agent_client.wait_for_metrics(&EXPECTED_METRICS).await?;

    cluster.run_mosectl(&["delete", "pair"])?;
    eventually(
        "the agent no longer reports the metrics of the pipeline",
        TIMEOUT,
        || async {
            let page = agent_client.get("/metrics").await.ok()?.text();
            let agent_metrics = page.lines().filter(|line| line.starts_with("mosec_agent_"));
            let has_pipeline_metrics =
                agent_metrics.clone().any(|line| line.contains("stage=")) || page.contains("connection=");
            (agent_metrics.count() > 0 && !has_pipeline_metrics).then_some(())
        },
    )
    .await?;
    cluster.clean_up();
    Ok(())
}
