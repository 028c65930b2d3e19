//! Tests of gateway reports, and of unreachable nodes.

use mosec_api::proto;
use mosec_tls::{Identity, Role};
use mosec_types::reach::MAX_UNREACHABLE;

use crate::harness::{Cluster, register_request, wait_for};

fn report(nodes: usize, address: &str) -> proto::TrafficReport {
    let found = proto::UnreachableNode {
        node: "a".into(),
        address: address.into(),
        cause: "no answer".into(),
    };
    proto::TrafficReport {
        gateway: "0123456789abcdef".into(),
        name: "another-name".into(),
        unreachable: vec![found; nodes],
        ..Default::default()
    }
}

/// Sends a gateway's report to a member until the cluster's status matches `is_expected`. One report may not be enough,
/// because a new leader does not have the reports to its predecessor.
async fn report_until(
    cluster: &Cluster,
    [member, leader]: [u64; 2],
    gateway: &Identity,
    report: proto::TrafficReport,
    is_expected: impl Fn(&proto::StatusResponse) -> bool,
) {
    wait_for("the report in the status", async || {
        let mut service = cluster.service(member, Some(gateway));
        service.report_traffic(report.clone()).await.ok()?;
        let status = cluster.client(&[leader]).status().await.ok()?;
        is_expected(&status).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_reports_use_the_name_in_the_certificate() {
    let cluster = Cluster::start_secure(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.followers().await[0];
    let (gateway, agent) = (cluster.issue(Role::Gateway, "g"), cluster.issue(Role::Agent, "a"));
    let node = register_request("a");
    wait_for("the registration of the node", async || {
        let mut service = cluster.service(leader, Some(&agent));
        service.register_node(node.clone()).await.ok()
    })
    .await;

    let check_status = async |member, report: proto::TrafficReport, expected: &[proto::UnreachableFrom]| {
        report_until(&cluster, [member, leader], &gateway, report, |status| {
            let node = &status.nodes[0];
            assert_eq!(node.unreachable.len(), node.unreachable_from as usize);
            node.unreachable == expected
        })
        .await;
    };
    let expected = [proto::UnreachableFrom {
        from: "gateway/g".into(),
        address: "a:1".into(),
        cause: "no answer".into(),
    }];
    // The follower forwards the report with the name of the gateway.
    for member in [leader, follower] {
        check_status(member, report(1, "a:1"), &expected).await;
        // A report about an old address of the node, and an empty report.
        check_status(member, report(1, "b:1"), &[]).await;
        check_status(member, report(0, ""), &[]).await;
        // Invalid and surplus entries do not affect the rest of the report.
        let mut wrong = report(MAX_UNREACHABLE + 1, "a:1");
        wrong.unreachable[0].node = "no name".into();
        check_status(member, wrong, &expected).await;
        check_status(member, report(0, ""), &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateways_are_listed_by_the_name_in_their_certificate() {
    let cluster = Cluster::start_secure(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.followers().await[0];
    let gateway = cluster.issue(Role::Gateway, "g");
    let check_status = async |member, report: proto::TrafficReport, expected: &[(&str, &str)]| {
        report_until(&cluster, [member, leader], &gateway, report, |status| {
            let gateways = status.gateways.iter();
            let found = gateways.map(|gateway| (gateway.name.as_str(), gateway.build.as_str()));
            found.eq(expected.iter().copied())
        })
        .await;
    };
    let with_build = |build: &str| proto::TrafficReport {
        build: Some(build.into()),
        ..report(0, "")
    };
    for member in [leader, follower] {
        // Old gateways send no build version. The status does not list them, because they only report if they have
        // data.
        check_status(member, report(0, ""), &[]).await;
        check_status(member, with_build("0.9.0"), &[("g", "0.9.0")]).await;
        check_status(
            member,
            proto::TrafficReport {
                ends: true,
                ..with_build("0.9.0")
            },
            &[],
        )
        .await;
    }
    let mut service = cluster.service(leader, Some(&gateway));
    let error = service
        .report_traffic(with_build(&"9".repeat(65)))
        .await
        .unwrap_err();
    assert_eq!(error.code(), tonic::Code::InvalidArgument);
    assert_eq!(error.message(), "build: expected at most 64 bytes, found 65");
}
