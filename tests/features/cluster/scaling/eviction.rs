use mosec_tests::{Cluster, Options, TIMEOUT, assert_contains, eventually, wait_until};

use super::{decisions, expect_success, is_long, manifest, send, set_file, wait_for, with_gpus};

/// Sends requests to all pipelines at once, until each has had some turns. Each of them needs all GPUs.
async fn take_turns(gpus: usize, names: &[&str]) -> anyhow::Result<()> {
    let cluster = Cluster::start(with_gpus(gpus, Options::minimal())).await?;
    for name in names {
        let manifest = manifest(
            &cluster,
            name,
            "Model",
            "idle_timeout: 1h",
            &format!("gpus: 1, replicas: {gpus}"),
        );
        if name != &names[0] {
            assert_contains(
                &cluster.run_mosectl(&["plan", "-f", &cluster.write_manifest(&manifest)?])?,
                &["to make room"],
            );
        }
        cluster.deploy(&manifest)?;
    }
    let loads = Vec::from_iter(
        names
            .iter()
            .map(|name| cluster.client(0).start_load(&format!("/{name}"), 2)),
    );
    for turn in 1..=if is_long() { 3 } else { 1 } {
        for name in names {
            let starts = || {
                decisions(&cluster, name)
                    .into_iter()
                    .flatten()
                    .filter(|it| it["activity"] == "active")
                    .count()
            };
            wait_until("the pipeline gets its turn", 4 * TIMEOUT, || starts() >= turn).await?;
        }
    }
    loads.iter().for_each(|load| load.stop());
    for load in loads {
        load.stop_and_expect_success().await;
    }
    assert!(cluster.dir().join("gpu-0").exists() && !cluster.dir().join("used-twice").exists());
    cluster.clean_up();
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_pipeline_is_unhealthy_while_its_gpu_is_taken_for_good() -> anyhow::Result<()> {
        let cluster = Cluster::start(with_gpus(1, Options::minimal())).await?;
        cluster.deploy(&manifest(&cluster, "p", "Model", "idle_timeout: 1h", "gpus: 1"))?;
        let always = manifest(&cluster, "q", "Model", "", "gpus: 1");
        let plan = cluster.run_json(&format!("plan -f {}", cluster.write_manifest(&always)?))?;
        assert_contains(
            &plan.to_string(),
            &["pipeline p cannot start while this one runs"],
        );
        cluster.deploy(&always)?;
        let client = cluster.client(0);
        let has_status =
            async |status| (client.get("/healthz?route=/p").await.ok()?.status == status).then_some(());
        eventually("the route is unhealthy", TIMEOUT, || has_status(503)).await?;
        assert_eq!(client.get("/healthz").await?.status, 200);
        let error = cluster.run("rollout status p --exit-code").unwrap_err();
        assert_contains(&error.to_string(), &["it cannot start", "has 0 of 1 GPUs free"]);
        cluster.run("delete q")?;
        eventually("the route is healthy", TIMEOUT, || has_status(200)).await?;
        let drain = cluster.mosectl(&["node", "drain", "a"])?;
        assert_contains(
            &String::from_utf8_lossy(&drain.stderr),
            &["warning: pipeline p is unavailable"],
        );
        cluster.run("node uncordon a")?;
        expect_success(send(&client, "/p")).await?;
        cluster.clean_up();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn five_busy_pipelines_share_one_gpu() -> anyhow::Result<()> {
        take_turns(1, &["a", "b", "c", "d", "e"]).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pipelines_that_need_both_gpus_do_not_block_each_other() -> anyhow::Result<()> {
        take_turns(2, &["a", "b"]).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_before_its_pipeline_gives_way() -> anyhow::Result<()> {
    let cluster = Cluster::start(with_gpus(1, Options::minimal())).await?;
    cluster.deploy(&manifest(&cluster, "p", "Stream", "idle_timeout: 1h", "gpus: 1"))?;
    cluster.deploy(&manifest(&cluster, "q", "Model", "idle_timeout: 1h", "gpus: 1"))?;
    set_file(&cluster, "streaming", true)?;
    let client = cluster.client(0);
    let stream = send(&client, "/p");
    wait_for(&cluster, "p", "active").await?;
    let other = send(&client, "/q");
    wait_for(
        &cluster,
        "q",
        "stopped: held requests: 1; waits for stopping pipelines",
    )
    .await?;
    let waits = |status: &mosec_tests::Status| status.activity("p").ends_with("open requests: 1");
    cluster
        .wait_for_status("the stop waits for the stream", TIMEOUT, waits)
        .await?;
    set_file(&cluster, "streaming", false)?;
    assert_contains(&stream.await??.text(), &["first", "last"]);
    expect_success(other).await?;
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_wait_while_a_model_is_updated_on_its_only_gpu() -> anyhow::Result<()> {
    let cluster = Cluster::start(with_gpus(1, Options::minimal())).await?;
    let working = manifest(&cluster, "p", "Model", "idle_timeout: 1h", "gpus: 1");
    cluster.deploy(&working)?;
    let load = cluster.client(0).start_load("/p", 4);
    cluster.deploy(&working)?;
    load.wait_for_requests(20, TIMEOUT).await?;
    // This worker cannot create the file of its GPU.
    let error = cluster
        .deploy(&working.replace("directory: ", "directory: /missing"))
        .unwrap_err();
    assert_contains(&error.to_string(), &["FileNotFoundError"]);
    load.wait_for_requests(20, TIMEOUT).await?;
    load.stop_and_expect_success().await;
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_avoids_the_gpu_on_which_a_stream_is_finishing() -> anyhow::Result<()> {
    let cluster = Cluster::start(with_gpus(2, Options::minimal())).await?;
    cluster.deploy(&manifest(&cluster, "p", "Stream", "", "gpus: 1"))?;
    set_file(&cluster, "streaming", true)?;
    let mut events = cluster.client(0).stream("/p", "{}").await?;
    assert_contains(&events.next().await?.unwrap_or_default(), &["first"]);
    cluster.run("delete p")?;
    cluster.deploy(&manifest(&cluster, "q", "Model", "", "gpus: 1"))?;
    set_file(&cluster, "streaming", false)?;
    assert_contains(&events.next().await?.unwrap_or_default(), &["last"]);
    cluster.clean_up();
    Ok(())
}
