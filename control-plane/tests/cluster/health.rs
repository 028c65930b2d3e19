//! Tests of a member's health check.

use crate::harness::{Cluster, wait_for, wait_until};

/// Waits until the health check and the metrics of a member say that it has lost its leader.
async fn wait_until_leaderless(cluster: &Cluster, member: u64) {
    let reason = wait_for("an unhealthy member", || async { cluster.health_problem(member) }).await;
    assert!(reason.starts_with("no leader for 1"), "{reason}");
    let is_unknown = || cluster.gauge(member, "leader_known") == 0.0;
    wait_until("the same state in its metrics", is_unknown).await;
}

async fn wait_until_all_healthy(cluster: &Cluster) {
    let is_healthy = |member| cluster.health_problem(member).is_none();
    let all_healthy = || cluster.members().into_iter().all(is_healthy);
    wait_until("three healthy members", all_healthy).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_unhealthy_without_a_majority() {
    let mut cluster = Cluster::start(3).await;
    wait_until_all_healthy(&cluster).await;
    let leader = cluster.leader().await;
    // The other members elect a new leader and stay healthy.
    cluster.stop(leader).await;
    let next = cluster.leader().await;
    let remaining = cluster.followers().await[0];
    assert_eq!(
        (cluster.health_problem(next), cluster.health_problem(remaining)),
        (None, None)
    );
    cluster.stop(next).await;
    wait_until_leaderless(&cluster, remaining).await;
    cluster.restart(leader).await;
    cluster.restart(next).await;
    wait_until_all_healthy(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_loses_its_majority_removes_the_cluster_metrics() {
    let mut cluster = Cluster::start(3).await;
    wait_until_all_healthy(&cluster).await;
    let leader = cluster.leader().await;
    let followers = cluster.followers().await;
    let shown_leader_metrics = |cluster: &Cluster| {
        let page = cluster.metrics(leader);
        let is_shown = |name| page.iter().any(|line: &String| line.starts_with(name));
        ["leader 1", "nodes{", "replication_lag_entries{"].map(is_shown)
    };
    wait_until("the cluster metrics", || {
        shown_leader_metrics(&cluster) == [true; 3]
    })
    .await;
    for &follower in &followers {
        cluster.stop(follower).await;
    }
    wait_until("the removal of the cluster metrics", || {
        shown_leader_metrics(&cluster) == [false; 3]
    })
    .await;
    assert_eq!(
        cluster.gauge(leader, "leader_known"),
        1.0,
        "the former leader must still count as known for a while"
    );
    wait_until_leaderless(&cluster, leader).await;
    for &follower in &followers {
        cluster.restart(follower).await;
    }
    wait_until_all_healthy(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_unhealthy_until_it_has_caught_up_and_knows_a_leader() {
    let mut cluster = Cluster::start(3).await;
    wait_until_all_healthy(&cluster).await;
    let follower = cluster.followers().await[0];
    let other = cluster.followers().await[1];
    let leader = cluster.leader().await;
    // A member that has lost its disk cannot catch up without the others.
    for member in [follower, other, leader] {
        cluster.stop(member).await;
    }
    cluster.delete_data(follower);
    cluster.restart(follower).await;
    let reason = cluster.health_problem(follower).unwrap();
    assert!(reason.starts_with("catching up"), "{reason}");
    // A member with its disk is in sync, but has no leader yet.
    cluster.restart(other).await;
    let reason = cluster.health_problem(other).unwrap();
    assert!(reason.starts_with("no leader found yet"), "{reason}");
    cluster.restart(leader).await;
    wait_until_all_healthy(&cluster).await;
}
