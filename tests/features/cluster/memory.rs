//! Tests workers that need more memory than is available.

use std::process::Output;
use std::time::Duration;

use mosec_tests::{Cluster, MemoryCgroup, Options, TIMEOUT, assert_contains, descendants, service_manifest};

/// Enough memory for the agent and an idle worker, but not for a worker that allocates more.
const LIMIT_BYTES: u64 = 256 << 20;

/// Creates a cgroup with a memory limit. Returns `None` if the machine does not allow it and the test should be skipped.
fn create_cgroup() -> Option<MemoryCgroup> {
    MemoryCgroup::new(LIMIT_BYTES)
        .inspect_err(|reason| crate::skip::skip(reason))
        .ok()
}

fn manifest(name: &str, worker: &str) -> String {
    let settings = format!(
        "stages:
  - name: only
    worker: failing_starts:{worker}
"
    );
    service_manifest(name, &settings)
}

/// Runs `mosectl deploy`, which may fail, with a timeout of one minute.
fn deploy(cluster: &Cluster, manifest: &str) -> anyhow::Result<Output> {
    let file = cluster.write_manifest(manifest)?;
    cluster.mosectl(&["deploy", "--timeout", "60s", &file])
}

#[tokio::test(flavor = "multi_thread")]
async fn out_of_memory_kill_is_reported() -> anyhow::Result<()> {
    // Values are dropped in reverse order. The cgroup can be removed only after the cluster has stopped.
    let Some(cgroup) = create_cgroup() else {
        return Ok(());
    };
    let cluster = Cluster::start(Options::minimal()).await?;
    cluster.deploy(&manifest("service", "Echo"))?;
    let agent = cluster.agents["a"].pid();
    cgroup.add(agent)?;
    let before = cluster.status()?.workers("service", "only");

    let output = deploy(&cluster, &manifest("service", "ExhaustsMemory"))?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert_contains(
        &stderr,
        &[
            "killed by signal 9, out of memory: the kernel killed ",
            "(limit: 256 MiB)",
            "keeps serving",
        ],
    );

    // The agent and the workers of the previous revision are still running.
    let response = cluster.client(0).post("/service", "1").await?;
    assert_eq!((response.status, &response.body[..]), (200, &b"1"[..]));
    let after = cluster.status()?.workers("service", "only");
    let pids = |workers: &[mosec_tests::Worker]| workers.iter().map(|worker| worker.pid).collect::<Vec<_>>();
    assert_eq!(pids(&before), pids(&after));
    assert!(descendants(agent).contains(&before[0].pid.unwrap_or_default()));
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_worker_is_not_reported_as_out_of_memory() -> anyhow::Result<()> {
    let Some(cgroup) = create_cgroup() else {
        return Ok(());
    };
    let cluster = Cluster::start(Options::minimal()).await?;
    cgroup.add(cluster.agents["a"].pid())?;
    cluster.deploy(&manifest("first", "Echo"))?;
    let output = deploy(&cluster, &manifest("second", "ExhaustsMemory"))?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(stderr.contains("out of memory: the kernel killed "), "{stderr}");

    // Both workers are in the same cgroup. The out-of-memory kill must not be reported as the cause of the next one.
    let pid = cluster.status()?.workers("first", "only")[0]
        .pid
        .expect("the worker should be running");
    mosec_tests::kill(pid)?;
    let logs = cluster
        .wait_for_output("logs first", "killed by signal 9")
        .await?;
    assert_contains(&logs, &["killed by signal 9, but not because memory ran out"]);
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_exhausts_memory_restarts_only_two_workers() -> anyhow::Result<()> {
    let Some(cgroup) = create_cgroup() else {
        return Ok(());
    };
    let cluster = Cluster::start(Options::minimal()).await?;
    cgroup.add(cluster.agents["a"].pid())?;
    let manifest = service_manifest(
        "faults",
        "timeout: 30s
stages:
  - {name: only, worker: \"faults:Faulty\", replicas: 3, timeout: 30s}
",
    );
    cluster.deploy(&manifest)?;
    let load = cluster.client(0).start_load("/faults", 8);
    load.wait_for_requests(8, TIMEOUT).await?;
    let response = cluster
        .client(0)
        .post("/faults", "{\"fault\": \"memory\"}")
        .await?;
    response.assert_is(
        500,
        "the worker process ran out of memory while handling this request",
    );
    crate::faults::wait_until_ready(&cluster, 2).await?;
    load.stop_and_expect_success().await;
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_memory_is_limited_to_the_memory_of_its_stage() -> anyhow::Result<()> {
    // Skip the test if the machine does not allow cgroups.
    let Some(_cgroup) = create_cgroup() else {
        return Ok(());
    };
    let options = Options {
        agent_env: vec![("MOSEC_ARENA_MIB", "64")],
        ..Options::minimal()
    };
    let cluster = Cluster::start(options).await?;
    let manifest_with_limit =
        |name: &str, worker: &str| manifest(name, &format!("{worker}\n    memory: 192MiB"));
    cluster.deploy(&manifest_with_limit("service", "Echo"))?;
    // The limit is the memory of the stage plus the shared memory for payloads.
    let output = deploy(&cluster, &manifest_with_limit("exceeds-limit", "ExhaustsMemory"))?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_contains(
        &stderr,
        &["out of memory: the kernel killed ", "(limit: 256 MiB)"],
    );
    let response = cluster.client(0).post("/service", "1").await?;
    assert_eq!(response.status, 200);
    let usage = |status: &mosec_tests::Status| {
        let worker = status.workers("service", "only").pop()?;
        worker.memory.zip(worker.cpu_percent)
    };
    let status = cluster
        .wait_for_status(
            "the memory usage is reported",
            Duration::from_secs(60),
            |status| usage(status).is_some(),
        )
        .await?;
    let (memory, _) = usage(&status).expect("the usage should be reported");
    assert!((1 << 20..192 << 20).contains(&memory), "{memory}");
    cluster.clean_up();
    Ok(())
}

/// The usage is real. The agent only believes that the kernel would kill all its processes, and at half of the real limit,
/// so that the test does not depend on the scheduler.
#[tokio::test(flavor = "multi_thread")]
async fn agent_kills_a_worker_before_its_container_is_full() -> anyhow::Result<()> {
    let Ok(cgroup) = MemoryCgroup::new(2 * LIMIT_BYTES).inspect_err(|reason| crate::skip::skip(reason))
    else {
        return Ok(());
    };
    let root = tempfile::tempdir()?;
    cgroup.imitate_container(root.path(), LIMIT_BYTES)?;
    let options = Options {
        agent_env: vec![(
            "MOSEC_INTERNAL_CGROUP_ROOT",
            root.path().display().to_string().leak(),
        )],
        ..Options::minimal()
    };
    let cluster = Cluster::start(options).await?;
    cgroup.add(cluster.agents["a"].pid())?;
    let settings =
        "timeout: 60s\nstages: [{name: only, worker: 'faults:Faulty', replicas: 2, timeout: 60s}]\n";
    cluster.deploy(&service_manifest("faults", settings))?;
    let client = cluster.client(0);
    let load = client.start_load("/faults", 2);
    assert_eq!(client.post("/faults", r#"{"fault": "cache"}"#).await?.status, 200);
    let response = client.post("/faults", r#"{"fault": "growth"}"#).await?;
    response.assert_is(
        500,
        "the worker process ran out of memory while handling this request",
    );
    crate::faults::wait_until_ready(&cluster, 2).await?;
    load.stop_and_expect_success().await;
    let logs = cluster.run("logs faults")?;
    assert_eq!(
        logs.matches("its container was almost full (limit: 256 MiB)")
            .count(),
        2,
        "{logs}"
    );
    cluster.clean_up();
    Ok(())
}
