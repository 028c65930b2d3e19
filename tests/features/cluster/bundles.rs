//! Tests that nodes get a service's code from the cluster and install its requirements.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use mosec_tests::{
    Client, Cluster, Options, RequestThreadTrace, TIMEOUT, assert_contains, eventually, python, wait_until,
};

/// A worker that returns the text of a file in its source directory, and a value from the package `required_thing` if it
/// is installed.
const SERVICE: &str = r#"
from pathlib import Path

from mosec import Worker

from parts import shout


class Text(Worker):
    def __init__(self):
        try:
            from required_thing import VALUE
        except ImportError:
            VALUE = None
        self.value = VALUE

    def forward(self, data):
        return {"text": shout(Path("text.txt").read_text()), "value": self.value}
"#;

fn write_service(dir: &Path, text: &str) -> anyhow::Result<()> {
    fs::create_dir_all(dir.join("parts"))?;
    fs::write(dir.join("service.py"), SERVICE)?;
    fs::write(
        dir.join("parts/__init__.py"),
        "def shout(text): return text.upper()\n",
    )?;
    fs::write(dir.join("text.txt"), text)?;
    Ok(())
}

/// `settings`: additional lines of the manifest.
fn manifest(dir: &Path, replicas: u32, settings: &str) -> String {
    format!(
        "pipeline: text\nsource: {}\ntimeout: 20s\n{settings}stages:\n  - name: only\n    worker: service:Text\n    replicas: {replicas}\n\
         routes:\n  - {{path: /text, stages: [only]}}\n",
        dir.display()
    )
}

async fn wait_for_text(client: &Client, text: &str) -> anyhow::Result<serde_json::Value> {
    eventually(text, TIMEOUT, || async {
        let response = client.post("/text", "{}").await.ok()?.json().ok()?;
        (response["text"] == text).then_some(response)
    })
    .await
}

/// Kills every worker and waits until all have restarted.
async fn restart_workers(cluster: &Cluster) -> anyhow::Result<()> {
    for worker in cluster.status()?.workers("text", "only") {
        mosec_tests::kill(worker.pid.unwrap_or_default())?;
    }
    cluster
        .wait_for_status("all workers have restarted", TIMEOUT, |status| {
            let workers = status.workers("text", "only");
            !workers.is_empty()
                && workers
                    .iter()
                    .all(|worker| worker.state == "ready" && worker.restarts > 0)
        })
        .await
        .map(drop)
}

/// Returns the number of bundles that a member stores.
fn bundle_count(cluster: &Cluster, member: u64) -> usize {
    let dir = cluster.dir().join(format!("data-{member}/bundles"));
    fs::read_dir(dir).map_or(0, Iterator::count)
}

#[tokio::test(flavor = "multi_thread")]
async fn deployed_service_does_not_need_its_source_directory() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::default().with_agents(&["a"])).await?;
    let dir = cluster.dir().join("service");
    write_service(&dir, "one")?;
    cluster.deploy(&manifest(&dir, 2, ""))?;
    let client = cluster.client(0);
    wait_for_text(&client, "ONE").await?;

    // A deployment succeeds while one member is down. This member copies the bundle after it restarts.
    let leader = cluster.leader()?;
    let stopped_member = if leader == 1 { 2 } else { 1 };
    // Wait until this member has the first bundle, because a deployment does not wait for slow members.
    wait_until("the member has the first bundle", TIMEOUT, || {
        bundle_count(&cluster, stopped_member) == 1
    })
    .await?;
    cluster.kill_member(stopped_member)?;
    fs::write(dir.join("text.txt"), "two")?;
    cluster.deploy(&manifest(&dir, 2, ""))?;
    wait_for_text(&client, "TWO").await?;
    assert_eq!(
        (
            bundle_count(&cluster, leader),
            bundle_count(&cluster, stopped_member)
        ),
        (2, 1)
    );
    cluster.start_member(stopped_member)?;
    wait_until("the restarted member has the bundle", TIMEOUT, || {
        bundle_count(&cluster, stopped_member) == 2
    })
    .await?;

    fs::remove_dir_all(&dir)?;
    restart_workers(&cluster).await?;
    wait_for_text(&client, "TWO").await?;

    // Roll back to the first bundle, which the new node b has never stored.
    cluster.join_agent("b")?;
    cluster.wait_for_nodes(2, TIMEOUT).await?;
    cluster.run_mosectl(&["rollback", "text"])?;
    wait_for_text(&client, "ONE").await?;
    let mut nodes: Vec<_> = cluster
        .status()?
        .workers("text", "only")
        .into_iter()
        .map(|worker| worker.node)
        .collect();
    nodes.sort();
    assert_eq!(nodes, ["a", "b"]);
    restart_workers(&cluster).await?;
    wait_for_text(&client, "ONE").await?;

    // If the control plane is down, an agent that restarts uses the code and environment on its disk.
    cluster.kill_members()?;
    cluster.kill_agent("b")?;
    cluster.kill_agent("a")?;
    cluster.start_agent("a")?;
    wait_for_text(&client, "ONE").await?;
    cluster.clean_up();
    Ok(())
}

/// Creates a wheel that contains the module `required_thing`.
fn create_wheel(dir: &Path) -> anyhow::Result<()> {
    let script = r#"
import sys, zipfile
name = "required_thing"
info = f"{name}-1.0.dist-info"
files = {
    f"{name}.py": "VALUE = 42\n",
    f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n",
    f"{info}/WHEEL": "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
}
files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in [*files, f"{info}/RECORD"])
with zipfile.ZipFile(f"{sys.argv[1]}/{name}-1.0-py3-none-any.whl", "w") as wheel:
    for file, text in files.items():
        wheel.writestr(file, text)
"#;
    let status = Command::new(python()).args(["-c", script]).arg(dir).status()?;
    anyhow::ensure!(status.success(), "creating the wheel failed");
    Ok(())
}

/// Returns the error of a command that must have failed.
fn error_of(output: &std::process::Output) -> String {
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{error}");
    error
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn requests_do_not_wait_for_the_disk_during_a_deployment() -> anyhow::Result<()> {
        let cluster = Cluster::start(Options::minimal()).await?;
        cluster.wait_for_nodes(1, TIMEOUT).await?;
        let mut traces = Vec::new();
        for process in [&cluster.agents["a"], &cluster.gateways[0]] {
            match RequestThreadTrace::attach(process, cluster.dir()).await {
                Ok(trace) => traces.push(trace),
                Err(error) => {
                    crate::skip::skip(&format!("{error:#}"));
                    return Ok(());
                }
            }
        }
        let dir = cluster.dir().join("service");
        write_service(&dir, "one")?;
        create_wheel(&dir)?;
        let requirements = "requirements: [--no-index, ./required_thing-1.0-py3-none-any.whl]\n";
        cluster.deploy(&manifest(&dir, 1, requirements))?;
        restart_workers(&cluster).await?;
        assert_eq!(wait_for_text(&cluster.client(0), "ONE").await?["value"], 42);
        for trace in traces {
            assert_eq!(trace.changes_below(cluster.dir()), [""; 0]);
        }
        cluster.clean_up();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn requirements_are_installed_or_the_revision_fails() -> anyhow::Result<()> {
        let cluster = Cluster::start(Options::minimal()).await?;
        let dir = cluster.dir().join("service");
        write_service(&dir, "one")?;
        cluster.deploy(&manifest(&dir, 2, ""))?;
        let client = cluster.client(0);
        assert_eq!(
            wait_for_text(&client, "ONE").await?["value"],
            serde_json::Value::Null
        );

        fs::write(dir.join("text.txt"), "two")?;
        let missing = manifest(&dir, 2, "requirements: [--no-index, no-such-thing==9.9]\n");
        let file = cluster.write_manifest(&missing)?;
        let started = Instant::now();
        let error = error_of(&cluster.mosectl(&["deploy", "--timeout", "60s", &file])?);
        assert!(started.elapsed() < Duration::from_secs(60));
        assert_contains(
            &error,
            &[
                "cannot install the requirements",
                "no-such-thing==9.9",
                "keeps serving",
            ],
        );
        wait_for_text(&client, "ONE").await?;

        create_wheel(cluster.dir())?;
        let requirements = format!(
            "# for tests\n--no-index\n--find-links {}\nrequired_thing==1.0\n",
            cluster.dir().display()
        );
        fs::write(dir.join("requirements.txt"), requirements)?;
        cluster.deploy(&manifest(&dir, 2, "requirements: requirements.txt\n"))?;
        assert_eq!(wait_for_text(&client, "TWO").await?["value"], 42);
        restart_workers(&cluster).await?;
        assert_eq!(wait_for_text(&client, "TWO").await?["value"], 42);
        let entries = fs::read_dir(cluster.dir().join("state-a/environments"))?.count();
        assert_eq!(
            entries, 2,
            "expected one environment for both replicas, and its marker file"
        );

        // A bundle with data that cannot be compressed exceeds the maximum size.
        let incompressible: Vec<u8> = (0..200_000u32)
            .flat_map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes())
            .collect();
        fs::write(dir.join("weights.bin"), incompressible)?;
        let file = cluster.write_manifest(&manifest(&dir, 1, ""))?;
        let deploy = ["deploy", "--max-bundle-size", "100KiB", &file];
        let error = error_of(&cluster.mosectl(&deploy)?);
        assert_contains(
            &error,
            &[
                "weights.bin (781.2 KiB)",
                "100.0 KiB",
                ".mosecignore",
                "--max-bundle-size",
            ],
        );
        fs::write(dir.join(".mosecignore"), "*.bin\n")?;
        cluster.run_mosectl(&deploy)?;

        fs::write(dir.join("text.txt"), "here")?;
        // Without a bundle, the worker reads the file in the source directory.
        cluster.run_mosectl(&["deploy", "--no-bundle", &file])?;
        wait_for_text(&client, "HERE").await?;
        fs::write(dir.join("text.txt"), "there")?;
        wait_for_text(&client, "THERE").await?;
        cluster.clean_up();
        Ok(())
    }
}
