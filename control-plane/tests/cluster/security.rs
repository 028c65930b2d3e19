//! Tests of authentication, and of the permissions of roles.

use std::time::{Duration, SystemTime};

use mosec_api::proto::control_plane_client::ControlPlaneClient;
use mosec_api::raft::raft_client::RaftClient;
use mosec_api::raft::{Addressing, RaftRequest};
use mosec_api::{ControlError, endpoint, proto};
use mosec_tls::{ClusterCa, Fingerprint, Identity, Role, Validity};
use mosec_types::PipelineName;
use tonic::Code;

use crate::harness::{Cluster, Watch, connect, deploy_request, pipeline, register_request, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn gateways_and_agents_cannot_deploy_or_register_other_nodes() {
    let cluster = Cluster::start_secure(3).await;
    let admin = cluster.client(&cluster.followers().await);
    let revision = admin.deploy(&pipeline("p", 1), None).await.unwrap();
    let (gateway, agent) = (cluster.issue(Role::Gateway, "g"), cluster.issue(Role::Agent, "a"));
    let member = cluster.leader().await;
    for identity in [&gateway, &agent] {
        let mut watch = Watch::new(&cluster.client_as(&[member], Some(identity.clone())));
        watch.wait_for_revision(revision, |_| true).await;
        let error = cluster
            .service(member, Some(identity))
            .deploy(deploy_request(&pipeline("q", 1), 1))
            .await
            .unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied);
    }
    let register = |identity: &Identity, id: &str| {
        let request = register_request(id);
        let mut service = cluster.service(member, Some(identity));
        async move { service.register_node(request).await }
    };
    register(&agent, "a").await.unwrap();
    let other = register(&agent, "b").await.unwrap_err();
    assert_eq!(
        (other.code(), other.message()),
        (Code::PermissionDenied, "node a may not act for node b")
    );
    assert_eq!(
        register(&gateway, "g").await.unwrap_err().code(),
        Code::PermissionDenied
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_with_certificates_of_another_ca_are_rejected() {
    let cluster = Cluster::start_secure(1).await;
    cluster.leader().await;
    let foreign = ClusterCa::create().unwrap().issue(Role::Admin, "eve").unwrap();
    // This identity trusts the cluster's CA, but has a certificate of another one.
    let cluster_ca = cluster.ca.as_ref().unwrap();
    let disguised = Identity::from_pem(cluster_ca.ca_pem(), foreign.cert_pem(), foreign.key_pem()).unwrap();
    for identity in [None, Some(&foreign), Some(&disguised)] {
        let result = cluster.service(1, identity).status(proto::StatusRequest {}).await;
        assert!(result.is_err(), "{result:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_messages_for_another_member_or_cluster_are_rejected() {
    let cluster = Cluster::start_secure(1).await;
    let issue = |role| cluster.issue(role, "x");
    let vote = |role, cluster_id: &str, to| {
        let channel = endpoint::channel(&cluster.address(1).to_string(), Some(&issue(role))).unwrap();
        let addressing = Addressing {
            cluster_id: cluster_id.into(),
            from: 9,
            to,
            ..Default::default()
        };
        let request = RaftRequest {
            addressing: Some(addressing),
            payload: Default::default(),
        };
        async move { RaftClient::new(channel).vote(request).await.unwrap_err() }
    };
    let cases = [
        (
            Role::Admin,
            "test",
            1,
            Code::PermissionDenied,
            "admin/x may not call Vote: its role is admin, expected control-plane",
        ),
        (
            Role::ControlPlane,
            "prod",
            1,
            Code::FailedPrecondition,
            "the message is for cluster \"prod\", but this is cluster \"test\"",
        ),
        (
            Role::ControlPlane,
            "test",
            2,
            Code::FailedPrecondition,
            "the message is for member 2, but this is member 1",
        ),
        (
            Role::ControlPlane,
            "test",
            1,
            Code::InvalidArgument,
            "payload: the record is truncated: it ends after 0 bytes",
        ),
    ];
    for (role, cluster_id, to, code, message) in cases {
        let status = vote(role, cluster_id, to).await;
        assert_eq!((status.code(), status.message()), (code, message));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_can_only_do_what_their_role_allows() {
    let cluster = Cluster::start_secure(3).await;
    // Use members that forward calls. They check the caller's role before they call the leader with their own
    // certificate.
    let members = cluster.followers().await;
    let client = |role, name| cluster.client_as(&members, Some(cluster.issue(role, name)));
    let viewer = client(Role::Viewer, "vera");
    let deployer = client(Role::Deployer, "dora");
    let admin = client(Role::Admin, "ada");
    deployer.deploy(&pipeline("p", 1), None).await.unwrap();
    let name = PipelineName::new("p").unwrap();
    for user in [&viewer, &deployer, &admin] {
        assert_eq!(user.status().await.unwrap().deployments.len(), 1);
        assert_eq!(user.history(&name).await.unwrap()[0].by, "dora");
    }
    let error = viewer.delete(&name).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "viewer/vera may not run `mosectl delete`: its role is viewer, expected deployer or admin"
    );
    admin.delete(&name).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_require_a_certificate() {
    let cluster = Cluster::start_secure(1).await;
    cluster.leader().await;
    let fingerprint = Fingerprint::of_pem(cluster.ca.as_ref().unwrap().ca_pem()).unwrap();
    let channel = endpoint::joining_channel(
        &cluster.address(1).to_string(),
        fingerprint,
        mosec_tls::ServerDates::Checked,
    )
    .unwrap();
    let status = ControlPlaneClient::new(channel.clone())
        .status(proto::StatusRequest {})
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated);
    let message = status.message();
    let expected = " requires a certificate of this cluster, but the connection has none";
    assert!(
        message.starts_with("`mosectl status`") && message.ends_with(expected),
        "{message}"
    );
    // The server limits the size of requests without a certificate.
    let request = proto::JoinRequest {
        secret: "x".repeat(1024 * 1024),
        ..Default::default()
    };
    let status = ControlPlaneClient::new(channel.clone())
        .join(request)
        .await
        .unwrap_err();
    assert!(status.message().contains("length limit exceeded"), "{status:?}");
    let vote = RaftClient::new(channel)
        .vote(RaftRequest::default())
        .await
        .unwrap_err();
    assert_eq!(vote.code(), Code::Unauthenticated);
    // A client that expects another certificate authority fails during the handshake.
    let other = Fingerprint::of_pem(ClusterCa::create().unwrap().ca_pem()).unwrap();
    let channel = endpoint::joining_channel(
        &cluster.address(1).to_string(),
        other,
        mosec_tls::ServerDates::Checked,
    )
    .unwrap();
    let status = ControlPlaneClient::new(channel)
        .status(proto::StatusRequest {})
        .await
        .unwrap_err();
    let chain = format!("{status:?}");
    assert!(
        chain.contains("the server's certificate authority does not match the token"),
        "{chain}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificates_are_rejected() {
    let cluster = Cluster::start_secure(1).await;
    cluster.leader().await;
    let ca = cluster.ca.as_ref().unwrap();
    let now = SystemTime::now();
    let past = Validity {
        not_before: now - Duration::from_secs(60),
        not_after: now - Duration::from_secs(5),
    };
    let expired = ca.issue_with_validity(Role::Admin, "ada", past).unwrap();
    let addresses = vec![cluster.address(1).to_string()];
    let client = connect(addresses, Some(expired), Duration::from_millis(500));
    let error = client.status().await.unwrap_err();
    assert!(matches!(error, ControlError::Unavailable { .. }), "{error}");
    assert!(error.to_string().contains("CertificateExpired"), "{error}");

    // An open connection stops working when the certificate expires.
    let short = Validity::issued_at(SystemTime::now(), Duration::from_secs(5));
    let short = ca.issue_with_validity(Role::Admin, "ada", short).unwrap();
    let mut service = cluster.service(1, Some(&short));
    service.status(proto::StatusRequest {}).await.unwrap();
    let watch = service.watch_topology(proto::WatchTopologyRequest::default());
    let mut updates = watch.await.unwrap().into_inner();
    assert!(updates.message().await.unwrap().is_some());
    let rejection = || async {
        let response = service.clone().status(proto::StatusRequest {}).await;
        response.err()
    };
    let status = wait_for("the certificate to expire", rejection).await;
    assert_eq!(
        (status.code(), status.message()),
        (Code::Unavailable, "the certificate of admin/ada has expired")
    );
    // An open stream ends when the certificate expires, after all pending changes.
    let rest = async {
        while let Some(_change) = updates.message().await? {}
        Ok::<_, tonic::Status>(())
    };
    let rest = tokio::time::timeout(crate::harness::TIMEOUT, rest).await;
    assert!(matches!(rest, Ok(Ok(()))), "{rest:?}");
}
