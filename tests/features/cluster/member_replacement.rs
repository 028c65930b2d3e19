//! Replaces all control-plane members under load, one after another.

use mosec_tests::{Cluster, Options, TIMEOUT, assert_contains, eventually, service_manifest};
use serde_json::Value;

fn manifest(replicas: u32) -> String {
    let settings = format!(
        "stages:
  - {{name: first, worker: \"pair:First\", replicas: {replicas}}}
  - {{name: second, worker: \"pair:Second\", max_batch_size: 8, max_wait: 2ms}}
"
    );
    service_manifest("pair", &settings)
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn all_members_are_replaced_without_failed_requests() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Options::default().with_tokens("90d")).await?;
        cluster.deploy(&manifest(1))?;
        let load = cluster.client(0).start_load("/pair", 8);
        for (old, new) in [(1, 4), (2, 5), (3, 6)] {
            let member = cluster.join_member(new)?;
            let added = cluster.run_mosectl(&["cluster", "add", &member])?;
            assert!(added.starts_with(&format!("member {new} at ")), "{added}");
            // Remove the first member while it is down, and the others while they are running.
            if old == 1 {
                cluster.kill_member(old)?;
            }
            let removed = cluster.run_mosectl(&["cluster", "remove", &old.to_string()])?;
            assert!(
                removed.starts_with(&format!("member {old} is removed")),
                "{removed}"
            );
            if old == 1 {
                // A removed member that is started again must exit.
                cluster.start_member(old)?;
            }
            let log = cluster.wait_for_member_removal(old).await?;
            assert_contains(&log, &[&format!("member {old} was removed from the cluster")]);
        }
        // The last removed member may have been the leader, so an election may be in progress.
        eventually("the control plane is healthy", TIMEOUT, || async {
            let status = cluster.run_json("cluster status").ok()?;
            let members = status["members"].as_array()?.iter();
            let ids: Vec<_> = members.filter_map(|member| member["id"].as_u64()).collect();
            assert_eq!(ids, [4, 5, 6], "{status}");
            (status["failure_tolerance"] == 1 && status["notes"] == Value::Array(vec![])).then_some(())
        })
        .await?;

        // The flags of agents and gateways contain only removed members. They must have received the new addresses.
        cluster.deploy(&manifest(2))?;
        load.wait_for_requests(200, TIMEOUT).await?;
        load.stop_and_expect_success().await;
        // Members that joined later can also restart.
        cluster.kill_member(5)?;
        cluster.start_joined_member(5)?;
        cluster
            .wait_for_output("cluster status", "failure tolerance 1")
            .await?;
        cluster.clean_up();
        Ok(())
    }
}
