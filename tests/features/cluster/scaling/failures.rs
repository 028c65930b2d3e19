use std::collections::BTreeSet;
use std::time::Duration;

use mosec_tests::{Cluster, Options, TIMEOUT};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{expect_success, is_long, manifest, send, set_file, wait_for, with_gpus};
use crate::fixtures::pair_on_two_nodes;

async fn restart_leader(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.wait_for_leader(TIMEOUT).await?;
    let leader = cluster.leader()?;
    cluster.kill_member(leader)?;
    cluster.start_member(leader)
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn without_a_control_plane_only_stopped_pipelines_are_unavailable() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Options::minimal()).await?;
        for (name, keys) in [
            ("active", "idle_timeout: 1h"),
            ("starting", "idle_timeout: 1s"),
            ("stopped", "idle_timeout: 1s"),
        ] {
            cluster.deploy(&manifest(&cluster, name, "Model", keys, ""))?;
        }
        wait_for(&cluster, "starting", "stopped").await?;
        wait_for(&cluster, "stopped", "stopped").await?;
        set_file(&cluster, "loading", true)?;
        let client = cluster.client(0);
        let starting = send(&client, "/starting");
        let has_process =
            |status: &mosec_tests::Status| status.workers("starting", "s").iter().any(|it| it.pid.is_some());
        cluster
            .wait_for_status("the worker loads", TIMEOUT, has_process)
            .await?;
        cluster.kill_member(1)?;
        set_file(&cluster, "loading", false)?;

        let error = "pipeline stopped is stopped, and cannot start while the control plane is unavailable";
        send(&client, "/stopped").await??.assert_is(503, error);
        expect_success(starting).await?;
        expect_success(send(&client, "/active")).await?;
        cluster.start_member(1)?;
        client.post_until(200, "/stopped", "{}", TIMEOUT).await?;
        cluster.clean_up();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_request_fails_at_random_times_around_stops() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Options::default().with_gateways(2)).await?;
        cluster.deploy(&format!("idle_timeout: 1s\n{}", pair_on_two_nodes()))?;
        let (mut rng, mut processes) = (StdRng::seed_from_u64(1), BTreeSet::new());
        let (clients, rounds) = (
            [cluster.client(0), cluster.client(1)],
            if is_long() { 100 } else { 6 },
        );
        for round in 0..rounds {
            // A new leader stops nothing at first.
            if round % 20 == 0 || round % 20 == 5 {
                wait_for(&cluster, "pair", "stopped").await?;
            } else {
                // The stop begins 1 to 1.25 s after the last response.
                tokio::time::sleep(Duration::from_millis(rng.random_range(950..1450))).await;
            }
            let mut requests = Vec::new();
            for _ in 0..10 {
                requests.push(send(&clients[rng.random_range(0..2)], "/pair"));
                tokio::time::sleep(Duration::from_millis(rng.random_range(0..20))).await;
            }
            if round % 20 == 4 {
                restart_leader(&mut cluster).await?;
            }
            for request in requests {
                let response = request.await??;
                assert_eq!(response.status, 200, "round {round}: {}", response.text());
                processes.insert(response.json()?["first"].as_u64());
            }
        }
        eprintln!(
            "{} requests, served by {} processes of the first stage",
            10 * rounds,
            processes.len()
        );
        cluster.clean_up();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn held_requests_survive_the_loss_of_other_processes_during_a_start_and_a_stop()
    -> anyhow::Result<()> {
        let mut cluster = Cluster::start(with_gpus(
            1,
            Options::default().with_gateways(2).with_agents(&["a"]),
        ))
        .await?;
        cluster.deploy(&manifest(&cluster, "p", "Stream", "idle_timeout: 1h", "gpus: 1"))?;
        cluster.deploy(&manifest(&cluster, "q", "Model", "idle_timeout: 1h", "gpus: 1"))?;
        let (kept, killed) = (cluster.client(0), cluster.client(1));

        set_file(&cluster, "loading", true)?;
        let (held, lost) = (send(&kept, "/p"), send(&killed, "/p"));
        wait_for(&cluster, "p", "starting: held requests: 2").await?;
        restart_leader(&mut cluster).await?;
        cluster.restart_gateway(1).await?;
        cluster.kill_agent("a")?;
        cluster.start_agent("a")?;
        set_file(&cluster, "loading", false)?;
        expect_success(held).await?;
        assert!(lost.await?.is_err());

        // The stream keeps the stop from ending.
        set_file(&cluster, "streaming", true)?;
        let _stream = kept.stream("/p", "{}").await?;
        let held = send(&kept, "/q");
        wait_for(&cluster, "p", "stopping").await?;
        cluster.restart_gateway(1).await?;
        restart_leader(&mut cluster).await?;
        cluster.kill_agent("a")?;
        cluster.start_agent("a")?;
        expect_success(held).await?;
        cluster.clean_up();
        Ok(())
    }
}
