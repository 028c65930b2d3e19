//! Tests streams and large bodies of engines on a cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mosec_tests::{Client, Cluster, Options, services, wait_until};
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of events in a stream. The engine pauses for 10 ms after each one.
const EVENTS: usize = 40;
/// Number of streams that are open at the same time. Some of them have to wait for an engine.
const STREAMS: usize = 40;

/// Deploys four engines with up to eight requests each. The path of the routes is `/engine`.
fn deploy(cluster: &Cluster, revision: u32) -> anyhow::Result<()> {
    let dir = cluster.dir().join(format!("service-{revision}"));
    std::fs::create_dir(&dir)?;
    let engine = services().join("counting_engine.py");
    let script = format!(
        "from mosec import Server

if __name__ == '__main__':
    server = Server()  # revision {revision}
    server.append_engine('python {} --socket {{socket}}', route='/engine', num=4, max_concurrency=8, delivery='retry')
    server.run()
",
        engine.display()
    );
    let path = dir.join("server.py");
    std::fs::write(&path, script)?;
    cluster
        .run_mosectl(&["deploy", &path.to_string_lossy(), "--name", "engines"])
        .map(drop)
}

async fn start_cluster() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(Options::one_member().with_gateways(2)).await?;
    deploy(&cluster, 0)?;
    Ok(cluster)
}

/// Number of streams by their result.
#[derive(Default)]
struct Streams {
    complete: AtomicU64,
    interrupted: AtomicU64,
    is_stopping: AtomicBool,
}

impl Streams {
    /// Opens streams one after the other. Fails if an event is lost, repeated or reordered, or if a stream that has not
    /// begun fails.
    async fn run(self: Arc<Self>, client: Client) -> anyhow::Result<()> {
        while !self.is_stopping.load(Ordering::Relaxed) {
            let mut events = client.stream(&format!("/engine/count/{EVENTS}"), "").await?;
            let mut count = 0;
            let counter = loop {
                match events.next().await {
                    Ok(Some(event)) => {
                        anyhow::ensure!(
                            event == format!("data: {count}"),
                            "{event} follows {count} events"
                        );
                        count += 1;
                    }
                    Ok(None) => {
                        anyhow::ensure!(count == EVENTS, "a stream ended normally after {count} events");
                        break &self.complete;
                    }
                    Err(_) => break &self.interrupted,
                }
            };
            counter.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Waits until as many streams are complete as are open at the same time.
    async fn wait_for_next(&self) -> anyhow::Result<()> {
        let before = self.complete.load(Ordering::Relaxed);
        wait_until("streams are complete", TIMEOUT, || {
            self.complete.load(Ordering::Relaxed) >= before + STREAMS as u64
        })
        .await
    }

    fn interrupted(&self) -> u64 {
        self.interrupted.load(Ordering::Relaxed)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_are_complete_or_visibly_broken() -> anyhow::Result<()> {
    let mut cluster = start_cluster().await?;
    let streams = Arc::new(Streams::default());
    let mut tasks = JoinSet::new();
    for index in 0..STREAMS {
        tasks.spawn(streams.clone().run(cluster.client(index % 2)));
    }
    streams.wait_for_next().await?;
    deploy(&cluster, 1)?;
    streams.wait_for_next().await?;
    assert_eq!(streams.interrupted(), 0, "an update interrupts no stream");
    for _ in 0..2 {
        let before = streams.interrupted();
        cluster.kill_worker("engines", "python_1")?;
        wait_until("streams are interrupted", TIMEOUT, || {
            streams.interrupted() > before
        })
        .await?;
        streams.wait_for_next().await?;
    }
    cluster.restart_agent("b").await?;
    streams.wait_for_next().await?;
    streams.is_stopping.store(true, Ordering::Relaxed);
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    eprintln!(
        "{} streams were complete, {} were interrupted",
        streams.complete.load(Ordering::Relaxed),
        streams.interrupted()
    );
    cluster.clean_up();
    Ok(())
}

mod timing {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn large_bodies_and_slow_clients_do_not_disturb_others() -> anyhow::Result<()> {
        const SIZE: usize = 100 << 20;
        const MAX_LATENCY: Duration = Duration::from_secs(2);
        let cluster = start_cluster().await?;
        let client = cluster.client(0);
        let body: Bytes = (0..SIZE).map(|index| (index / 7) as u8).collect();
        // These clients read no responses, so their engines, and then they themselves, soon wait for free buffers.
        let mut slow_clients = JoinSet::new();
        for _ in 0..8 {
            let (client, body) = (client.clone(), body.clone());
            slow_clients.spawn(async move { client.post_partially("/engine/echo", &body, SIZE).await });
        }
        for _ in 0..10 {
            let start = Instant::now();
            let mut events = client.stream("/engine/count/10", "").await?;
            while events.next().await?.is_some() {}
            let latency = start.elapsed();
            assert!(latency < MAX_LATENCY, "a stream took {latency:?}");
        }
        let response = client.post("/engine/echo", body.clone()).await?;
        assert_eq!(response.status, 200);
        assert!(response.body == body, "the body has changed");
        assert!(
            slow_clients.try_join_next().is_none(),
            "the responses of slow clients need unlimited memory"
        );
        cluster.clean_up();
        Ok(())
    }
}
