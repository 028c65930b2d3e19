//! Tests the health of gateways in `mosectl status` and in their endpoint `/healthz`, and their common batches.

use std::time::Duration;

use mosec_tests::{Cluster, Options, Status, TIMEOUT, eventually, services};
use rustix::process::Signal;

/// Waits until the status lists exactly the first gateways, with this health.
async fn wait_for_health(cluster: &Cluster, health: &[&str]) -> anyhow::Result<Status> {
    let row = |(index, &health): (usize, &&str)| (format!("gateway-{index}"), health.to_owned());
    let expected: Vec<_> = health.iter().enumerate().map(row).collect();
    let description = format!("the gateways are {expected:?}");
    let matches = |status: &Status| status.gateways() == expected;
    cluster.wait_for_status(&description, TIMEOUT, matches).await
}

#[tokio::test(flavor = "multi_thread")]
async fn gateways_fill_one_batch_together() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal().with_gateways(3)).await?;
    cluster.deploy(&format!(
        "pipeline: size\nsource: {}\ntimeout: 60s\nstages:\n  \
         - {{name: size, worker: \"batch_size:Size\", max_batch_size: 3, max_wait: 50s}}\n",
        services().display(),
    ))?;
    let ask = async |gateway| {
        let client = cluster.client(gateway);
        eventually("the gateway responds", TIMEOUT, || async {
            let response = client.post("/inference", "1").await.ok()?;
            (response.status == 200).then(|| response.text())
        })
        .await
    };
    for _ in 0..3 {
        let (first, second, third) = tokio::try_join!(ask(0), ask(1), ask(2))?;
        assert_eq!([first, second, third], ["3"; 3]);
    }
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn status_distinguishes_unreachable_and_stopped_gateways() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::default().with_gateways(3).with_agents(&[])).await?;
    // Gateways report their health even if nothing is deployed.
    wait_for_health(&cluster, &["up", "up", "up"]).await?;
    cluster.gateways[1].kill()?;
    wait_for_health(&cluster, &["up", "unreachable", "up"]).await?;
    cluster.gateways[2].signal(Signal::TERM)?;
    assert_eq!(cluster.gateways[2].wait_for_exit(TIMEOUT).await?, Some(0));
    // The stopped gateway is not listed.
    wait_for_health(&cluster, &["up", "unreachable"]).await?;
    cluster.restart_gateway(1).await?;
    wait_for_health(&cluster, &["up", "up"]).await?;
    // One gateway reports to the new leader, and the other dies with the old one.
    let leader = cluster.leader()?;
    cluster.kill_member(leader)?;
    cluster.gateways[1].kill()?;
    cluster
        .wait_for_status("the new leader knows both gateways", TIMEOUT, |status| {
            // The old leader may not have had time to record that the third one has stopped.
            let health = status.gateways().into_iter().take(2).map(|(_, health)| health);
            status.leader() != Some(leader) && health.eq(["up", "unreachable"])
        })
        .await?;
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_stays_healthy_if_one_pipeline_is_broken() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    let failure_flag = cluster.dir().join("fail");
    for name in ["good", "bad"] {
        let manifest = format!(
            "pipeline: {name}\nsource: {}\nstages:\n  - {{name: first, worker: \"breakable:Echo\"}}\n  \
             - {{name: second, worker: \"breakable:Breakable\", env: {{FAIL_IF_EXISTS: {}}}}}\n\
             routes: [{{path: /{name}, stages: [first, second]}}]\n",
            services().display(),
            failure_flag.with_extension(name).display(),
        );
        cluster.deploy(&manifest)?;
    }
    let client = cluster.client(0);
    let get = async |path: &str| -> anyhow::Result<(u16, String)> {
        let response = client.get(path).await?;
        Ok((response.status, response.text()))
    };
    assert_eq!(get("/healthz").await?, (200, "ok\n".into()));
    std::fs::write(failure_flag.with_extension("bad"), "")?;
    cluster.kill_worker("bad", "second")?;
    let broken = "/bad: stage second of pipeline bad has no ready worker\n";
    eventually(
        "the route is reported as broken",
        Duration::from_secs(60),
        || async {
            let (status, text) = get("/healthz?route=/bad").await.ok()?;
            (status == 503 && text == broken).then_some(())
        },
    )
    .await?;
    assert_eq!(get("/healthz").await?, (200, format!("ok\n{broken}")));
    assert_eq!(get("/healthz?route=/good").await?, (200, "ok\n".into()));
    assert_eq!(get("/healthz?route=/none").await?.0, 404);
    let status = cluster.run_mosectl(&["status"])?;
    assert!(status.contains("stage second has no ready worker"), "{status}");
    cluster.clean_up();
    Ok(())
}
