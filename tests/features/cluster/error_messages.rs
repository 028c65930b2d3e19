//! Tests the errors for invalid requests and invalid deployments.

use std::time::{Duration, Instant};

use hyper::Method;
use mosec_tests::{Cluster, Options, TIMEOUT, assert_contains, service_manifest, services};

#[tokio::test(flavor = "multi_thread")]
async fn rejected_requests_get_the_documented_errors() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::minimal()).await?;
    let manifest = service_manifest(
        "slow",
        "timeout: 10s
capacity: 4
max_request_size: 1KiB
stages:
  - {name: first, worker: \"pair:First\", timeout: 10s}
",
    );
    cluster.deploy(&manifest)?;
    let client = cluster.client(0);

    let response = client.post("/nowhere", "{}").await?;
    response.assert_is(404, "");
    let response = client.get("/slow").await?;
    assert_eq!(
        (response.status, response.headers["allow"].to_str()?),
        (405, "POST")
    );
    let response = client.post("/slow", "{\"id\": ").await?;
    response.assert_is(400, "decoding error: Expecting value: line 1 column 8 (char 7)");
    let response = client.post("/slow", "[1]").await?;
    response.assert_is(
        422,
        "request validation error: expected an object with the key 'id'",
    );
    let response = client.post("/slow", vec![b' '; 2000]).await?;
    response.assert_is(413, "request body is too large");

    // The worker accepts two batches of one request, and the queue four more requests. It is held until half of these
    // 40 requests have been rejected.
    let hold = tempfile::NamedTempFile::new()?;
    let mut responses = tokio::task::JoinSet::new();
    for id in 0..40 {
        let client = client.clone();
        let body = serde_json::json!({"id": id, "hold": hold.path()}).to_string();
        responses.spawn(async move { client.post("/slow", body).await });
    }
    let (mut succeeded, mut rejected) = (0, 0);
    while let Some(response) = responses.join_next().await {
        let response = response??;
        match response.status {
            200 => succeeded += 1,
            429 => {
                assert_eq!(response.text(), "too many request: task queue is full");
                rejected += 1;
                if rejected == 20 {
                    std::fs::remove_file(&hold)?;
                }
            }
            other => panic!("{other}: {}", response.text()),
        }
    }
    assert!(
        succeeded >= 5 && rejected >= 20 && succeeded + rejected == 40,
        "{succeeded} succeeded, {rejected} were rejected"
    );

    cluster.kill_agent("a")?;
    let response = client.post_until(503, "/slow", "{\"id\": 1}", TIMEOUT).await?;
    assert!(response.headers.contains_key("retry-after"), "{response:?}");
    let response = client.send(Method::GET, "/", &[], Default::default()).await?;
    response.assert_is(200, "MOSEC service");
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_of_deployments_name_the_problem() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    // `settings`: additional lines of the stage.
    let manifest = |worker: &str, settings: &str| {
        format!(
            "pipeline: bad\nsource: {}\nstages:\n  - name: only\n    worker: {worker}\n{settings}",
            services().display()
        )
    };
    for (manifest, expected) in [
        (
            manifest("pair:First", "    replicsa: 2\n"),
            &["replicsa", "replicas", "pipeline.yaml:6"][..],
        ),
        (manifest("nowhere:First", ""), &["nowhere", "module"]),
        (manifest("pair:Third", ""), &["Third", "pair"]),
        (
            manifest("invalid_workers:NotAWorker", ""),
            &["NotAWorker", "mosec.Worker"],
        ),
    ] {
        let file = cluster.write_manifest(&manifest)?;
        let output = cluster.mosectl(&["deploy", &file])?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success(), "should be rejected: {manifest}");
        assert_contains(&stderr, expected);
    }

    let started = Instant::now();
    let file = cluster.write_manifest(&manifest("invalid_workers:FailsToStart", ""))?;
    let output = cluster.mosectl(&["deploy", "--timeout", "60s", &file])?;
    assert!(!output.status.success() && started.elapsed() < Duration::from_secs(60));
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_contains(&stderr, &["RuntimeError: no model here", "invalid_workers.py"]);
    let status = cluster.run_mosectl(&["status"])?;
    assert!(status.contains("RuntimeError: no model here"), "{status}");
    cluster.clean_up();
    Ok(())
}
