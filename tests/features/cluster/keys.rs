//! Tests API keys on a cluster: their life cycle, and their limits under overload and without the control plane.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use hyper::Method;
use mosec_tests::{
    Client, Cluster, Options, Response, assert_contains, eventually, service_manifest, services, wait_until,
};
use tokio::task::JoinSet;

/// Rate of the overloaded key, per second.
const RATE: u32 = 40;
/// Ten times the second in which gateways enforce a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(60);
const TWO_SHARES: &str = "\nmosec_gateway_key_shares 2\n";

async fn post(client: &Client, key: &str) -> anyhow::Result<Response> {
    let header = [("authorization", &*format!("Bearer {key}"))];
    client
        .send(Method::POST, "/inference", &header, "{}".into())
        .await
}

fn create_key(cluster: &Cluster, options: &str) -> anyhow::Result<String> {
    Ok(cluster.run(&format!("key create {options}"))?.trim().to_owned())
}

/// Waits until all gateways respond to a key with this status.
async fn wait_for_status(cluster: &Cluster, key: &str, status: u16, timeout: Duration) -> anyhow::Result<()> {
    for gateway in 0..cluster.gateways.len() {
        let client = cluster.client(gateway);
        eventually(
            &format!("gateway {gateway} responds with {status}"),
            timeout,
            || async { (post(&client, key).await.ok()?.status == status).then_some(()) },
        )
        .await?;
    }
    Ok(())
}

/// Responses to the requests with one key.
#[derive(Default)]
struct Counts {
    accepted: AtomicU32,
    limited: AtomicU32,
}

impl Counts {
    fn get(&self) -> (u32, u32) {
        (
            self.accepted.load(Ordering::Relaxed),
            self.limited.load(Ordering::Relaxed),
        )
    }
}

/// Sends requests at a fixed rate without waiting for their responses, until `stop` is set.
async fn send_at_rate(
    client: Client,
    key: String,
    rate: u32,
    counts: Arc<Counts>,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    let mut interval = tokio::time::interval(Duration::from_secs(1) / rate);
    let mut requests = JoinSet::new();
    while !stop.load(Ordering::Relaxed) {
        interval.tick().await;
        let (client, key, counts) = (client.clone(), key.clone(), counts.clone());
        requests.spawn(async move {
            let response = post(&client, &key).await?;
            let counter = match response.status {
                200 => &counts.accepted,
                429 if response.headers.contains_key("retry-after") => &counts.limited,
                _ => anyhow::bail!("unexpected response: {response:?}"),
            };
            counter.fetch_add(1, Ordering::Relaxed);
            Ok(())
        });
    }
    requests.join_all().await.into_iter().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_protect_a_script_and_survive_a_restore() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::minimal().with_gateways(2)).await?;
    let script = services().join("headers.py").to_string_lossy().into_owned();
    cluster.run_mosectl(&["deploy", &script, "--keys", "required"])?;
    wait_for_status(&cluster, "unknown", 401, TIMEOUT).await?;
    let error = cluster.run_mosectl(&["deploy", &script]).unwrap_err().to_string();
    assert!(error.contains("pipeline headers requires API keys"), "{error}");

    let key = create_key(&cluster, "--name app --rate 100/s --parallel 20 --expires 90d")?;
    wait_for_status(&cluster, &key, 200, CHANGE_TIMEOUT).await?;
    let seen = post(&cluster.client(0), &key).await?.json()?;
    assert!(
        seen["authorization"].is_null() && seen["host"].is_string(),
        "{seen}"
    );
    let error = create_key(&cluster, "--name app").unwrap_err().to_string();
    assert!(error.contains("key app already exists"), "{error}");

    let backup = cluster.path("backup");
    cluster.run_mosectl(&["backup", &backup])?;
    let saved = String::from_utf8_lossy(&std::fs::read(&backup)?).into_owned();
    assert!(
        saved.contains("100/s") && !saved.contains(&key),
        "the backup has only the hash"
    );
    cluster.kill_member_and_delete_data(1)?;
    assert!(cluster.restore(1, &backup, "test")?.status.success());
    cluster.start_member(1)?;
    cluster.wait_for_leader(TIMEOUT).await?;
    let list = cluster.run_json("key list")?;
    let listed =
        ["name", "state", "rate", "created_by"].map(|field| list[0][field].as_str().unwrap_or_default());
    assert_eq!(listed, ["app", "valid", "100/s", "tests"]);
    assert!(
        list[0]["parallel"] == 20 && list[0]["expires"].is_string(),
        "{list}"
    );

    assert_eq!(
        cluster.run_mosectl(&["key", "revoke", &key])?,
        "deleted key app\n"
    );
    wait_for_status(&cluster, &key, 401, TIMEOUT).await?;
    let audit = cluster.run_mosectl(&["audit"])?;
    assert_contains(
        &audit,
        &["create key app (rate: 100/s, parallel: 20)", "delete key app"],
    );
    cluster.run_mosectl(&["deploy", &script, "--keys", "none"])?;
    wait_for_status(&cluster, "unknown", 200, TIMEOUT).await?;
    cluster.clean_up();
    Ok(())
}

/// Sends the requests at once, and returns how many of them get 429.
async fn count_limited(client: &Client, key: &str, requests: usize) -> anyhow::Result<usize> {
    let mut responses = JoinSet::new();
    for _ in 0..requests {
        let (client, key) = (client.clone(), key.to_owned());
        responses.spawn(async move { post(&client, &key).await });
    }
    let mut limited = 0;
    for response in responses.join_all().await {
        let response = response?;
        anyhow::ensure!(matches!(response.status, 200 | 429), "{response:?}");
        limited += usize::from(response.status == 429);
    }
    Ok(limited)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limits_of_a_key_follow_its_client_from_gateway_to_gateway() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal().with_gateways(3)).await?;
    let stage = r#"{name: model, worker: "timed:Remote", max_concurrency: 32, args: {millis: 1500}}"#;
    let settings = format!("keys: required\nstages:\n  - {stage}\n");
    cluster.deploy(&service_manifest("inference", &settings))?;
    let by_rate = create_key(&cluster, "--name by-rate --rate 12/s")?;
    let by_parallel = create_key(&cluster, "--name by-parallel --parallel 9")?;
    for gateway in 0..3 {
        let client = cluster.client(gateway);
        client
            .wait_for_metrics(&["\nmosec_gateway_key_shares 3\n"])
            .await?;
    }
    wait_for_status(&cluster, &by_parallel, 200, TIMEOUT).await?;

    // A busy machine may not move a share in time, so one tour of the gateways without a rejection is enough.
    let count_limited_in_tour = async |key: &str| {
        let mut limited = 0;
        for gateway in 0..3 {
            limited += count_limited(&cluster.client(gateway), key, 9).await?;
        }
        anyhow::Ok(limited)
    };
    for key in [&by_rate, &by_parallel] {
        eventually("no request of a tour gets 429", 2 * TIMEOUT, || async {
            (count_limited_in_tour(key).await.unwrap() == 0).then_some(())
        })
        .await?;
    }
    assert!(count_limited(&cluster.client(0), &by_parallel, 30).await? > 0);
    cluster.clean_up();
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_overloaded_key_keeps_its_rate_with_and_without_the_control_plane() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Options::minimal().with_gateways(2)).await?;
        let manifest = format!(
            "pipeline: echo\nsource: {}\nkeys: required\ntimeout: 20s\nstages:\n  - {{name: echo, worker: \"echo:Echo\"}}\n",
            services().display()
        );
        cluster.deploy(&manifest)?;
        let greedy = create_key(&cluster, &format!("--name greedy --rate {RATE}/s"))?;
        let good = create_key(
            &cluster,
            "--name good --rate 6000/min --parallel 400 --expires 90d",
        )?;
        let deleted = create_key(&cluster, "--name deleted")?;
        wait_for_status(&cluster, &deleted, 200, TIMEOUT).await?;
        cluster.run_mosectl(&["key", "delete", "deleted"])?;
        wait_for_status(&cluster, &deleted, 401, CHANGE_TIMEOUT).await?;
        for gateway in 0..2 {
            cluster.client(gateway).wait_for_metrics(&[TWO_SHARES]).await?;
        }

        let (greedy_counts, good_counts) = (Arc::<Counts>::default(), Arc::<Counts>::default());
        let (stop, mut senders) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        let started = Instant::now();
        for gateway in 0..2 {
            for (key, rate, counts) in [(&greedy, 3 * RATE / 2, &greedy_counts), (&good, 10, &good_counts)] {
                let client = cluster.client(gateway);
                senders.spawn(send_at_rate(
                    client,
                    key.clone(),
                    rate,
                    counts.clone(),
                    stop.clone(),
                ));
            }
        }
        // Each phase lasts until the key has been accepted for three seconds of its rate, and has been limited. A slow
        // machine only prolongs it. `gateway/src/keys/limit/tests/cluster.rs` shows that the key gets its whole rate.
        let run_phase = async |name: &str| {
            let (accepted_before, limited_before) = greedy_counts.get();
            wait_until(name, TIMEOUT, || {
                let (accepted, limited) = greedy_counts.get();
                accepted >= accepted_before + 3 * RATE && limited > limited_before
            })
            .await?;
            let ((accepted, limited), seconds) = (greedy_counts.get(), started.elapsed().as_secs_f64());
            eprintln!("{name}: {accepted} accepted and {limited} limited after {seconds:.2} s");
            assert!(f64::from(accepted) <= f64::from(RATE) * (seconds + 1.0), "{name}");
            anyhow::Ok(())
        };
        run_phase("with the control plane").await?;
        cluster.kill_member(1)?;
        run_phase("without the control plane").await?;
        cluster.start_member(1)?;
        cluster.wait_for_leader(TIMEOUT).await?;
        run_phase("with a new leader").await?;
        stop.store(true, Ordering::Relaxed);
        senders
            .join_all()
            .await
            .into_iter()
            .collect::<anyhow::Result<()>>()?;
        let (accepted, limited) = good_counts.get();
        eprintln!("the other key: {accepted} accepted and {limited} limited");
        assert!(accepted > 0 && limited == 0);

        // A gateway that restarts without the control plane still has the keys and its share.
        cluster.kill_member(1)?;
        cluster.restart_gateway(0).await?;
        wait_for_status(&cluster, &good, 200, TIMEOUT).await?;
        assert_eq!(post(&cluster.client(0), &deleted).await?.status, 401);
        assert_eq!(cluster.client(0).post("/inference", "{}").await?.status, 401);
        cluster.client(0).wait_for_metrics(&[TWO_SHARES]).await?;
        cluster.clean_up();
        Ok(())
    }
}
