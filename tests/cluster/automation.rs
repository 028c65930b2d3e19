//! Tests the commands of a job that deploys each commit, using only exit codes and JSON.

use std::fs;
use std::path::Path;

use mosec_tests::{Cluster, Options, TIMEOUT, eventually};
use serde_json::Value;

const SERVICE: &str = r#"
from pathlib import Path

from mosec import Worker


class Text(Worker):
    def forward(self, data):
        return Path("text.txt").read_text()
"#;

/// Writes a service to a new directory, like the checkout of a job. Returns the path of its manifest.
fn check_out(cluster: &Cluster, dir: &str, text: &str, settings: &str) -> anyhow::Result<String> {
    let dir = cluster.path(dir);
    let source = Path::new(&dir).join("service");
    fs::create_dir_all(&source)?;
    fs::write(source.join("service.py"), SERVICE)?;
    fs::write(source.join("text.txt"), text)?;
    let manifest = format!(
        "pipeline: text\nsource: service\nstages:\n  - name: only\n    worker: service:Text\nroutes:\n  - path: /text\n{settings}"
    );
    let file = format!("{dir}/pipeline.yaml");
    fs::write(&file, manifest)?;
    Ok(file)
}

fn plan(cluster: &Cluster, file: &str) -> anyhow::Result<Option<i32>> {
    let output = cluster.mosectl(&["plan", "-f", file, "--exit-code"])?;
    Ok(output.status.code())
}

/// Deploys the manifest if it has changed, and returns the number of revisions in the history.
fn deploy(cluster: &Cluster, file: &str) -> anyhow::Result<usize> {
    cluster.run_mosectl(&["deploy", file, "--if-changed"])?;
    let history = cluster.run_mosectl(&["history", "text", "-o", "json"])?;
    Ok(serde_json::from_str::<Vec<Value>>(&history)?.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_change_creates_a_revision() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    let first = check_out(&cluster, "first", "one", "")?;
    assert_eq!((plan(&cluster, &first)?, deploy(&cluster, &first)?), (Some(4), 1));
    let pid = || anyhow::Ok(cluster.status()?.workers("text", "only")[0].pid);
    let first_pid = pid()?;
    assert!(first_pid.is_some());
    for job in 0..10 {
        let same = check_out(&cluster, &format!("job-{job}"), "one", "")?;
        assert_eq!((plan(&cluster, &same)?, deploy(&cluster, &same)?), (Some(0), 1));
    }
    assert_eq!(pid()?, first_pid);

    let canary =
        "rollout:\n  min_healthy_time: 0s\n  canary: {replicas: 1, weight: 10%, auto_promote: false}\n";
    // The text and the settings of each commit, the exit code of `plan`, and the revisions after `deploy`.
    let commits = [
        ("two", "", 4, 2),
        ("two", "timeout: 7s\n", 4, 3),
        ("two", "timeout: 7000ms\n", 0, 3),
        ("three", canary, 4, 4),
        // The canary waits for its promotion, and is not replaced.
        ("three", canary, 0, 4),
        // This equals the serving revision, but must end the canary.
        ("two", "timeout: 7s\n", 4, 5),
    ];
    for (index, (text, settings, code, revisions)) in commits.into_iter().enumerate() {
        let file = check_out(&cluster, &format!("commit-{index}"), text, settings)?;
        let found = (plan(&cluster, &file)?, deploy(&cluster, &file)?);
        assert_eq!(found, (Some(code), revisions), "commit {index}");
    }
    Ok(())
}

/// Waits until `cluster status --exit-code` has this exit code, and its JSON agrees.
async fn wait_for_health(cluster: &Cluster, code: i32) -> anyhow::Result<()> {
    eventually(&format!("exit code {code}"), TIMEOUT, || async {
        let output = cluster
            .mosectl(&["cluster", "status", "--exit-code", "-o", "json"])
            .ok()?;
        let report: Value = serde_json::from_slice(&output.stdout).ok()?;
        (output.status.code() == Some(code) && report["healthy"] == (code == 0)).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_exit_code_shows_a_lost_majority() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    cluster.kill_member(1)?;
    wait_for_health(&cluster, 0).await?;
    cluster.kill_member(2)?;
    wait_for_health(&cluster, 1).await?;
    // Scripts of earlier releases rely on the exit code 0 without the flag.
    cluster.run_mosectl(&["cluster", "status"])?;
    cluster.start_member(2)?;
    wait_for_health(&cluster, 0).await
}
