//! Tests event streams of a later stage that runs on another node than the first one.

use std::path::Path;
use std::time::Duration;

use mosec_tests::{Client, Cluster, EventReader, Options, eventually, service_manifest};

/// Timeout of the pipeline. It limits the time between two events, not the length of a stream.
const TIMEOUT: Duration = Duration::from_secs(5);

fn manifest() -> String {
    let settings = format!(
        "timeout: {TIMEOUT:?}
stages:
  - {{name: prepare, worker: \"stream:Prepare\", node_selector: {{zone: a}}}}
  - {{name: count, worker: \"stream:Count\", replicas: 2, node_selector: {{zone: b}}, timeout: 60s}}
"
    );
    service_manifest("stream", &settings)
}

async fn start_cluster() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(Options::one_member()).await?;
    cluster.deploy(&manifest())?;
    Ok(cluster)
}

/// Requests `count` events with a pause in seconds after each. The worker writes its progress to `log`.
async fn open_stream(client: &Client, log: &Path, count: u32, pause: f32) -> anyhow::Result<EventReader> {
    let log = log.display();
    let body = format!("{{\"log\": \"{log}\", \"count\": {count}, \"pause\": {pause}}}");
    client.stream("/stream", body).await
}

async fn wait_for_log(log: &Path, expected: &str) -> anyhow::Result<()> {
    eventually(expected, Duration::from_secs(20), || async {
        (std::fs::read_to_string(log).ok()? == expected).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_can_take_longer_than_the_timeout() -> anyhow::Result<()> {
    let cluster = start_cluster().await?;
    let log = cluster.dir().join("log");
    let mut events = open_stream(&cluster.client(0), &log, 12, 0.5).await?;
    for count in 0..12 {
        assert_eq!(events.next().await?, Some(format!("data: {count}")));
    }
    assert_eq!(events.next().await?, None);
    wait_for_log(&log, "started\nfinished\n").await?;
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_is_cancelled_if_its_client_disconnects() -> anyhow::Result<()> {
    let cluster = start_cluster().await?;
    let log = cluster.dir().join("log");
    let mut events = open_stream(&cluster.client(0), &log, 1_000_000, 0.01).await?;
    assert_eq!(events.next().await?, Some("data: 0".to_owned()));
    drop(events);
    wait_for_log(&log, "started\ncancelled\n").await?;
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_is_not_restarted_if_its_agent_is_killed() -> anyhow::Result<()> {
    let mut cluster = start_cluster().await?;
    let log = cluster.dir().join("log");
    let mut events = open_stream(&cluster.client(0), &log, 1_000_000, 0.1).await?;
    assert_eq!(events.next().await?, Some("data: 0".to_owned()));
    cluster.kill_agent("b")?;
    let mut last = String::new();
    while let Some(event) = events.next().await? {
        last = event;
    }
    assert!(
        last.starts_with("event: error\ndata: SSE inference error: "),
        "{last}"
    );
    // The agent serves new streams after its restart, but must not repeat the old one.
    cluster.start_agent("b")?;
    let new_log = cluster.dir().join("new-log");
    let client = cluster.client(0);
    eventually("a new stream starts", Duration::from_secs(30), || async {
        let mut events = open_stream(&client, &new_log, 1, 0.0).await.ok()?;
        (events.next().await.ok()? == Some("data: 0".to_owned())).then_some(())
    })
    .await?;
    assert_eq!(std::fs::read_to_string(&log)?, "started\n");
    cluster.clean_up();
    Ok(())
}
