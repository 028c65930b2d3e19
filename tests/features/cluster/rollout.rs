//! Tests pipeline operations under load. No request may fail, and each request must be served by a single revision.

use std::time::Duration;

use mosec_tests::{
    Client, Cluster, Load, Options, RunningLoad, assert_contains, eventually, service_manifest,
};
use serde_json::Value;

use crate::updates::check_revision;

/// Minimum number of requests at each gateway between two operations. `MOSEC_TEST_REQUESTS` overrides it.
const REQUESTS_PER_STEP: u64 = 150;
const TIMEOUT: Duration = Duration::from_secs(120);

/// A revision of the pipeline to deploy.
struct Update<'a> {
    /// Name of the revision, which the workers return.
    revision: &'a str,
    /// Duration of `forward` in the first stage, in seconds.
    duration: &'a str,
    /// Value of the manifest's key `rollout`.
    rollout: &'a str,
}

impl Update<'_> {
    fn manifest(&self) -> String {
        let Self {
            revision,
            duration,
            rollout,
        } = self;
        let settings = format!(
            "rollout: {rollout}
stages:
  - name: slow
    worker: revised:Slow
    replicas: 3
    max_batch_size: 8
    max_wait: 2ms
    timeout: 10s
    env: {{REVISION: {revision}, SECONDS: '{duration}'}}
  - name: last
    worker: revised:Last
    replicas: 2
    max_batch_size: 8
    max_wait: 1ms
    env: {{REVISION: {revision}}}
"
        );
        service_manifest("revised", &settings)
    }
}

/// Returns an update with a short `forward`.
fn fast_update<'a>(revision: &'a str, rollout: &'a str) -> Update<'a> {
    Update {
        revision,
        duration: "0.03",
        rollout,
    }
}

/// A cluster that serves requests at two gateways.
struct ClusterUnderLoad {
    cluster: Cluster,
    /// One load for each gateway.
    loads: Vec<RunningLoad>,
    requests_per_step: u64,
}

impl ClusterUnderLoad {
    async fn start() -> anyhow::Result<Self> {
        let cluster =
            Cluster::start(Options::default().with_gateways(2).with_agents(&["a", "b", "c"])).await?;
        cluster.deploy(&fast_update("r0", "{}").manifest())?;
        let load = |gateway| {
            Load {
                concurrency: 8,
                max_requests: 1_000_000,
                check_response: check_revision,
                ..Load::new(cluster.client(gateway), "/revised")
            }
            .start()
        };
        let loads = vec![load(0), load(1)];
        let requests_per_step = std::env::var("MOSEC_TEST_REQUESTS").ok();
        let requests_per_step = requests_per_step.map_or(Ok(REQUESTS_PER_STEP), |text| text.parse())?;
        let cluster = Self {
            cluster,
            loads,
            requests_per_step,
        };
        cluster.wait_for_requests().await?;
        Ok(cluster)
    }

    /// Waits until each gateway has received enough further requests.
    async fn wait_for_requests(&self) -> anyhow::Result<()> {
        let wait = |index: usize| self.loads[index].wait_for_requests(self.requests_per_step, 5 * TIMEOUT);
        tokio::try_join!(wait(0), wait(1)).map(drop)
    }

    /// Runs a `mosectl` command that must succeed. Returns its standard output.
    fn run_mosectl(&self, args: &[&str]) -> anyhow::Result<String> {
        self.cluster.run_mosectl(args)
    }

    /// Deploys an update. Returns the output and whether the command succeeded.
    fn deploy(&self, update: &Update<'_>) -> anyhow::Result<(String, bool)> {
        let file = self.cluster.write_manifest(&update.manifest())?;
        let output = self.cluster.mosectl(&["deploy", &file])?;
        let text = [output.stdout, output.stderr].concat();
        Ok((
            String::from_utf8_lossy(&text).into_owned(),
            output.status.success(),
        ))
    }

    fn clients(&self) -> [Client; 2] {
        [self.cluster.client(0), self.cluster.client(1)]
    }

    /// Sends a request with these headers. Returns the revision that served it.
    async fn serving_revision(client: &Client, headers: &[(&str, &str)]) -> anyhow::Result<String> {
        let body = "{\"id\": 0}".into();
        let response = client
            .send(hyper::Method::POST, "/revised", headers, body)
            .await?;
        let response = response.json()?;
        Ok(response["first"].as_str().unwrap_or_default().to_owned())
    }

    /// Waits until both gateways send all requests to this revision.
    async fn wait_until_served_by(&self, revision: &str) -> anyhow::Result<()> {
        for client in &self.clients() {
            eventually(revision, TIMEOUT, || async {
                for _ in 0..10 {
                    if Self::serving_revision(client, &[]).await.ok()? != revision {
                        return None;
                    }
                }
                Some(())
            })
            .await?;
        }
        Ok(())
    }

    /// Returns the rows of `mosectl rollout status`.
    fn revisions(&self) -> anyhow::Result<Vec<Value>> {
        let json = self.run_mosectl(&["rollout", "status", "revised", "--output", "json"])?;
        Ok(serde_json::from_str(&json)?)
    }

    /// Stops the load and the cluster. Returns the number of requests, all of which must have succeeded.
    async fn finish(self) -> anyhow::Result<u64> {
        let mut succeeded = 0;
        for load in self.loads {
            let report = load.stop_and_expect_success().await;
            succeeded += report.succeeded;
        }
        self.cluster.clean_up();
        Ok(succeeded)
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn deploy_command_does_not_wait_for_requests_to_a_canary() -> anyhow::Result<()> {
        let cluster = Cluster::start(Options::minimal()).await?;
        cluster.deploy(&fast_update("r0", "{}").manifest())?;
        let rollout = "{canary: {weight: 50%, auto_promote: true}, min_healthy_time: 1s, thresholds: {max_error_rate: 1%, min_requests: 20}}";
        let file = cluster.write_manifest(&fast_update("r1", rollout).manifest())?;
        let output = cluster.run_mosectl(&["deploy", &file])?;
        assert_contains(
            &output,
            &[
                "is a healthy canary with 50% of the requests\n",
                "promoted automatically after 20 requests (0 so far), if at most 1% of them fail\n",
            ],
        );
        let client = cluster.client(0);
        client.expect_success("/revised", 8, 60).await;
        eventually(
            "the canary is promoted after enough requests",
            TIMEOUT,
            || async {
                for _ in 0..20 {
                    if ClusterUnderLoad::serving_revision(&client, &[]).await.ok()? != "r1" {
                        return None;
                    }
                }
                Some(())
            },
        )
        .await?;
        cluster.clean_up();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_request_fails_during_pipeline_operations() -> anyhow::Result<()> {
        let cluster = ClusterUnderLoad::start().await?;

        eprintln!("rolling update");
        let (output, succeeded) = cluster.deploy(&fast_update("r1", "{max_parallel: 1}"))?;
        assert!(succeeded, "{output}");
        cluster.wait_until_served_by("r1").await?;
        cluster.wait_for_requests().await?;

        eprintln!("canary that is promoted");
        let canary = "{max_parallel: 1, min_healthy_time: 1s, canary: {weight: 20%, header: {name: X-Try, value: new}}}";
        let (output, succeeded) = cluster.deploy(&fast_update("r2", canary))?;
        assert!(
            succeeded && output.contains(" is a canary with 20% of the requests\n"),
            "{output}"
        );
        cluster.wait_for_requests().await?;
        for client in &cluster.clients() {
            let headers = [("x-try", "new")];
            eventually("the canary gets requests", TIMEOUT, || async {
                (ClusterUnderLoad::serving_revision(client, &headers).await.ok()? == "r2").then_some(())
            })
            .await?;
            for _ in 0..20 {
                assert_eq!(ClusterUnderLoad::serving_revision(client, &headers).await?, "r2");
            }
        }
        cluster.run_mosectl(&["rollout", "set-weight", "revised", "60%"])?;
        cluster.wait_for_requests().await?;
        let weights: Vec<_> = cluster
            .revisions()?
            .iter()
            .map(|row| row["weight"].clone())
            .collect();
        assert_eq!(weights, [40, 60]);
        let output = cluster.run_mosectl(&["rollout", "promote", "revised"])?;
        assert!(output.contains(" is serving\n"), "{output}");
        cluster.wait_until_served_by("r2").await?;
        cluster.wait_for_requests().await?;

        eprintln!("canary that is aborted because it is too slow");
        let slow = Update {
            revision: "r3",
            duration: "2",
            rollout: "{canary: {weight: 10%, auto_promote: true}, min_healthy_time: 1s, thresholds: {max_p99: 1s, min_requests: 20}}",
        };
        let (output, succeeded) = cluster.deploy(&slow)?;
        assert!(!succeeded, "{output}");
        assert!(
            output.contains("requests took longer than 1s, but max_p99 allows this only for 1%"),
            "{output}"
        );
        assert!(output.contains("keeps serving"), "{output}");
        cluster.wait_until_served_by("r2").await?;
        cluster.wait_for_requests().await?;

        eprintln!("rollback");
        cluster.run_mosectl(&["rollback", "revised"])?;
        cluster.wait_until_served_by("r1").await?;
        cluster.wait_for_requests().await?;
        // The second rollback returns to r2. The first rollout of r2 had a canary phase, which a rollback skips.
        let output = cluster.run_mosectl(&["rollback", "revised"])?;
        assert!(output.contains(" is serving\n"), "{output}");
        cluster.wait_until_served_by("r2").await?;
        cluster.wait_for_requests().await?;

        eprintln!("drain of a node");
        cluster.run_mosectl(&["node", "drain", "a"])?;
        let replicas_on_a = |rows: &[Value]| {
            let replicas = rows.iter().filter_map(|row| row["replicas"].as_array()).flatten();
            replicas.filter(|replica| replica["node"] == "a").count()
        };
        assert_eq!(replicas_on_a(&cluster.revisions()?), 0);
        cluster.wait_for_requests().await?;
        cluster.run_mosectl(&["node", "uncordon", "a"])?;

        eprintln!("scaling up and down");
        let output = cluster.run_mosectl(&["scale", "revised", "slow=5", "last=4"])?;
        assert_eq!(output, "revised: slow 5/5  last 4/4\n");
        assert!(
            replicas_on_a(&cluster.revisions()?) > 0,
            "the uncordoned node should get replicas again"
        );
        cluster.wait_for_requests().await?;
        let output = cluster.run_mosectl(&["scale", "revised", "slow=2", "last=1"])?;
        assert_eq!(output, "revised: slow 2/2  last 1/1\n");
        cluster.wait_for_requests().await?;

        let requests = cluster.finish().await?;
        eprintln!("all {requests} requests succeeded");
        Ok(())
    }
}
