//! Tests status, headers, methods and request ids on a cluster whose stages run on different nodes.

use std::time::Duration;

use mosec_tests::{Cluster, Options, assert_contains, eventually, services};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn responses_queries_and_request_ids_pass_through_links() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::one_member()).await?;
    let manifest = format!(
        "pipeline: web
source: {}
timeout: 60s
stages:
  - {{name: early, worker: \"web:Early\", node_selector: {{zone: a}}, timeout: 60s}}
  - {{name: batch, worker: \"web:Batch\", node_selector: {{zone: b}}, timeout: 60s, max_batch_size: 4}}
  - {{name: async, worker: \"web:Async\", node_selector: {{zone: b}}, timeout: 60s, max_concurrency: 2}}
routes:
  - {{path: /batch, stages: [early, batch], methods: [GET, POST]}}
  - {{path: /async, stages: [early, async], methods: [GET, POST]}}
",
        services().display()
    );
    cluster.deploy(&manifest)?;
    let client = cluster.client(0);
    for path in ["/batch", "/async"] {
        let error = json!({"status": 401, "detail": "who?", "headers": {"x-a": "b"}});
        for body in [json!({"error": error}), json!({"error": error, "next": 1})] {
            let response = client.post(path, body.to_string()).await?;
            assert_eq!(
                (response.status, &response.body[..]),
                (401, &b"who?"[..]),
                "{path} {body}"
            );
            assert_eq!(response.headers["x-a"], "b");
        }
        let response = client.get(&format!("{path}?next=1&a=2")).await?;
        assert_eq!(
            serde_json::from_slice::<Value>(&response.body)?,
            json!({"method": "GET", "data": {"next": "1", "a": "2"}, "all": ["2"]})
        );
    }

    let mut ids = Vec::new();
    for text in ["before", "wanted", "after"] {
        let response = client.get(&format!("/batch?next&log={text}")).await?;
        ids.push(response.headers["x-request-id"].to_str()?.to_owned());
    }
    cluster.wait_for_output("logs web", "other after").await?;
    let output = cluster.mosectl(&["logs", "--request", &ids[1], "--output=json"])?;
    let lines = String::from_utf8(output.stdout)?;
    let lines: Vec<Value> = lines
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<_, _>>()?;
    assert_eq!(lines.len(), 2, "{lines:?}");
    for (line, text) in lines.iter().zip(["own wanted", "other wanted"]) {
        assert!(line["text"].to_string().contains(text), "{line}");
        assert_eq!(
            (&line["pipeline"], &line["lost"]),
            (&json!("web"), &json!(0)),
            "{line}"
        );
    }
    let output = cluster.mosectl(&["logs", "--request", "0123456789abcdef"])?;
    let note = String::from_utf8(output.stderr)?;
    assert_contains(&note, &["no worker has logs of request 0123456789abcdef"]);
    for path in ["/batch", "/async"] {
        let response = client.get(&format!("{path}?next&crash")).await?;
        assert_eq!(response.status, 500, "{path}");
        expect_crash_in_logs(&cluster, response.headers["x-request-id"].to_str()?).await?;
    }
    cluster.clean_up();
    Ok(())
}

/// Checks that the logs of a request show the end of its worker, and a command that shows the traceback.
async fn expect_crash_in_logs(cluster: &Cluster, id: &str) -> anyhow::Result<()> {
    let output = eventually("the agent has logged the crash", TIMEOUT, || async {
        let output = cluster.mosectl(&["logs", "--request", id]).ok()?;
        (!output.stdout.is_empty()).then_some(output)
    })
    .await?;
    let (lines, note) = (
        String::from_utf8(output.stdout)?,
        String::from_utf8(output.stderr)?,
    );
    assert!(
        lines.contains("* ended; restarts in") && lines.ends_with(&format!(" request_id={id}\n")),
        "{lines}"
    );
    let command = note.split('`').nth(1).unwrap_or_default();
    let args: Vec<_> = command.split(' ').skip(1).collect();
    let lines = String::from_utf8(cluster.mosectl(&args)?.stdout)?;
    assert!(lines.contains("Fatal Python error: Aborted"), "{note}{lines}");
    Ok(())
}
