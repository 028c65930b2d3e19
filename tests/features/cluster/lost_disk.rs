//! Tests a control plane that loses its only disk. Gateways and agents continue to serve requests, and ignore the
//! empty control plane until an operator runs `mosectl cluster accept`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mosec_tests::{Cluster, Options, TIMEOUT, eventually, service_manifest, wait_until};

use crate::updates::wait_until_served_by;

/// Time between the loss of the disk and `mosectl cluster accept`. `MOSEC_TEST_LOST_SECONDS` overrides it. If agents
/// followed the empty control plane, they would stop all workers after 8 s.
const OUTAGE: Duration = Duration::from_secs(20);

fn outage_duration() -> Duration {
    let seconds = std::env::var("MOSEC_TEST_LOST_SECONDS").ok();
    let seconds = seconds.map(|text| text.parse().expect("MOSEC_TEST_LOST_SECONDS should be a number"));
    seconds.map_or(OUTAGE, Duration::from_secs)
}

fn manifest(revision: u32) -> String {
    let settings = format!(
        "stages:
  - name: slow
    worker: revised:Slow
    replicas: 2
    max_batch_size: 8
    max_wait: 5ms
    env: {{REVISION: r{revision}, SECONDS: '0.05'}}
"
    );
    service_manifest("revised", &settings)
}

/// Returns the process ids of all ready workers.
fn ready_workers(cluster: &Cluster) -> anyhow::Result<BTreeSet<u32>> {
    let workers = cluster.status()?.workers("revised", "slow");
    let ready_workers = workers.iter().filter(|worker| worker.state == "ready");
    Ok(ready_workers.filter_map(|worker| worker.pid).collect())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn empty_control_plane_stops_no_worker_and_takes_over_after_cluster_accept() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Options::one_member().with_gateways(2)).await?;
        cluster.deploy(&manifest(0))?;
        let client = cluster.client(0);
        let last_revision = cluster.newest_revision("revised")?;
        let workers = ready_workers(&cluster)?;
        assert_eq!(workers.len(), 2);
        let load = client.start_load("/revised", 8);
        load.wait_for_requests(48, TIMEOUT).await?;

        cluster.kill_member_and_delete_data(1)?;
        cluster.start_member(1)?;
        let restarted = Instant::now();
        let status = eventually("the status explains the problem", TIMEOUT, || async {
            let text = cluster.run_mosectl(&["status"]).ok()?;
            let parts = [
                "agent/a, agent/b, gateway/gateway-0, gateway/gateway-1",
                "running pipelines: revised",
                "`mosectl cluster accept`",
            ];
            parts.iter().all(|part| text.contains(part)).then_some(text)
        })
        .await?;
        eprintln!("{status}");
        let file = cluster.dir().join("pipeline.yaml");
        let deploy = cluster.mosectl(&["deploy", &file.to_string_lossy()])?;
        let error = String::from_utf8_lossy(&deploy.stderr).into_owned();
        assert!(error.contains("run `mosectl cluster accept` first"), "{error}");
        // A restarted gateway uses the topology on its disk.
        cluster.restart_gateway(1).await?;
        wait_until_served_by(&cluster.client(1), "r0").await?;
        wait_until("the outage lasts long enough", outage_duration() * 2, || {
            restarted.elapsed() > outage_duration()
        })
        .await?;

        let accepted = cluster.run_mosectl(&["cluster", "accept"])?;
        assert!(accepted.contains("running pipelines: revised"), "{accepted}");
        cluster
            .wait_for_status("the control plane has the running pipelines", TIMEOUT, |status| {
                status.is_ready("revised", "slow", 2)
            })
            .await?;
        assert_eq!(
            ready_workers(&cluster)?,
            workers,
            "the same worker processes should still be running"
        );
        eventually("all processes follow the new history", TIMEOUT, || async {
            let accepted = cluster.run_mosectl(&["cluster", "accept"]).ok()?;
            accepted.starts_with("nothing to accept").then_some(())
        })
        .await?;
        load.wait_for_requests(48, TIMEOUT).await?;
        assert_eq!(
            ready_workers(&cluster)?,
            workers,
            "no worker should restart after the history was accepted"
        );
        assert!(cluster.run_mosectl(&["audit"])?.contains("replace history"));

        cluster.deploy(&manifest(1))?;
        wait_until_served_by(&client, "r1").await?;
        assert!(cluster.newest_revision("revised")? > last_revision);
        load.wait_for_requests(48, TIMEOUT).await?;
        load.stop_and_expect_success().await;
        cluster.clean_up();
        Ok(())
    }
}
