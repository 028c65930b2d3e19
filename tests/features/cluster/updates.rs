//! Tests updates and rollbacks under load. No request may fail, and each request must be served by a single revision.

use mosec_tests::{Client, Cluster, Load, Options, RunningLoad, TIMEOUT, eventually, service_manifest};
use serde_json::Value;

/// `on_separate_agents`: whether each stage runs on its own agent. Otherwise, every agent runs both stages.
fn manifest(revision: u32, on_separate_agents: bool) -> String {
    let [first, last] = if on_separate_agents {
        ["node_selector: {zone: a}", "node_selector: {zone: b}"]
    } else {
        ["node_selector: {}"; 2]
    };
    let settings = format!(
        "stages:
  - name: slow
    worker: revised:Slow
    replicas: 2
    max_batch_size: 4
    max_wait: 5ms
    env: {{REVISION: r{revision}}}
    {first}
  - name: last
    worker: revised:Last
    replicas: 2
    max_batch_size: 8
    max_wait: 1ms
    env: {{REVISION: r{revision}}}
    {last}
"
    );
    service_manifest("revised", &settings)
}

pub(crate) fn check_revision(response: &Value) -> Result<(), String> {
    if response["first"] == response["last"] && response["first"].is_string() {
        Ok(())
    } else {
        Err(format!("served by two revisions: {response}"))
    }
}

pub(crate) async fn wait_until_served_by(client: &Client, revision: &str) -> anyhow::Result<()> {
    eventually(revision, TIMEOUT, || async {
        let response = client.post("/revised", "{\"id\": 0}").await.ok()?.json().ok()?;
        (response["first"] == revision).then_some(())
    })
    .await
}

fn start_load(client: &Client) -> RunningLoad {
    Load {
        concurrency: 24,
        check_response: check_revision,
        ..Load::new(client.clone(), "/revised")
    }
    .start()
}

async fn update_under_load(on_separate_agents: bool) -> anyhow::Result<()> {
    const UPDATES: u32 = 4;
    let cluster = Cluster::start(Options::default()).await?;
    cluster.deploy(&manifest(0, on_separate_agents))?;
    let client = cluster.client(0);
    let load = start_load(&client);
    for revision in 1..=UPDATES {
        load.wait_for_requests(48, TIMEOUT).await?;
        cluster.deploy(&manifest(revision, on_separate_agents))?;
    }
    wait_until_served_by(&client, &format!("r{UPDATES}")).await?;
    load.stop_and_expect_success().await;
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_during_updates_if_stages_run_on_different_agents() -> anyhow::Result<()> {
    update_under_load(true).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn no_request_fails_during_updates_if_every_agent_runs_all_stages() -> anyhow::Result<()> {
        update_under_load(false).await
    }
}

/// Returns one column of `mosectl history --output json`.
fn history_column(cluster: &Cluster, key: &str) -> anyhow::Result<Vec<Value>> {
    let records = cluster.run_mosectl(&["history", "revised", "--output", "json"])?;
    let records: Vec<Value> = serde_json::from_str(&records)?;
    Ok(records.into_iter().map(|record| record[key].clone()).collect())
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn no_request_fails_during_rollbacks() -> anyhow::Result<()> {
        let cluster = Cluster::start(Options::default()).await?;
        for revision in 0..3 {
            cluster.deploy(&manifest(revision, true))?;
        }
        let client = cluster.client(0);
        wait_until_served_by(&client, "r2").await?;
        let revisions = history_column(&cluster, "revision")?;
        assert_eq!(
            history_column(&cluster, "outcome")?,
            ["replaced", "replaced", "serving"]
        );
        assert_eq!(history_column(&cluster, "by")?, ["tests"; 3]);

        let load = start_load(&client);
        load.wait_for_requests(48, TIMEOUT).await?;
        let output = cluster.run_mosectl(&["rollback", "revised"])?;
        assert!(output.contains(" is serving\n"), "{output}");
        wait_until_served_by(&client, "r1").await?;
        load.wait_for_requests(48, TIMEOUT).await?;
        // Roll back to the first revision by its number.
        let first = revisions[0].to_string();
        cluster.run_mosectl(&["rollback", "revised", &first])?;
        wait_until_served_by(&client, "r0").await?;
        load.stop_and_expect_success().await;

        let rollbacks: Vec<_> = history_column(&cluster, "rollback_of")?
            .into_iter()
            .skip(3)
            .collect();
        assert_eq!(rollbacks, [revisions[1].clone(), revisions[0].clone()]);
        for (args, reason) in [
            (
                ["rollback", "revised", "1"],
                "revision 1 of pipeline revised is not in its history: choose one of ",
            ),
            (["rollback", "other", "1"], "there is no pipeline other"),
        ] {
            let output = cluster.mosectl(&args)?;
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(
                output.status.code() == Some(1) && error.contains(reason),
                "{error}"
            );
        }
        cluster.clean_up();
        Ok(())
    }
}
