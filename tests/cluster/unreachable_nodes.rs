//! Tests agents that can reach the control plane, but cannot be reached by gateways or other agents.

use std::net::UdpSocket;

use mosec_tests::{Cluster, Options, TIMEOUT, assert_contains, service_manifest};

/// Returns a socket that receives packets but never responds.
fn silent_socket() -> anyhow::Result<(UdpSocket, String)> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    let address = socket.local_addr()?.to_string();
    Ok((socket, address))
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
    let (_socket, address) = silent_socket()?;
    let mut cluster = start_cluster(&address).await?;
    let pair = manifest("pair", "replicas: 2", "node_selector: {zone: a}");
    cluster.deploy(&pair)?;
    let workers = cluster.status()?.workers("pair", "first");
    assert!(workers.iter().any(|worker| worker.node == "b"), "{workers:?}");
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
    assert_contains(&metrics, &["mosec_dispatch_unreachable_nodes 1\n"]);

    cluster.kill_agent("b")?;
    cluster.set_advertised_address("b", None);
    cluster.start_agent("b")?;
    cluster
        .wait_for_status("no node is unreachable", TIMEOUT, |status| {
            status.unreachable_nodes().is_empty() && status.is_ready("pair", "first", 2)
        })
        .await?;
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
    let (_socket, address) = silent_socket()?;
    let cluster = start_cluster(&address).await?;
    let (on_a, on_b) = ("node_selector: {zone: a}", "node_selector: {zone: b}");
    for (pipeline, first, second, reporter) in [
        ("first-unreachable", on_b, on_a, "gateway/gateway-0"),
        ("second-unreachable", on_a, on_b, "agent/a"),
    ] {
        cluster.deploy(&manifest(pipeline, first, second))?;
        let (client, path) = (cluster.client(0), format!("/{pipeline}"));
        client.post_until(503, &path, "{\"id\": 1}", TIMEOUT).await?;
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
