//! Tests services that are started with `python server.py`, without a cluster.

use mosec_tests::{
    Daemon, TIMEOUT, assert_contains, descendants, eventually, process_exists, python, services,
    shared_memory_files, wait_until,
};
use rustix::process::Signal;

use crate::fixtures::start_server;

#[tokio::test(flavor = "multi_thread")]
async fn server_finishes_requests_and_stops_its_workers_after_sigterm() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut server, client) = start_server(dir.path(), "pair.py", "--timeout=10000").await?;
    client.expect_success("/inference", 32, 1000).await;

    let metrics = client.get("/metrics").await?.text();
    assert_contains(
        &metrics,
        &[
            "mosec_service_throughput_total{code=\"200\",endpoint=\"/inference\"} 1000\n",
            "mosec_service_process_duration_second_count{connection=\"total\",stage=\"total\"} 1000\n",
        ],
    );
    assert!(metrics.ends_with("# EOF\n"), "{metrics}");

    // The service is running as soon as each stage has one ready worker.
    let workers = eventually("all four workers are running", TIMEOUT, || async {
        Some(descendants(server.pid())).filter(|workers| workers.len() == 4)
    })
    .await?;
    let in_flight = tokio::spawn({
        let client = client.clone();
        async move { client.post("/inference", "{\"id\": 7, \"sleep\": 4}").await }
    });
    client
        .wait_for_metrics(&["mosec_service_remaining_task 1"])
        .await?;
    server.signal(Signal::TERM)?;
    let response = in_flight.await??;
    assert_eq!((response.status, response.json()?["id"].as_u64()), (200, Some(7)));
    assert_eq!(server.wait_for_exit(TIMEOUT).await?, Some(0), "{}", server.log());
    assert!(
        !workers.iter().any(|&worker| process_exists(worker)),
        "no worker should be left"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_workers_are_replaced_and_a_killed_server_leaves_nothing_behind() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut server, client) = start_server(dir.path(), "pair.py", "--timeout=10000").await?;
    let load = client.start_load("/inference", 16);
    for _ in 0..4 {
        load.wait_for_requests(16, TIMEOUT).await?;
        let killed_worker = descendants(server.pid())
            .pop()
            .expect("the server should have workers");
        mosec_tests::kill(killed_worker)?;
        load.wait_for_requests(200, TIMEOUT).await?;
        wait_until("the worker is replaced", TIMEOUT, || {
            let workers = descendants(server.pid());
            workers.len() == 4 && !workers.contains(&killed_worker)
        })
        .await?;
    }
    load.stop_and_expect_success().await;

    let (pid, workers) = (server.pid(), descendants(server.pid()));
    server.kill()?;
    wait_until("the workers of the server exit", TIMEOUT, || {
        !workers.iter().any(|&worker| process_exists(worker))
    })
    .await?;
    assert_eq!(
        shared_memory_files(pid),
        [""; 0],
        "no files should be left in /dev/shm"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn server_exits_with_a_traceback_if_its_worker_cannot_start() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let script = services()
        .join("failing_server.py")
        .to_string_lossy()
        .into_owned();
    let mut server = Daemon::start("server", dir.path(), &python(), &[script, "--port=0".into()])?;
    assert_eq!(server.wait_for_exit(TIMEOUT).await?, Some(1), "{}", server.log());
    let log = server.log();
    assert!(log.contains("RuntimeError: no model here"), "{log}");
    assert_eq!(log.matches("Traceback").count(), 1, "{log}");
    Ok(())
}
