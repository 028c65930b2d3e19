//! Tests the features that macOS lacks. On Linux, the agent runs the portable code, which only debug builds have.

#![cfg(debug_assertions)]

use mosec_tests::{Cluster, Daemon, Options, TIMEOUT, assert_contains, binary, service_manifest};

const PORTABLE: (&str, &str) = ("MOSEC_TEST_PORTABLE", "1");

#[tokio::test(flavor = "multi_thread")]
async fn a_stage_serves_without_them_and_each_has_one_message() -> anyhow::Result<()> {
    let options = Options {
        agent_env: vec![PORTABLE, ("MOSEC_ISOLATION", "auto")],
        ..Options::minimal()
    };
    let cluster = Cluster::start(options).await?;
    let manifest = |name: &str, settings: &str| {
        service_manifest(
            name,
            &format!("stages: [{{name: only, worker: 'failing_starts:Echo', {settings}}}]\n"),
        )
    };
    cluster.deploy(&manifest("service", "replicas: 2, preload: true, memory: 192MiB"))?;
    cluster.client(0).post("/service", "1").await?.assert_is(200, "1");
    let agent = &cluster.agents["a"];
    for feature in ["isolation is", "memory limits are", "`preload` is"] {
        let count = || {
            agent
                .log()
                .matches(&format!("{feature} unavailable on macOS"))
                .count()
        };
        mosec_tests::wait_until("the agent logs the message", TIMEOUT, || count() > 0).await?;
        assert_eq!(count(), 1, "{}", agent.log());
    }

    let file = cluster.write_manifest(&manifest("isolated", "node_selector: {isolation: 'on'}"))?;
    let output = cluster.mosectl(&["plan", "-f", &file])?;
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert_contains(&text, &["a has label isolation=unavailable, not on"]);
    cluster.clean_up();
    Ok(())
}

#[tokio::test]
async fn an_agent_that_requires_isolation_does_not_start() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let args = [
        "--isolation=required".into(),
        "--listen=127.0.0.1:0".into(),
        format!("--control-plane={}", mosec_tests::unused_address()),
        format!("--data-dir={}/data", dir.path().display()),
        format!("--identity={}/identity", dir.path().display()),
    ];
    let mut agent = Daemon::start_with_env("a", dir.path(), &binary("mosec-node-agent"), &args, &[PORTABLE])?;
    assert_eq!(agent.wait_for_exit(TIMEOUT).await?, Some(1));
    assert_contains(
        &agent.log(),
        &["cannot isolate pipelines: isolation is unavailable on macOS"],
    );
    Ok(())
}
