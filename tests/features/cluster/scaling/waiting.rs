use std::time::Duration;

use mosec_tests::{Cluster, Options, TIMEOUT, eventually};
use tokio::task::JoinHandle;

use super::{expect_success, is_long, manifest, send, set_file, with_gpus};

const REQUEST: &str = r#"{"sleep": 0.1}"#;
/// With this time between two requests, the GPU has a load of 30 %.
const INTERVAL: Duration = Duration::from_millis(333);
/// The requests that one of two pipelines gets during a start of 30 s. Together they need more than the default timeout.
const BACKLOG: usize = 45;

async fn take_turns(names: &[&str]) -> anyhow::Result<()> {
    let cluster = Cluster::start(with_gpus(1, Options::minimal())).await?;
    for name in names {
        let manifest = manifest(&cluster, name, "Model", "idle_timeout: 1h", "gpus: 1");
        cluster.deploy(
            &manifest
                .replace("timeout: 50s, ", "")
                .replace("timeout: 50s\n", ""),
        )?;
    }
    let client = cluster.client(0);
    let send = |name: &str| {
        let (client, path) = (client.clone(), format!("/{name}"));
        tokio::spawn(async move { client.post(&path, REQUEST).await })
    };
    set_file(&cluster, "loading", true)?;
    let mut requests = Vec::from_iter((0..BACKLOG).map(|_| send(names[0])));
    client
        .wait_for_metrics(&[&format!("held_requests{{pipeline=\"a\"}} {BACKLOG}")])
        .await?;
    set_file(&cluster, "loading", false)?;
    // The load lasts until each pipeline has had a turn.
    let awaited = BACKLOG + if is_long() { 200 } else { names.len() };
    let mut ticks = tokio::time::interval(INTERVAL);
    for name in names.iter().cycle() {
        if requests
            .get(..awaited)
            .is_some_and(|first| first.iter().all(JoinHandle::is_finished))
        {
            break;
        }
        ticks.tick().await;
        requests.push(send(name));
    }
    for request in requests {
        expect_success(request).await?;
    }
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_wait_for_the_restart_of_the_only_worker_unless_it_fails() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    cluster.deploy(&manifest(&cluster, "p", "Model", "", "replicas: 1"))?;
    let client = cluster.client(0);
    set_file(&cluster, "loading", true)?;
    let killed = cluster.kill_worker("p", "s")?;
    eventually("the route is unhealthy", TIMEOUT, || async {
        (client.get("/healthz?route=/p").await.ok()?.status == 503).then_some(())
    })
    .await?;
    let request = send(&client, "/p");
    client
        .wait_for_metrics(&["mosec_service_remaining_task 1"])
        .await?;
    set_file(&cluster, "loading", false)?;
    let pid = request.await??.json()?["pid"].as_u64().unwrap_or_default();
    assert!(pid != 0 && pid != u64::from(killed));

    set_file(&cluster, "broken", true)?;
    mosec_tests::kill(pid.try_into()?)?;
    let before_deadline = tokio::time::timeout(Duration::from_secs(40), send(&client, "/p"));
    before_deadline.await???.assert_is(503, "no ready replica");
    cluster.clean_up();
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn pipelines_with_default_timeouts_take_turns_without_a_failed_request() -> anyhow::Result<()> {
        take_turns(&["a", "b"]).await?;
        if is_long() {
            take_turns(&["a", "b", "c", "d", "e"]).await?;
        }
        Ok(())
    }
}
