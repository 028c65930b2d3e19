//! Tests the access log of a gateway in a cluster. gateway/tests/http/access_log.rs covers the kinds of requests.

use mosec_tests::{Cluster, Options, TIMEOUT, service_manifest};
use rustix::process::Signal;
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_has_logged_held_and_other_requests_when_it_exits() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options {
        gateway_env: vec![("MOSEC_ACCESS_LOG", "yes")],
        ..Options::minimal()
    })
    .await?;
    let stage = format!(
        "name: s, worker: 'on_demand:Model', args: {{directory: {}}}",
        cluster.dir().display()
    );
    let settings = format!("timeout: 50s\nidle_timeout: 1s\nstages: [{{{stage}}}]\n");
    cluster.deploy(&service_manifest("p", &settings))?;
    cluster
        .wait_for_status("the pipeline has stopped", TIMEOUT, |status| {
            status.activity("p").starts_with("stopped") && status.has_no_workers()
        })
        .await?;
    let (client, mut ids) = (cluster.client(0), Vec::new());
    for _ in 0..20 {
        let response = client.post("/p", r#"{"id": 1}"#).await?;
        assert_eq!(response.status, 200, "{}", response.text());
        ids.push(response.headers["x-request-id"].to_str()?.to_owned());
    }
    let revision = cluster.newest_revision("p")?.to_string();
    let gateway = &mut cluster.gateways[0];
    gateway.signal(Signal::TERM)?;
    assert_eq!(gateway.wait_for_exit(TIMEOUT).await?, Some(0));

    let records: Vec<Value> = gateway
        .log()
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<_, _>>()?;
    let access = records.iter().filter(|record| record["target"] == "access");
    let lines: Vec<_> = access
        .map(|record| &record["fields"])
        .filter(|line| line["method"] == "POST")
        .collect();
    let logged: Vec<_> = lines.iter().map(|line| &line["request_id"]).collect();
    assert_eq!(json!(logged), json!(ids));
    for line in &lines {
        let found = ["pipeline", "revision", "route", "status"].map(|name| &line[name]);
        assert_eq!(json!(found), json!(["p", revision, "/p", 200]));
        assert!(line["queue_ms"].is_f64() && line["worker_ms"].is_f64(), "{line}");
    }
    let time = |name: &str| lines[0][name].as_f64().expect(name);
    assert!(
        time("start_ms") + time("worker_ms") <= time("total_ms"),
        "{}",
        lines[0]
    );
    cluster.clean_up();
    Ok(())
}
