//! Tests of the metrics of control-plane members.

use std::time::Duration;

use mosec_types::PipelineName;
use mosec_types::WorkerState::{Ready, Starting};
use mosec_types::topology::NodeHealth::Up;
use mosec_types::topology::Phase;

use crate::agents::Agent;
use crate::harness::{Cluster, Watch, pipeline, wait_for, wait_until};

/// Waits until a member's metrics contain all these lines.
async fn wait_for_metrics(cluster: &Cluster, member: u64, lines: &[String]) {
    let has_all = |page: Vec<String>| lines.iter().all(|line| page.contains(line));
    wait_until(&format!("{lines:?}"), || has_all(cluster.metrics(member))).await;
}

fn lines(lines: &[&str]) -> Vec<String> {
    lines.iter().map(|&line| line.to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_leader_reports_the_state_of_the_cluster() {
    // The default interval. With a shorter one, a busy machine may cause another election, and the counters of the new
    // leader would start at zero.
    let heartbeat = Duration::from_millis(150);
    let mut cluster = Cluster::start_with(3, None, |config| config.raft.heartbeat = heartbeat).await;
    let client = cluster.client(&[1, 2, 3]);
    let mut watch = Watch::new(&client);
    let (a, b) = (Agent::start(&client, "a", 1), Agent::start(&client, "b", 1));
    watch.wait_for_node("a", |node| node.health == Up).await;
    watch.wait_for_node("b", |node| node.health == Up).await;
    let first = client.deploy(&pipeline("p", 2), None).await.unwrap();
    let placed = watch.wait_for_revision(first, |deployment| deployment.placements.len() == 2);
    let placed = placed.await;
    for (placement, state) in placed.placements.iter().zip([Ready, Starting]) {
        let agent = if placement.node.as_str() == "a" { &a } else { &b };
        agent.report(first, placement.replica.0, state, None);
    }
    let leader = cluster.leader().await;
    let followers = cluster.followers().await;
    let mut expected = lines(&[
        "leader 1",
        "leader_known 1",
        "members 3",
        "leases 2",
        "leases_lost_total 0",
        "pipelines 1",
        "nodes{state=\"up\"} 2",
        "nodes{state=\"down\"} 0",
        "replicas{state=\"ready\"} 1",
        "replicas{state=\"starting\"} 1",
        "replicas{state=\"unplaced\"} 0",
        "rollouts{state=\"starting\"} 1",
        "rollouts_finished_total{outcome=\"promoted\"} 0",
        "apply_lag_entries 0",
    ]);
    let lag = |member: &u64| format!("replication_lag_entries{{member=\"{member}\"}} 0");
    expected.extend(followers.iter().map(lag));
    wait_for_metrics(&cluster, leader, &expected).await;
    // The leader may have lost its majority for a moment, and then become leader twice.
    assert!(
        !cluster
            .metrics(leader)
            .contains(&"leaderships_total 0".to_owned())
    );
    for &follower in &followers {
        let page = cluster.metrics(follower);
        let is_cluster_metric = |line: &&String| {
            let names = ["nodes{", "replicas{", "rollouts{", "replication_lag_entries{"];
            names.iter().any(|name| line.starts_with(name))
        };
        assert_eq!(page.iter().find(is_cluster_metric), None, "{page:?}");
        let expected = lines(&[
            "leader 0",
            "leader_known 1",
            "leaderships_total 0",
            "members 3",
            "leases 0",
            "pipelines 0",
        ]);
        wait_for_metrics(&cluster, follower, &expected).await;
    }

    let second = client.deploy(&pipeline("p", 1), None).await.unwrap();
    watch
        .wait_for_revision(first, |deployment| {
            matches!(deployment.phase, Phase::Failed { .. })
        })
        .await;
    let placed = watch.wait_for_revision(second, |deployment| deployment.placements.len() == 1);
    let placed = placed.await;
    let agent = if placed.placements[0].node.as_str() == "a" {
        &a
    } else {
        &b
    };
    agent.report(second, 1, Ready, None);
    let expected = lines(&[
        "rollouts{state=\"serving\"} 1",
        "rollouts{state=\"starting\"} 0",
        "rollouts_finished_total{outcome=\"promoted\"} 1",
        "rollouts_finished_total{outcome=\"superseded\"} 1",
        "rollouts_finished_total{outcome=\"reverted\"} 0",
    ]);
    wait_for_metrics(&cluster, leader, &expected).await;

    b.stop().await;
    let expected = lines(&[
        "leases_lost_total 1",
        "nodes{state=\"down\"} 1",
        "nodes{state=\"up\"} 1",
    ]);
    wait_for_metrics(&cluster, leader, &expected).await;

    client.delete(&PipelineName::new("p").unwrap()).await.unwrap();
    wait_for_metrics(
        &cluster,
        leader,
        &lines(&["pipelines 0", "rollouts{state=\"serving\"} 0"]),
    )
    .await;

    cluster.remove_member(&client, followers[0]).await.unwrap();
    let removed_metric = lag(&followers[0]);
    wait_for("the metrics of two members", || async {
        let page = cluster.metrics(leader);
        (page.contains(&"members 2".to_owned()) && !page.contains(&removed_metric)).then_some(())
    })
    .await;
    cluster.wait_until_stopped(followers[0]).await;
    a.stop().await;
}
