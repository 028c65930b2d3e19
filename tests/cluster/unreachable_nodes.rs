//! Tests agents that can reach the control plane, but cannot be reached by gateways or other agents.

use std::net::UdpSocket;
use std::time::Duration;

use mosec_tests::{Client, Cluster, Load, Options, eventually, services};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a socket that receives packets but never responds.
fn silent_socket() -> anyhow::Result<(UdpSocket, String)> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    let address = socket.local_addr()?.to_string();
    Ok((socket, address))
}

fn manifest(pipeline: &str, first: &str, second: &str) -> String {
    format!(
        "pipeline: {pipeline}
source: {}
stages:
  - {{name: first, worker: \"pair:First\", {first}}}
  - {{name: second, worker: \"pair:Second\", max_batch_size: 8, max_wait: 2ms, {second}}}
routes:
  - {{path: /{pipeline}, stages: [first, second]}}
",
        services().display()
    )
}

/// Starts a cluster with two agents, `a` and `b`. Agent `b` advertises this address.
async fn start_cluster(address: &str) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(Options::minimal()).await?;
    cluster.set_advertised_address("b", Some(address));
    cluster.join_agent("b")?;
    cluster
        .wait_for_status("both agents are up", TIMEOUT, |status| status.nodes_up() == 2)
        .await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_node_gets_no_requests_and_is_reported() -> anyhow::Result<()> {
    let (_socket, address) = silent_socket()?;
    let mut cluster = start_cluster(&address).await?;
    cluster
        .deploy(&manifest("pair", "replicas: 2", "node_selector: {zone: a}"))
        .await?;
    cluster.wait_for_route(0, "/pair").await?;
    let workers = cluster.status()?.workers("pair", "first");
    assert!(workers.iter().any(|worker| worker.node == "b"), "{workers:?}");
    let load = Load {
        concurrency: 4,
        max_requests: 400,
        ..Load::new(cluster.client(0), "/pair")
    };
    let report = load.start().finish().await;
    assert_eq!(report.error_count, 0, "{:#?}", report.errors);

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
        &["describe", "pair"],
    ] {
        let text = cluster.run_mosectl(command)?;
        assert!(text.contains(&sentence), "{command:?}:\n{text}");
    }
    let logged_address = cluster.gateways[0].wait_for_log("node cannot be reached", "address");
    assert_eq!(logged_address.await?, address);
    let log = cluster.gateways[0].log();
    assert!(log.contains("no response within 3s"), "{log}");
    let metrics = cluster.client(0).get("/metrics").await?.text();
    assert!(
        metrics.contains("mosec_dispatch_unreachable_nodes 1\n"),
        "{metrics}"
    );

    cluster.kill_agent("b")?;
    cluster.set_advertised_address("b", None);
    cluster.start_agent("b")?;
    cluster
        .wait_for_status("no node is unreachable", TIMEOUT, |status| {
            status.unreachable_nodes().is_empty()
                && status
                    .workers("pair", "first")
                    .iter()
                    .all(|worker| worker.state == "ready")
        })
        .await?;
    // The gateway reports metrics of its links, and the latency of each component.
    let client = cluster.client(0);
    let metrics = eventually("the link is up", TIMEOUT, || async {
        let metrics = client.get("/metrics").await.ok()?.text();
        let is_up = metrics.contains("\nmosec_link_round_trip_seconds{node=\"b\"} ");
        is_up.then_some(metrics)
    })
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

/// Sends requests until the gateway rejects them with status 503.
async fn wait_until_rejected(client: &Client, path: &str) -> anyhow::Result<()> {
    eventually("requests are rejected", TIMEOUT, || async {
        let response = client.post(path, "{\"id\": 1}").await.ok()?;
        (response.status == 503).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_rejected_if_no_replica_is_reachable() -> anyhow::Result<()> {
    let (_socket, address) = silent_socket()?;
    let cluster = start_cluster(&address).await?;
    let (on_a, on_b) = ("node_selector: {zone: a}", "node_selector: {zone: b}");
    for (pipeline, first, second, reporter) in [
        ("first-unreachable", on_b, on_a, "gateway/gateway-0"),
        ("second-unreachable", on_a, on_b, "agent/a"),
    ] {
        cluster.deploy(&manifest(pipeline, first, second)).await?;
        wait_until_rejected(&cluster.client(0), &format!("/{pipeline}")).await?;
        let expected = ("b".into(), reporter.into(), address.clone());
        cluster
            .wait_for_status("the status contains the unreachable node", TIMEOUT, |status| {
                status.unreachable_nodes().contains(&expected)
            })
            .await?;
    }
    let logged_address = cluster.agents["a"].wait_for_log("node cannot be reached", "address");
    assert_eq!(logged_address.await?, address);
    cluster.clean_up();
    Ok(())
}
