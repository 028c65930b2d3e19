//! Tests that a worker of a later stage on another node detects client disconnects.

use bytes::Bytes;
use hyper::Method;
use mosec_tests::{Cluster, Options, TIMEOUT, eventually, service_manifest};
use serde_json::json;

fn manifest() -> String {
    service_manifest(
        "disconnects",
        "timeout: 60s
stages:
  - {name: prepare, worker: \"disconnects:Prepare\", node_selector: {zone: a}}
  - {name: run, worker: \"disconnects:Run\", node_selector: {zone: b}, max_batch_size: 2, max_wait: 60s, timeout: 60s}
",
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_detects_which_client_of_a_batch_has_disconnected() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::one_member()).await?;
    cluster.deploy(&manifest())?;
    let log = cluster.dir().join("log");
    let body = Bytes::from(json!({"log": log}).to_string());
    let send = |name: &'static str| {
        let (client, body) = (cluster.client(0), body.clone());
        async move {
            let headers = [("x-client", name)];
            client
                .send(Method::POST, "/disconnects", &headers, body)
                .await?
                .json()
        }
    };
    let remaining = tokio::spawn(send("remaining"));
    let disconnecting = tokio::spawn(send("disconnecting"));
    eventually("the worker has a batch of two requests", TIMEOUT, || async {
        (std::fs::read_to_string(&log).ok()? == "2\n").then_some(())
    })
    .await?;
    disconnecting.abort();
    assert_eq!(
        remaining.await??,
        json!({"batch": 2, "disconnected": ["disconnecting"]})
    );
    cluster.clean_up();
    Ok(())
}
