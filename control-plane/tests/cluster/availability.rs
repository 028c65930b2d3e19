//! Tests of writes and watch streams while members stop and restart.

use std::time::{Duration, Instant};

use mosec_api::{ClientConfig, ControlClient, ControlError};
use mosec_control_plane::{Config, ControlPlane};
use mosec_telemetry::MetricsRegistry;
use mosec_types::spec::MAX_CLUSTER_REQUEST_BYTES;
use mosec_types::topology::Phase;
use mosec_types::{PipelineName, Topology};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::harness::{Cluster, TIMEOUT, Watch, connect, deploy_request, pipeline, wait_for, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn writes_survive_restarts_of_the_leader_and_of_all_members() {
    let mut cluster = Cluster::start(3).await;
    let followers = cluster.followers().await;
    let mut watch = Watch::new(&cluster.client(&followers[1..]));
    let first = cluster
        .client(&followers[..1])
        .deploy(&pipeline("first", 1), None)
        .await
        .unwrap();
    let deployment = watch.wait_for_revision(first, |_| true).await;
    assert_eq!(
        (deployment.phase, &*deployment.spec),
        (Phase::Starting, &pipeline("first", 1))
    );

    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let started = Instant::now();
    let client = cluster.client(&[1, 2, 3]);
    let second = client.deploy(&pipeline("second", 1), None).await.unwrap();
    println!("writes resumed after {:?}", started.elapsed());
    assert!(second > first);
    watch.wait_for_revision(second, |_| true).await;

    for member in cluster.members() {
        cluster.stop(member).await;
    }
    for member in 1..=3 {
        cluster.restart(member).await;
    }
    let status = client.status().await.unwrap();
    let revisions: Vec<_> = status
        .deployments
        .iter()
        .map(|d| d.deployment.as_ref().unwrap().revision)
        .collect();
    assert_eq!(revisions, [first.0, second.0]);
    assert_eq!((status.members.len(), status.cluster_id.as_str()), (3, "test"));
    client.delete(&PipelineName::new("first").unwrap()).await.unwrap();
    watch.wait_for_deployments(1).await;
    for member in cluster.members() {
        let mut member_watch = Watch::new(&cluster.client(&[member]));
        member_watch.wait_for_deployments(1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_include_the_response_of_a_member_without_a_leader() {
    let mut cluster = Cluster::start(3).await;
    // A leader without a majority responds differently.
    let (leader, followers) = (cluster.leader().await, cluster.followers().await);
    let members = [followers[0], leader, followers[1]];
    for &member in &members[..2] {
        cluster.stop(member).await;
    }
    let endpoints = members.map(|member| cluster.address(member).to_string());
    let client = connect(endpoints.to_vec(), None, Duration::from_millis(500));
    let wanted = format!("{} responded: no leader is known", endpoints[2]);
    let has_response_of_member = || async {
        match client.status().await {
            Err(ControlError::Unavailable {
                reason, has_response, ..
            }) => (has_response && reason.contains(&wanted)).then_some(()),
            _ => None,
        }
    };
    wait_for(
        "an error with the response of the remaining member",
        has_response_of_member,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_with_a_too_large_request_limit_is_rejected() {
    let cluster = Cluster::start(1).await;
    let mut spec = pipeline("p", 1);
    spec.max_request_bytes = MAX_CLUSTER_REQUEST_BYTES + 1;
    let leader = cluster.leader().await;
    let error = cluster.deploy_once(leader, &spec, 1).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    assert!(
        error
            .message()
            .starts_with("max_request_bytes: expected at most 1 GiB")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn repeating_a_deploy_request_creates_one_revision() {
    let cluster = Cluster::start(3).await;
    cluster.leader().await;
    let mut revisions = Vec::new();
    for member in [1, 2, 3, 1] {
        let deploy = || async {
            let reply = cluster.deploy_once(member, &pipeline("p", 1), 1).await;
            match reply {
                Ok(revision) => Some(revision),
                // A follower may not know the leader yet.
                Err(status) if status.code() == Code::Unavailable => None,
                Err(status) => panic!("{status}"),
            }
        };
        revisions.push(wait_for("a response", deploy).await);
    }
    revisions.dedup();
    assert_eq!(revisions.len(), 1);
    assert_eq!(cluster.client(&[2]).status().await.unwrap().deployments.len(), 1);
    let leader = cluster.leader().await;
    let next = cluster.deploy_once(leader, &pipeline("p", 1), 2).await.unwrap();
    assert!(next > revisions[0]);
    let leader = cluster.leader().await;
    let stale = cluster
        .deploy_once(leader, &pipeline("p", 1), 1)
        .await
        .unwrap_err();
    assert_eq!(stale.code(), Code::Aborted);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_rejected_without_a_majority() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client(&[1, 2, 3]);
    let revision = client.deploy(&pipeline("p", 1), None).await.unwrap();
    for member in cluster.followers().await {
        cluster.stop(member).await;
    }
    let remaining = cluster.members()[0];
    let error = cluster
        .deploy_once(remaining, &pipeline("q", 1), 1)
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error}");
    // The remaining member still sends the topology that it knows.
    let mut watch = Watch::new(&cluster.client(&[remaining]));
    watch.wait_for_revision(revision, |_| true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_without_a_disk_catches_up_from_the_log() {
    check_catch_up_after_disk_loss(2000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_without_a_disk_catches_up_from_a_snapshot() {
    check_catch_up_after_disk_loss(10).await;
}

/// Checks that a member with an empty disk catches up. With `snapshot_every` at 10, the log no longer contains the
/// entries that it needs.
async fn check_catch_up_after_disk_loss(snapshot_every: u64) {
    let mut cluster =
        Cluster::start_with(3, None, |config| config.raft.snapshot_every = snapshot_every).await;
    let client = cluster.client(&[1, 2, 3]);
    client.deploy(&pipeline("kept", 1), None).await.unwrap();
    let follower = cluster.followers().await[0];
    cluster.stop(follower).await;
    cluster.delete_data(follower);
    for round in 0..30 {
        client
            .deploy(&pipeline(&format!("p{}", round % 3), 1), None)
            .await
            .unwrap();
    }
    cluster.restart(follower).await;
    let status = client.status().await.unwrap();
    let mut watch = Watch::new(&cluster.client(&[follower]));
    let topology = watch
        .wait_for_topology("the current state", |topology| topology.version >= status.version)
        .await;
    assert_eq!(topology.deployments.len(), status.deployments.len());
    wait_until("the vote of the member", || {
        cluster.health_problem(follower).is_none()
    })
    .await;
    // The member counts towards a majority again.
    let other = cluster
        .members()
        .into_iter()
        .find(|&member| member != follower)
        .unwrap();
    cluster.stop(other).await;
    client.deploy(&pipeline("after", 1), None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_with_a_later_version_gets_the_current_topology() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client(&[1]);
    let revision = client.deploy(&pipeline("p", 1), None).await.unwrap();
    let later = Topology {
        version: 1_000_000,
        ..Default::default()
    };
    let mut watch = Watch::start(&client, later);
    watch.wait_for_revision(revision, |_| true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_rejected_with_a_reason() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client(&cluster.followers().await);
    let rejection = |result: Result<_, ControlError>| match result {
        Err(ControlError::Rejected { code, message }) => (code, message),
        other => panic!("{other:?}"),
    };
    let mut no_stage = pipeline("p", 1);
    no_stage.stages.clear();
    assert_eq!(
        rejection(client.deploy(&no_stage, None).await),
        (
            Code::InvalidArgument,
            "stages: expected 1 to 256 stages, found 0".into()
        )
    );
    let too_many_replicas = rejection(
        client
            .deploy(&pipeline("p", 4096), None)
            .await
            .and(client.deploy(&pipeline_with_too_many_replicas(), None).await),
    );
    assert_eq!(
        too_many_replicas.1,
        "stages: expected at most 4096 replicas in total, found 8192"
    );
    let mut large = pipeline("p", 1);
    large.source.argv = vec!["x".repeat(70_000)];
    let (code, message) = rejection(client.deploy(&large, None).await);
    assert!(
        code == Code::InvalidArgument && message.contains("bytes, but the maximum is 65000"),
        "{message}"
    );
    let mut conflicting = pipeline("q", 1);
    conflicting.routes[0].path = "/p".into();
    let path_conflict = rejection(client.deploy(&conflicting, None).await);
    assert_eq!(
        path_conflict,
        (
            Code::FailedPrecondition,
            "path \"/p\" is already used by pipeline p".into()
        )
    );
    // A plan is rejected for the same reasons as a deployment.
    let planned = client.plan(&conflicting).await.map(|_| mosec_types::Revision(0));
    assert_eq!(rejection(planned), path_conflict);
    let unknown = client
        .delete(&PipelineName::new("x").unwrap())
        .await
        .map(|()| mosec_types::Revision(0));
    assert_eq!(
        rejection(unknown),
        (Code::NotFound, "there is no pipeline x".into())
    );
}

fn pipeline_with_too_many_replicas() -> mosec_types::PipelineSpec {
    let mut spec = pipeline("p", 4096);
    spec.stages.push(mosec_types::StageSpec {
        name: "More".into(),
        ..spec.stages[0].clone()
    });
    spec
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_needs_no_data_directory_peers_or_fixed_port() {
    let (metrics, stop) = (MetricsRegistry::default(), CancellationToken::new());
    let node = ControlPlane::build(Config::single("single"), &metrics)
        .await
        .unwrap();
    let address = node.local_addr().to_string();
    let running = tokio::spawn(node.run(stop.clone()));
    let config = ClientConfig::new(vec![address], None);
    let client = ControlClient::new(config).unwrap();
    client.deploy(&pipeline("p", 1), None).await.unwrap();
    // An open stream does not delay the shutdown.
    let mut watch = Watch::new(&client);
    watch.wait_for_deployments(1).await;
    stop.cancel();
    tokio::time::timeout(TIMEOUT, running)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_deployments_of_one_change_create_one_revision() {
    let cluster = Cluster::start(1).await;
    let (leader, spec) = (cluster.leader().await, pipeline("p", 1));
    let deploy = async |_| {
        cluster
            .client(&[leader])
            .deploy_with(&spec, None, true)
            .await
            .unwrap()
    };
    let responses = futures_util::future::join_all((0..8).map(deploy)).await;
    assert_eq!(responses.iter().filter(|it| !it.is_unchanged).count(), 1);
    assert!(responses.iter().all(|it| it.revision == responses[0].revision));

    // A client that has lost the response still learns that it has made the change.
    let mut request = deploy_request(&pipeline("p", 2), 1);
    request.if_changed = true;
    for _ in 0..2 {
        let response = cluster.service(leader, None).deploy(request.clone()).await;
        assert!(!response.unwrap().into_inner().is_unchanged);
    }
}
