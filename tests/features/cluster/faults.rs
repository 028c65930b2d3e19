//! Tests the guarantees in `docs/concepts/failures.md` for workers that crash, hang or start under load.

use std::time::{Duration, Instant};

use mosec_tests::{Cluster, Options, Worker, eventually, service_manifest};
use rustix::process::Signal;

use crate::fixtures::start_server;

/// Long enough for busy machines.
const TIMEOUT: Duration = Duration::from_secs(60);

fn manifest(replicas: u32, load_seconds: u32) -> String {
    let settings = format!(
"stages:
  - {{name: only, worker: \"faults:Faulty\", replicas: {replicas}, timeout: 20s, env: {{LOAD_SECONDS: {load_seconds}}}}}
"
);
    service_manifest("faults", &settings)
}

/// Waits until all workers are ready after this total number of restarts.
pub(crate) async fn wait_until_ready(cluster: &Cluster, restarts: u64) -> anyhow::Result<()> {
    let are_ready = |workers: &[Worker]| {
        workers.iter().map(|worker| worker.restarts).sum::<u64>() == restarts
            && workers.iter().all(|worker| worker.state == "ready")
    };
    let description = format!("all workers are ready after {restarts} restarts");
    let status = cluster.wait_for_status(&description, TIMEOUT, |status| {
        are_ready(&status.workers("faults", "only"))
    });
    status.await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn crashing_request_affects_only_its_worker() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    // Workers need 6 s to start. If the crashing request were retried, it would crash all three workers, and the
    // pipeline would be down for that time.
    cluster.deploy(&manifest(3, 6))?;
    wait_until_ready(&cluster, 0).await?;
    let load = cluster.client(0).start_load("/faults", 8);
    for (restarts, fault) in [(1, "exit"), (2, "segfault")] {
        load.wait_for_requests(100, TIMEOUT).await?;
        let body = format!("{{\"fault\": \"{fault}\"}}");
        let response = cluster.client(0).post("/faults", body).await?;
        assert_eq!(
            (response.status, response.text().as_str()),
            (500, "the worker process died while handling this request"),
            "{fault}"
        );
        let id = response.headers["x-request-id"].to_str()?;
        assert!(
            cluster.agents["a"].log().contains(id),
            "the agent's log should contain the request id {id}"
        );
        wait_until_ready(&cluster, restarts).await?;
    }
    load.stop_and_expect_success().await;
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_worker_is_replaced_and_does_not_delay_shutdown() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = "--timeout=1000 --forward-grace=3s";
    let (mut server, client) = start_server(dir.path(), "faults.py", flags).await?;
    let is_serving = || async {
        let response = client.post("/inference", "{\"id\": 1}").await.ok()?;
        (response.status == 200).then_some(())
    };
    // Send a request first, because the first `forward` of a process may hang longer before the worker is replaced.
    eventually("a successful response", TIMEOUT, is_serving).await?;
    // Test a worker that has served requests, and then its replacement, which has served none.
    for workers in 1..=2 {
        eventually("the worker is ready", TIMEOUT, || async {
            let ready = server.log().matches("worker is ready").count();
            (ready == workers).then_some(())
        })
        .await?;
        let response = client.post("/inference", "{\"fault\": \"hang\"}").await?;
        assert_eq!(response.status, 408, "{}", response.text());
    }
    let started = Instant::now();
    // Ten times the expected duration: 3 s for `--forward-grace` and 1 s for the restart.
    eventually(
        "other requests succeed again",
        Duration::from_secs(40),
        is_serving,
    )
    .await?;
    eprintln!(
        "requests succeeded again {:?} after the timeout",
        started.elapsed()
    );
    let metrics = client.get("/metrics").await?.text();
    let expected = "mosec_agent_hung_workers_total{pipeline=\"local\",stage=\"Faulty_1\"} 2\n";
    assert!(metrics.contains(expected), "{metrics}");
    assert!(
        server.log().contains("killed by its agent: forward ran for"),
        "{}",
        server.log()
    );

    let response = client.post("/inference", "{\"fault\": \"hang\"}").await?;
    assert_eq!(response.status, 408, "{}", response.text());
    let started = Instant::now();
    server.signal(Signal::INT)?;
    assert_eq!(server.wait_for_exit(TIMEOUT).await?, Some(0), "{}", server.log());
    let elapsed = started.elapsed();
    assert!(
        elapsed < Duration::from_secs(5),
        "the shutdown should take less than 5 s, but took {elapsed:?}"
    );
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn no_request_fails_while_many_workers_start() -> anyhow::Result<()> {
        // A small machine needs minutes to start 300 workers.
        let workers = std::env::var("MOSEC_TEST_STARTS").map_or(Ok(40), |text| text.parse::<u32>())?;
        let cluster = Cluster::start(Options::minimal()).await?;
        cluster.deploy(&manifest(1, 0))?;
        let load = cluster.client(0).start_load("/faults", 8);
        load.wait_for_requests(100, TIMEOUT).await?;
        cluster.run_mosectl(&["scale", "faults", &format!("only={workers}"), "--no-wait"])?;
        let started = Instant::now();
        let timeout = Duration::from_secs(60) + Duration::from_secs(3) * workers;
        let ready = cluster.wait_for_status("all workers are ready", timeout, |status| {
            assert_eq!(status.nodes_up(), 1, "the node should stay up");
            status.is_ready("faults", "only", workers as usize)
        });
        ready.await?;
        eprintln!("{workers} workers are ready after {:?}", started.elapsed());
        load.stop_and_expect_success().await;
        cluster.clean_up();
        Ok(())
    }
}
