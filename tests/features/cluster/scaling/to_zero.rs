use std::path::PathBuf;
use std::time::Instant;

use mosec_tests::{Client, Cluster, Options, Response, Status, TIMEOUT, assert_contains};

use super::{decisions, expect_success, is_long, manifest, send, set_file, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn a_request_starts_a_stopped_pipeline() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    cluster.deploy(&manifest(
        &cluster,
        "p",
        "Model",
        "idle_timeout: 1s\nmax_request_size: 1KiB",
        "",
    ))?;
    let client = cluster.client(0);
    for _ in 0..if is_long() { 10 } else { 1 } {
        wait_for(&cluster, "p", "stopped").await?;
        cluster
            .wait_for_status("the worker has ended", TIMEOUT, Status::has_no_workers)
            .await?;
        // None of these starts it.
        assert_eq!(client.get("/healthz?route=/p").await?.status, 200);
        assert_eq!(client.get("/p").await?.status, 405);
        assert_eq!(client.post("/p", vec![b' '; 2000]).await?.status, 413);
        let status = cluster.run_mosectl(&["status"])?;
        assert_contains(
            &status,
            &["stopped", "no request for 1s; the next request starts it"],
        );
        assert!(!status.contains("with 503"), "{status}");

        let sent = Instant::now();
        expect_success(send(&client, "/p")).await?;
        let (time, logs) = (sent.elapsed(), cluster.run_mosectl(&["logs", "p"])?);
        let own = logs
            .rsplit("ready after ")
            .next()
            .and_then(|rest| rest.lines().next());
        eprintln!(
            "first response after {time:.2?}, start of the worker {}",
            own.unwrap_or_default()
        );
    }
    let history = decisions(&cluster, "p")?;
    assert!(
        history
            .iter()
            .any(|it| it["activity"] == "starting" && it["reason"] == "a request waits")
    );
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_held_request_gets_a_result_or_the_reason() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    let (client, limited) = (
        cluster.client(0),
        manifest(&cluster, "p", "Model", "idle_timeout: 1s\ncapacity: 1", ""),
    );
    cluster.deploy(&limited)?;
    cluster.deploy(&manifest(
        &cluster,
        "q",
        "Model",
        "idle_timeout: 1s\nmax_start_wait: 1s",
        "",
    ))?;
    wait_for(&cluster, "p", "stopped").await?;
    wait_for(&cluster, "q", "stopped").await?;

    set_file(&cluster, "loading", true)?;
    let late = send(&client, "/q").await??;
    late.assert_is(503, "pipeline q has not started within 1s (`max_start_wait`)");
    assert!(late.headers.contains_key("retry-after"));
    let first = send(&client, "/p");
    wait_for(&cluster, "p", "starting: held requests: 1").await?;
    assert_eq!(send(&client, "/p").await??.status, 429);
    first.abort();
    wait_for(&cluster, "p", "starting: held requests: 0").await?;
    set_file(&cluster, "loading", false)?;

    wait_for(&cluster, "p", "stopped").await?;
    set_file(&cluster, "broken", true)?;
    send(&client, "/p").await??.assert_is(
        503,
        "pipeline p failed to start: `mosectl status` shows the reason",
    );
    client.get("/healthz?route=/p").await?.assert_is(
        503,
        "/p: the last start of pipeline p has failed: see `mosectl status`\n",
    );
    assert_contains(
        &cluster.run_mosectl(&["status"])?,
        &["RuntimeError: the weights are missing"],
    );

    // An update takes over the held requests.
    set_file(&cluster, "broken", false)?;
    set_file(&cluster, "loading", true)?;
    let held = tokio::spawn(send_until_held(client.clone(), cluster.dir().join("loading")));
    cluster.deploy(&limited)?;
    expect_success(held).await?;

    wait_for(&cluster, "p", "stopped").await?;
    set_file(&cluster, "loading", true)?;
    let held = send(&client, "/p");
    wait_for(&cluster, "p", "starting: held requests: 1").await?;
    cluster.run_mosectl(&["delete", "p"])?;
    assert_eq!(held.await??.status, 404);
    cluster.clean_up();
    Ok(())
}

/// Repeats a rejected request until the gateway holds it, and then removes the file `loading`.
async fn send_until_held(client: Client, loading: PathBuf) -> anyhow::Result<Response> {
    let finish_loading = async {
        client
            .wait_for_metrics(&["held_requests{pipeline=\"p\"} 1"])
            .await?;
        anyhow::Ok(std::fs::remove_file(loading)?)
    };
    Ok(tokio::try_join!(client.post_until(200, "/p", "{}", TIMEOUT), finish_loading)?.0)
}
