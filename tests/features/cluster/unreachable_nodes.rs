//! Tests agents that can reach the control plane, but cannot be reached by gateways or other agents.

use std::net::{TcpListener, UdpSocket};

use mosec_tests::{
    Cluster, Options, Relay, TIMEOUT, assert_contains, eventually, service_manifest, unused_address,
    wait_until,
};

/// Returns a port that responds to neither UDP nor TCP, and its address.
fn silent_port() -> anyhow::Result<((UdpSocket, TcpListener), String)> {
    let address = unused_address();
    let port = (UdpSocket::bind(&address)?, TcpListener::bind(&address)?);
    Ok((port, address))
}

fn manifest(pipeline: &str, first: &str, second: &str) -> String {
    let settings = format!(
        "stages:
  - {{name: first, worker: \"pair:First\", {first}}}
  - {{name: second, worker: \"pair:Second\", max_batch_size: 8, max_wait: 2ms, {second}}}
"
    );
    service_manifest(pipeline, &settings)
}

/// Starts a cluster with two agents, `a` and `b`. Agent `b` advertises this address.
async fn start_cluster(address: &str) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(Options::minimal()).await?;
    cluster.set_advertised_address("b", Some(address));
    cluster.join_agent("b")?;
    cluster.wait_for_nodes(2, TIMEOUT).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_node_gets_no_requests_and_is_reported() -> anyhow::Result<()> {
    let (_port, address) = silent_port()?;
    let mut cluster = start_cluster(&address).await?;
    let pair = manifest("pair", "replicas: 2", "node_selector: {zone: a}");
    cluster.deploy(&pair)?;
    let workers = cluster.status()?.workers("pair", "first");
    assert!(workers.iter().all(|worker| worker.node == "a"), "{workers:?}");
    cluster.client(0).expect_success("/pair", 4, 400).await;

    let expected = [("b".into(), "gateway/gateway-0".into(), address.clone())];
    cluster
        .wait_for_status("the status contains the unreachable node", TIMEOUT, |status| {
            status.unreachable_nodes() == expected
        })
        .await?;
    let sentence = format!("node b is unreachable from gateway gateway-0: {address}: no response within 3s");
    for command in [
        &["status"] as &[&str],
        &["node", "list"],
        &["describe", "node", "b"],
    ] {
        let text = cluster.run_mosectl(command)?;
        assert!(text.contains(&sentence), "{command:?}:\n{text}");
    }
    assert_eq!(
        cluster.mosectl(&["status", "--exit-code"])?.status.code(),
        Some(1)
    );
    let logged_address = cluster.gateways[0].wait_for_log("node cannot be reached", "address");
    assert_eq!(logged_address.await?, address);
    let log = cluster.gateways[0].log();
    assert!(log.contains("no response within 3s"), "{log}");
    let metrics = cluster.client(0).get("/metrics").await?.text();
    assert_contains(&metrics, &["mosec_dispatch_unreachable_nodes 1\n"]);

    cluster.kill_agent("b")?;
    cluster.set_advertised_address("b", None);
    cluster.start_agent("b")?;
    cluster
        .wait_for_status("no node is unreachable", TIMEOUT, |status| {
            status.unreachable_nodes().is_empty() && status.is_ready("pair", "first", 2)
        })
        .await?;
    cluster.deploy(&manifest("other", "node_selector: {zone: b}", "replicas: 1"))?;
    // The gateway reports metrics of its links, and the latency of each component.
    let client = cluster.client(0);
    let metrics = client
        .wait_for_metrics(&["\nmosec_link_round_trip_seconds{node=\"b\"} "])
        .await?;
    for expected in [
        "mosec_link_sent_bytes_total{node=\"b\"} ",
        "mosec_link_receive_buffer_bytes ",
        "mosec_gateway_span_seconds_count{part=\"gateway\",pipeline=\"pair\",stage=\"\"} 400\n",
        "mosec_gateway_span_seconds_count{part=\"link\",pipeline=\"pair\",stage=\"first\"} 400\n",
        "mosec_gateway_span_seconds_count{part=\"worker\",pipeline=\"pair\",stage=\"second\"} 400\n",
    ] {
        assert!(
            metrics.contains(&format!("\n{expected}")),
            "{expected:?} is missing in {metrics}"
        );
    }
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_rejected_if_no_replica_is_reachable() -> anyhow::Result<()> {
    let (_port, address) = silent_port()?;
    let mut cluster = Cluster::start(Options::one_member()).await?;
    let (on_a, on_b) = ("node_selector: {zone: a}", "node_selector: {zone: b}");
    cluster.deploy(&manifest("first-unreachable", on_b, on_a))?;
    cluster.deploy(&manifest("second-unreachable", on_a, on_b))?;
    cluster.set_advertised_address("b", Some(&address));
    cluster.restart_agent("b").await?;
    for (pipeline, reporter) in [
        ("first-unreachable", "gateway/gateway-0"),
        ("second-unreachable", "agent/a"),
    ] {
        let (client, path) = (cluster.client(0), format!("/{pipeline}"));
        client.post_until(503, &path, "{\"id\": 1}", TIMEOUT).await?;
        let expected = ("b".into(), reporter.into(), address.clone());
        cluster
            .wait_for_status("the status contains the unreachable node", TIMEOUT, |status| {
                status.unreachable_nodes().contains(&expected)
            })
            .await?;
        cluster
            .wait_for_output(&format!("describe {pipeline}"), "node b is unreachable from")
            .await?;
        cluster
            .wait_for_output(
                &format!("status {pipeline} --output json"),
                "is cut off on node b",
            )
            .await?;
        eventually("the route is unhealthy", TIMEOUT, || async {
            (client.get(&format!("/healthz?route={path}")).await.ok()?.status == 503).then_some(())
        })
        .await?;
    }
    let logged_address = cluster.agents["a"].wait_for_log("node cannot be reached", "address");
    assert_eq!(logged_address.await?, address);
    cluster.clean_up();
    Ok(())
}

/// The stage that sends requests to the model, if it is not the first one.
const EARLIER_STAGE: Option<&str> = Some("worker: 'pair:First'");
const CALLER: Option<&str> = Some("worker: 'pair_caller:Caller', calls: {callee: model}");

#[derive(Clone, Copy, PartialEq)]
enum Change {
    Update,
    Drain,
    Scale,
    Start,
}

/// Changes a model that runs on node `c`. The planner first tries the unreachable node `b`, and `d` has room.
async fn change_beside_unreachable_node(sender: Option<&str>, change: Change) -> anyhow::Result<()> {
    let agents: &[_] = if sender.is_some() { &["a", "c"] } else { &["c"] };
    let mut cluster = Cluster::start(Options::minimal().with_agents(agents)).await?;
    let sender = sender
        .map(|it| format!("{{name: sender, {it}, node_selector: {{zone: a}}, anti_affinity: [model]}}, "));
    let mut settings = format!(
        "stages: [{}{{name: model, worker: 'pair:First'}}]\n",
        sender.unwrap_or_default()
    );
    if change == Change::Start {
        settings += "idle_timeout: 1s\n";
    }
    let manifest = service_manifest("p", &settings);
    cluster.deploy(&manifest)?;
    let (_port, address) = silent_port()?;
    cluster.set_advertised_address("b", Some(&address));
    cluster.join_agent("b")?;
    cluster.join_agent("d")?;
    cluster.wait_for_nodes(agents.len() + 2, TIMEOUT).await?;
    if change == Change::Start {
        cluster
            .wait_for_status("it stops", TIMEOUT, |it| it.activity("p").starts_with("stopped"))
            .await?;
        cluster.run("node drain c --no-wait")?;
    }

    let load = cluster.client(0).start_load("/p", 2);
    match change {
        Change::Update => cluster.deploy(&manifest)?,
        Change::Drain => drop(cluster.run("node drain c")?),
        Change::Scale => drop(cluster.run("scale p model=2")?),
        Change::Start => {}
    }
    cluster
        .wait_for_status("the model has left node b", TIMEOUT, |status| {
            status.is_ready("p", "model", 1 + usize::from(change == Change::Scale))
                && status.workers("p", "model").iter().all(|it| it.node != "b")
                && !status.unreachable_nodes().is_empty()
        })
        .await?;
    load.wait_for_requests(20, TIMEOUT).await?;
    load.stop_and_expect_success().await;
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_fails_no_request() -> anyhow::Result<()> {
    change_beside_unreachable_node(None, Change::Update).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_gateway_that_reaches_no_node_blocks_no_rollout() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Options::minimal().with_gateways(2).with_agents(&[])).await?;
        let firewall = Relay::bind().await?;
        cluster.set_advertised_address("a", Some(&firewall.address));
        cluster.join_agent("a")?;
        firewall.translate_to(cluster.agent_address("a").parse()?);
        cluster.wait_for_nodes(1, TIMEOUT).await?;
        cluster.deploy(&manifest("pair", "replicas: 1", "replicas: 1"))?;
        let status = cluster
            .wait_for_status("one gateway is cut off", TIMEOUT, |status| {
                status.unreachable_nodes().len() == 1
            })
            .await?;
        let connected = usize::from(status.unreachable_nodes()[0].1 == "gateway/gateway-0");
        let load = cluster.client(connected).start_load("/pair", 2);
        cluster.deploy(&manifest("pair", "replicas: 2", "replicas: 1"))?;
        let health = cluster.client(1 - connected).get("/healthz?route=/pair").await?;
        assert_eq!(health.status, 503);
        assert_contains(&health.text(), &["this gateway cannot reach node a"]);
        load.wait_for_requests(10, TIMEOUT).await?;
        load.stop_and_expect_success().await;
        cluster.clean_up();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_drain_of_a_later_stage_fails_no_request() -> anyhow::Result<()> {
        change_beside_unreachable_node(EARLIER_STAGE, Change::Drain).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_start_of_a_callee_fails_no_request() -> anyhow::Result<()> {
        change_beside_unreachable_node(CALLER, Change::Start).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_only_sends_loses_its_requests_and_then_its_replica() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Options::minimal().with_agents(&["b"])).await?;
        let firewall = Relay::bind().await?;
        cluster.set_advertised_address("a", Some(&firewall.address));
        cluster.join_agent("a")?;
        firewall.forward_to(cluster.agent_address("a").parse()?);
        cluster.wait_for_nodes(2, TIMEOUT).await?;
        // The agent keeps sending heartbeats on its link for longer than this timeout.
        let settings = "timeout: 10s\nstages: [{name: model, worker: 'pair:First', replicas: 2}]\n";
        cluster.deploy(&service_manifest("p", settings))?;
        let client = cluster.client(0);
        let is_silent = || {
            let log = cluster.gateways[0].log();
            let last = |text| {
                log.lines()
                    .rev()
                    .position(|line| line.contains(text) && line.contains(r#""node":"a""#))
            };
            last("node is silent").unwrap_or(usize::MAX) < last("node responds again").unwrap_or(usize::MAX)
        };
        for is_blocked in [true, false, true] {
            firewall.set_inbound_blocked(is_blocked);
            client.expect_success("/p", 8, 32).await;
            wait_until("the gateway notices it", TIMEOUT, || is_silent() == is_blocked).await?;
        }

        let load = client.start_load("/p", 2);
        cluster.deploy(&service_manifest("p", settings))?;
        cluster
            .wait_for_status("the model has left node a", TIMEOUT, |status| {
                status.is_ready("p", "model", 2)
                    && status.workers("p", "model").iter().all(|it| it.node == "b")
            })
            .await?;
        load.stop_and_expect_success().await;
        cluster.clean_up();
        Ok(())
    }

    async fn make_each_change(sender: Option<&str>) -> anyhow::Result<()> {
        for change in [Change::Update, Change::Drain, Change::Scale, Change::Start] {
            change_beside_unreachable_node(sender, change).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_change_of_a_first_stage_fails_a_request() -> anyhow::Result<()> {
        make_each_change(None).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_change_of_a_later_stage_fails_a_request() -> anyhow::Result<()> {
        make_each_change(EARLIER_STAGE).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_change_of_a_callee_fails_a_request() -> anyhow::Result<()> {
        make_each_change(CALLER).await
    }
}
