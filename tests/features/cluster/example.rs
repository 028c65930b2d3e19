//! The example of `tests/README.md`.

use mosec_tests::{Cluster, Options, TIMEOUT, service_manifest};

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_while_a_stage_grows() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    cluster.deploy(&service_manifest("p", "stages: [{name: s, worker: echo:Echo}]\n"))?;
    let load = cluster.client(0).start_load("/p", 4);
    cluster.run("scale p s=2")?;
    load.wait_for_requests(100, TIMEOUT).await?;
    load.stop_and_expect_success().await;
    cluster.clean_up();
    Ok(())
}
