//! Tests the commands of a job that deploys each commit, using only exit codes and JSON.

use std::fs;
use std::path::Path;
use std::process::Command;

use mosec_tests::{Cluster, Options, TIMEOUT, binary, eventually, python};
use serde_json::{Value, json};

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

    let canary =
        "rollout:\n  min_healthy_time: 0s\n  canary: {replicas: 1, weight: 10%, auto_promote: false}\n";
    // The text and the settings of each commit, the exit code of `plan`, and the revisions after `deploy`.
    let commits = [
        ("one", "", 0, 1),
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
    cluster.clean_up();
    Ok(())
}

/// Runs a command of a shell with the environment of a CI job, and returns its exit code.
async fn run_shell(cluster: &Cluster, command: &str) -> anyhow::Result<Option<i32>> {
    let gateway = cluster.gateways[0].wait_for_log("http service is running", "address");
    let programs = binary("mosectl").with_file_name("");
    let mut shell = Command::new("sh");
    shell.args(["-ec", command]).current_dir(cluster.dir());
    shell
        .env("MOSEC_CONTROL_PLANE", cluster.member_address(1))
        .env("MOSEC_IDENTITY", cluster.path("operator-tests"))
        .env(
            "PATH",
            format!("{}:{}", programs.display(), std::env::var("PATH")?),
        )
        .env("MOSEC_PYTHON", python())
        .env("GATEWAY", format!("http://{}", gateway.await?))
        .env("no_proxy", "*")
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env(
            "EXAMPLE",
            concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/automation"),
        );
    Ok(shell.status()?.code())
}

/// Commits a change to the repository, and runs the script of `examples/automation` in a new clone.
async fn run_job(cluster: &Cluster, change: &str) -> anyhow::Result<Option<i32>> {
    let prepare = format!(
        "(cd repo; {change}; git add .; git -c user.name=ci -c user.email= commit -q --allow-empty -m change)
         rm -rf job-*; umask 0$(($$ % 8))7; git clone -q repo job-$$
         find job-* -exec touch -d @$$ {{}} +"
    );
    assert_eq!(run_shell(cluster, &prepare).await?, Some(0), "{change}");
    run_shell(
        cluster,
        "cd job-*; ./deploy.sh ./check.sh service/server.py --name words",
    )
    .await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn rollouts_report_json_and_repeats_keep_the_history() -> anyhow::Result<()> {
        let cluster = Cluster::start(Options::minimal()).await?;
        let run = |line: &str| cluster.run_json(line);
        let [one, two] = ["one", "two"].map(|text| check_out(&cluster, text, text, ""));
        let (one, two) = (one?, two?);
        let first = run(&format!("deploy {one}"))?;
        let expected = json!({
            "pipeline": "text", "revision": first["revision"], "changed": true, "outcome": "serving",
            "replaced": null, "reason": null, "routes": ["/text"], "models": [],
        });
        assert_eq!(first, expected);
        assert_eq!(run(&format!("deploy {two}"))?["replaced"], first["revision"]);
        for _ in 0..5 {
            run(&format!("deploy {two}"))?;
            run("rollout restart text")?;
        }
        run("rollback text")?;
        assert_eq!(run(&format!("deploy {two} --if-changed"))?["changed"], false);
        run(&format!("rollback text {}", first["revision"]))?;
        assert_eq!(run(&format!("deploy {one} --if-changed"))?["changed"], false);

        let scaled = run("scale text only=2")?;
        assert_eq!(
            scaled["stages"],
            json!([{"name": "only", "replicas": 2, "ready": 2}])
        );
        let plan = run(&format!("plan -f {one}"))?;
        assert_eq!(plan["changed"], true);
        assert_eq!(plan["changes"], json!(["~ stages.only.replicas: 2 -> 1"]));

        let settings = "rollout:\n  min_healthy_time: 0s\n  canary: {replicas: 1, weight: 10%}\n";
        let deploy_canary = format!("deploy {}", check_out(&cluster, "canary", "three", settings)?);
        let canary = run(&deploy_canary)?;
        assert_eq!(canary["outcome"], "canary");
        assert_eq!(run("rollout set-weight text 20%")?["weight"], 20);
        assert_eq!(run("rollout abort text")?["revision"], canary["revision"]);
        run(&deploy_canary)?;
        assert_eq!(run("rollout promote text")?["outcome"], "serving");
        cluster.clean_up();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn exit_codes_show_the_health_of_pipelines_and_nodes() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Options::minimal()).await?;
        deploy(&cluster, &check_out(&cluster, "one", "one", "")?)?;
        let wait_for = async |cluster: &Cluster, expected: [i32; 2]| {
            // Replicas move after the default `--node-grace` of 30 s.
            eventually(&format!("exit codes {expected:?}"), 2 * TIMEOUT, || async {
                let code = |args: &[&str]| cluster.mosectl(args).ok()?.status.code();
                let pipeline = code(&["rollout", "status", "text", "--exit-code"])?;
                ([pipeline, code(&["status", "--exit-code"])?] == expected).then_some(())
            })
            .await
        };
        wait_for(&cluster, [0, 0]).await?;
        cluster.kill_agent("a")?;
        wait_for(&cluster, [1, 1]).await?;
        // Scripts of earlier releases rely on the exit code 0 without the flag.
        cluster.run_json("status")?;
        cluster.run_json("rollout status text")?;
        cluster.join_agent("b")?;
        wait_for(&cluster, [0, 1]).await?;
        assert_eq!(cluster.run_json("node remove a")?["state"], "removed");
        wait_for(&cluster, [0, 0]).await?;
        cluster.clean_up();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_example_deploys_changes_and_undoes_bad_ones() -> anyhow::Result<()> {
        let cluster = Cluster::start(Options::minimal()).await?;
        let history = || {
            anyhow::Ok(serde_json::from_value::<Vec<Value>>(
                cluster.run_json("history words")?,
            )?)
        };
        // The length of the history, and the process IDs of the serving revision.
        let state = || {
            let status = cluster.status()?;
            let replicas = status.serving("words")["replicas"]
                .as_array()
                .into_iter()
                .flatten();
            let pids: Vec<_> = replicas.filter_map(|replica| replica["pid"].as_u64()).collect();
            anyhow::Ok((history()?.len(), pids))
        };
        let replace = |old: &str, new: &str| format!("sed -i 's/{old}/{new}/' service/server.py");
        run_shell(&cluster, r#"cp -R "$EXAMPLE" repo; git init -q -b main repo"#).await?;
        assert_eq!(run_job(&cluster, "true").await?, Some(0));
        let first = state()?;
        assert_eq!((first.0, first.1.len()), (1, 2));
        for job in 0..10 {
            let change = if job % 2 == 0 {
                "true"
            } else {
                "echo more >> README.md"
            };
            assert_eq!(
                (run_job(&cluster, change).await?, &state()?),
                (Some(0), &first),
                "job {job}"
            );
        }

        let good = replace("return {", r#"return {"version": 2, "#);
        assert_eq!(run_job(&cluster, &good).await?, Some(0));
        let expect_good = async || {
            let response = cluster.client(0).post("/inference", r#"{"text": "a b"}"#).await?;
            assert_eq!(response.json()?, json!({"version": 2, "words": 2}));
            anyhow::Ok(())
        };
        expect_good().await?;
        let second = state()?;
        assert_eq!(second.0, 2);

        // A check that fails without a change must not undo an earlier deployment.
        let failing = run_shell(
            &cluster,
            "cd job-*; ./deploy.sh false service/server.py --name words",
        );
        assert_eq!((failing.await?, &state()?), (Some(1), &second));

        // Only `deploy` would get this flag, so the rollback could reach another cluster.
        let command =
            "cd job-*; ./deploy.sh true service/server.py --name words --control-plane=$MOSEC_CONTROL_PLANE";
        assert_eq!(run_shell(&cluster, command).await?, Some(2));

        // Workers that cannot start do not affect the serving ones, and each job tries again.
        let cannot_start = replace("^class Count.*", r"&\n    def __init__(self): raise OSError");
        for (change, revisions) in [(cannot_start.as_str(), 3), ("true", 4)] {
            assert_eq!(run_job(&cluster, change).await?, Some(1));
            assert_eq!(state()?, (revisions, second.1.clone()));
        }
        assert_eq!(
            run_job(&cluster, "sed -i /OSError/d service/server.py").await?,
            Some(0)
        );
        assert_eq!(state()?, (4, second.1));

        // Workers that give wrong results are rolled back.
        assert_eq!(
            run_job(&cluster, &replace("split()", r#"split(",")"#)).await?,
            Some(1)
        );
        let records = history()?;
        assert_eq!(records.len(), 6);
        assert_eq!(records[5]["outcome"], "serving");
        assert_eq!(records[5]["rollback_of"], records[1]["revision"]);
        expect_good().await?;
        let restored = state()?;
        assert_eq!(
            run_job(&cluster, &replace(r#"split(",")"#, "split()")).await?,
            Some(0)
        );
        assert_eq!(state()?, restored, "the reverted commit equals the rollback");
        cluster.clean_up();
        Ok(())
    }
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
    wait_for_health(&cluster, 0).await?;
    cluster.clean_up();
    Ok(())
}
