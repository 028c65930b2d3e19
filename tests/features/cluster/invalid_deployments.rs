//! Tests deployments that cannot succeed. Each must fail within its timeout and report the cause, while the previous
//! revision keeps serving.

use std::time::{Duration, Instant};

use mosec_tests::{Cluster, Options, TIMEOUT, services};

/// Maximum number of lines of an error, so that it fits into a terminal.
const MAX_ERROR_LINES: usize = 40;
/// Enough time for three failed starts and the pauses between them.
const TIMEOUT_FOR_STARTS: Duration = Duration::from_secs(7);
/// Timeout of deployments that fail only because the timeout expires.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a manifest with one stage. `stage_settings`: additional lines of the manifest.
fn manifest(worker: &str, stage_settings: &str) -> String {
    format!(
        "pipeline: service
source: {}
timeout: 20s
stages:
  - name: only
    worker: failing_starts:{worker}
    timeout: 60s
{stage_settings}",
        services().display()
    )
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn failed_deployments_report_the_cause_within_their_timeout() -> anyhow::Result<()> {
        let cluster = Cluster::start(Options::minimal()).await?;
        cluster.deploy(&manifest("Echo", ""))?;
        let load = cluster.client(0).start_load("/inference", 2);
        let file = cluster.path("bad.yaml");
        for (worker, stage_settings, timeout, cause) in [
            ("KilledAtStart", "", TIMEOUT_FOR_STARTS, "killed by signal 9"),
            ("RaisesMemoryError", "", TIMEOUT_FOR_STARTS, "MemoryError"),
            (
                "HangsInWarmUp",
                "",
                SHORT_TIMEOUT,
                "stage only replica 1 on node a is starting",
            ),
            (
                "Echo",
                "    gpus: 8\n",
                SHORT_TIMEOUT,
                "stage only replica 1 cannot be placed: a has no GPU",
            ),
        ] {
            std::fs::write(&file, manifest(worker, stage_settings))?;
            let started = Instant::now();
            let seconds = format!("{}s", timeout.as_secs());
            let output = cluster.mosectl(&["deploy", "--timeout", &seconds, &file])?;
            let elapsed = started.elapsed();
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            assert_eq!(output.status.code(), Some(1), "{worker}: {stderr}");
            // `mosectl` inspects the code before the timeout starts.
            assert!(
                elapsed < timeout + Duration::from_secs(20),
                "{worker}: {elapsed:?}"
            );
            let error = &stderr[stderr.find("error: ").unwrap_or_default()..];
            assert!(error.contains(cause), "{worker}: {stderr}");
            assert!(error.contains("keeps serving"), "{worker}: {stderr}");
            assert!(error.lines().count() <= MAX_ERROR_LINES, "{worker}: {stderr}");
        }
        // `mosectl plan` reports the same problems immediately.
        for (stage_settings, cause) in [
            (
                "    replicas: 2\n    spread: {by: node, max: 1}\n",
                "a has node=a, where the spread limit of 1 is reached",
            ),
            (
                "    spread: {by: rack, max: 1}\n",
                "a has no label rack, which spread requires",
            ),
            (
                "  - {name: other, worker: 'failing_starts:Echo', anti_affinity: [only]}\n",
                "stage other replica 1 cannot be placed: a runs stage only, which anti_affinity excludes",
            ),
        ] {
            std::fs::write(&file, manifest("Echo", stage_settings))?;
            let output = cluster.mosectl(&["plan", "-f", &file])?;
            let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(1), "{text}");
            assert!(text.contains(cause), "{text}");
        }
        load.wait_for_requests(100, TIMEOUT).await?;
        let report = load.stop_and_expect_success().await;
        assert!(report.succeeded > 100);
        cluster.clean_up();
        Ok(())
    }
}
