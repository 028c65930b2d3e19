use std::time::Duration;

use mosec_tests::{Client, Cluster, Options, Status, TIMEOUT, assert_contains};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{decisions, manifest, send, set_file};

/// Sends a request of 100 ms after each `pause` until the sender is dropped, and checks all responses.
async fn send_steadily(client: Client, pause: watch::Receiver<Duration>) -> anyhow::Result<()> {
    let mut requests = JoinSet::new();
    let mut due = Instant::now();
    while pause.has_changed().is_ok() && requests.len() < 5000 {
        let (client, pause) = (client.clone(), *pause.borrow());
        requests.spawn(async move { client.post("/p", r#"{"sleep": 0.1}"#).await });
        // A late request must not lower the rate.
        due += pause;
        tokio::time::sleep_until(due).await;
    }
    for response in requests.join_all().await {
        assert_eq!(response?.status, 200);
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn stages_grow_and_shrink_without_a_failed_request_even_during_a_canary() -> anyhow::Result<()> {
        let cluster = Cluster::start(Options::one_member()).await?;
        let rollout = "rollout: {canary: {replicas: 1, weight: 10%}, min_healthy_time: 0s}";
        let batches = manifest(&cluster, "p", "Model", rollout, "max_replicas: 3");
        cluster.deploy(&batches)?;
        cluster.deploy(&batches)?;
        cluster.deploy(&manifest(
            &cluster,
            "q",
            "Stream",
            "",
            "max_replicas: 3, max_concurrency: 2",
        ))?;
        cluster.client(0).post_until(200, "/q", "{}", TIMEOUT).await?;
        let have_size = |size: u64| {
            move |status: &Status| {
                ["p", "q"]
                    .iter()
                    .all(|name| status.serving(name)["stages"][0]["ready"] == size)
            }
        };

        let (pause, receiver) = watch::channel(Duration::from_millis(40));
        let load = tokio::spawn(send_steadily(cluster.client(0), receiver));
        set_file(&cluster, "streaming", true)?;
        let streams = [(); 5].map(|()| send(&cluster.client(0), "/q"));
        // A stage may wait for 15 s before it grows, and the streams end after 50 s.
        let limit = Duration::from_secs(45);
        cluster
            .wait_for_status("both stages have three replicas", limit, have_size(3))
            .await?;
        assert_contains(
            &cluster.run_mosectl(&["status"])?,
            &["canary", "requests/s × 0.", "open requests ÷ 2 = load"],
        );
        set_file(&cluster, "streaming", false)?;
        for stream in streams {
            assert_contains(&stream.await??.text(), &["last"]);
        }

        pause.send(Duration::from_millis(400))?;
        let limit = Duration::from_secs(240);
        cluster
            .wait_for_status("both stages have one replica", limit, have_size(1))
            .await?;
        drop(pause);
        load.await??;
        assert_eq!(
            decisions(&cluster, "p")?.pop().unwrap_or_default()["replicas"][0],
            1
        );
        eprintln!("{}", cluster.run_mosectl(&["history", "p", "--scaling"])?);
        cluster.clean_up();
        Ok(())
    }
}
