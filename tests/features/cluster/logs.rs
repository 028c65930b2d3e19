//! Tests that worker logs can be read through any member, even after a worker or a member has crashed.

use std::time::Duration;

use bytes::Bytes;
use mosec_tests::{
    Cluster, Daemon, Options, TIMEOUT, assert_contains, binary, eventually, services, wait_until,
};
use serde_json::{Value, json};

fn manifest(worker: &str) -> String {
    format!(
        "pipeline: logging
source: {}
timeout: 20s
stages:
  - {{name: only, worker: \"{worker}\", node_selector: {{zone: a}}, attempts: 1}}
",
        services().display()
    )
}

/// Makes the worker print a text, and then crash if `crash` is set. Returns whether the request succeeded.
async fn print_text(cluster: &Cluster, text: &str, crash: bool) -> anyhow::Result<bool> {
    let body = Bytes::from(json!({"text": text, "crash": crash}).to_string());
    Ok(cluster.client(0).post("/inference", body).await?.status == 200)
}

/// Returns standard output and standard error of `mosectl logs`.
fn fetch_logs(cluster: &Cluster, args: &[&str]) -> anyhow::Result<(String, String)> {
    let args: Vec<_> = ["logs", "logging"].iter().chain(args).copied().collect();
    let output = cluster.mosectl(&args)?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    anyhow::ensure!(output.status.success(), "{args:?}: {stderr}");
    Ok((String::from_utf8(output.stdout)?, stderr))
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_logs_are_available_after_crashes_of_the_worker_and_the_leader() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    cluster.deploy(&manifest("logging_worker:LoggingWorker"))?;
    assert!(print_text(&cluster, "one", false).await?);
    assert!(
        !print_text(&cluster, "two", true).await?,
        "the worker should crash"
    );
    cluster
        .wait_for_status("the worker has restarted", TIMEOUT, |status| {
            let workers = status.workers("logging", "only");
            workers
                .iter()
                .any(|worker| worker.state == "ready" && worker.restarts == 1)
        })
        .await?;

    let (unchanged, hint) = fetch_logs(&cluster, &[])?;
    assert_contains(&unchanged, &["| {\"timestamp\""]);
    assert_eq!(hint.matches("`--output text`").count(), 1, "{hint}");
    let (text, stderr) = fetch_logs(&cluster, &["--output=text"])?;
    assert!(text.contains("INFO mosec::") && !text.contains("| {"), "{text}");
    let mut position = 0;
    for expected in [
        "* started as process",
        "| loading a model",
        "| received one",
        "| received two",
        "* ended; restarts in",
        "killed by signal 9",
        "* started as process",
        "| loading a model",
    ] {
        let offset = text[position..].find(expected);
        position +=
            offset.unwrap_or_else(|| panic!("{expected:?} is missing after byte {position}:\n{text}"));
    }
    // The position of these lines may vary, because they arrive through other pipes.
    assert_contains(&text, &["| simulated crash", "* ready after"]);
    assert!(text.lines().all(|line| line.starts_with("only/1@a r")), "{text}");
    assert_eq!(stderr, "", "all nodes should respond");
    // The agent's own log also contains prints and the records of loggers, with the names of their worker.
    let (log, revision) = (cluster.agents["a"].log(), cluster.newest_revision("logging")?);
    let records: Vec<Value> = log.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    for (message, target) in [
        ("received one", "worker::stdout"),
        ("simulated crash", "worker::stderr"),
        ("connected to the node agent", "mosec::runner.py:main"),
    ] {
        let has_message = |record: &&Value| record["fields"]["message"].to_string().contains(message);
        let record = records.iter().find(has_message).expect(message);
        let names = ["pipeline", "revision", "stage", "replica", "node"].map(|name| &record["fields"][name]);
        assert_eq!(
            json!(names),
            json!(["logging", revision.to_string(), "only", "1", "a"])
        );
        assert_eq!(record["target"], target);
    }

    // Every member returns the logs, not only the leader.
    for id in 1..=3 {
        let flags = cluster.connection_flags(id);
        let (text, _) = fetch_logs(&cluster, &[&flags[0], &flags[1], "--tail=1", "--output=json"])?;
        let line: Value = serde_json::from_str(text.trim())?;
        assert_eq!(
            (&line["node"], &line["stage"], &line["replica"]),
            (&json!("a"), &json!("only"), &json!(1)),
            "{line}"
        );
    }
    for (args, error) in [
        (
            ["--stage", "other"],
            "pipeline logging has no stage other: choose one of only",
        ),
        (["--node", "c"], "there is no node c"),
    ] {
        let stderr = fetch_logs(&cluster, &args).unwrap_err().to_string();
        assert!(stderr.contains(error), "{stderr}");
    }

    // `mosectl logs --follow` prints each new line exactly once, even if the leader changes.
    let mut args = vec![
        "logs".into(),
        "logging".into(),
        "--follow".into(),
        "--tail=0".into(),
    ];
    let leader = cluster.leader()?;
    let other_member = (1..=3)
        .find(|&id| id != leader)
        .expect("there should be another member");
    let [control_plane, identity] = cluster.connection_flags(other_member);
    let leader_address = cluster.member_address(leader);
    args.extend([format!("{control_plane},{leader_address}"), identity]);
    let follow = Daemon::start("follow", cluster.dir(), &binary("mosectl"), &args)?;
    let mut number = 0;
    eventually("`mosectl logs --follow` prints a new line", TIMEOUT, || {
        number += 1;
        let (text, cluster, follow) = (format!("new-{number}"), &cluster, &follow);
        async move {
            print_text(cluster, &text, false).await.ok()?;
            tokio::time::sleep(Duration::from_millis(200)).await;
            follow.log().contains("| received new-").then_some(())
        }
    })
    .await?;
    cluster.kill_member(leader)?;
    // Print these lines while there is no leader.
    let lines = ["between", "different", "leaders"];
    for line in lines {
        assert!(print_text(&cluster, line, false).await?);
    }
    wait_until("the last of these lines appears", TIMEOUT, || {
        follow.log().contains("| received leaders\n")
    })
    .await?;
    let log = follow.log();
    for line in lines {
        assert_eq!(
            log.matches(&format!("| received {line}\n")).count(),
            1,
            "{line}: {log}"
        );
    }
    drop(follow);

    // If an agent is down, the command names its node and prints the logs of the other nodes.
    cluster.kill_agent("b")?;
    let (text, stderr) = fetch_logs(&cluster, &["--tail=5"])?;
    assert!(text.contains("| received leaders"), "{text}");
    assert!(stderr.contains("node b did not respond within 5s"), "{stderr}");
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_logs_of_a_failed_deployment_are_available() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal().with_gateways(0)).await?;
    let file = cluster.write_manifest(&manifest("failing_starts:RaisesMemoryError"))?;
    let output = cluster.mosectl(&["deploy", "--timeout", "20s", &file])?;
    assert_eq!(output.status.code(), Some(1));
    cluster
        .wait_for_status("all workers have stopped", TIMEOUT, |status| {
            status.has_no_workers()
        })
        .await?;
    // The agent may still be stopping the worker, because the leader removes the replica from the status first.
    let text = cluster
        .wait_for_output("logs logging --tail=all", "* stopped as requested")
        .await?;
    assert!(text.contains("* MemoryError"), "{text}");
    cluster.clean_up();
    Ok(())
}
