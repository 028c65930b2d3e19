//! Tests of adding and removing members while the control plane is running.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mosec_api::{ControlError, proto};
use mosec_control_plane::CertificateIssuer;
use mosec_tls::ClusterCa;
use tonic::Code;

use crate::harness::{Cluster, Watch, pipeline, wait_for};

fn rejection_message(error: ControlError) -> String {
    match error {
        ControlError::Rejected { code, message } => {
            assert!(
                matches!(code, Code::FailedPrecondition | Code::InvalidArgument),
                "{code:?}"
            );
            message
        }
        ControlError::Unavailable { .. } => panic!("{error}"),
    }
}

fn is_in_sync(list: &proto::ListMembersResponse, members: &[u64]) -> bool {
    let ids: Vec<_> = list.members.iter().map(|member| member.id).collect();
    let is_synced_voter = |member: &proto::MemberRecord| {
        member.voter && member.report.as_ref().is_some_and(|report| report.level)
    };
    ids == members && list.members.iter().all(is_synced_voter) && list.leader.is_some()
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_can_be_replaced_during_writes() {
    let mut cluster = Cluster::start_secure(3).await;
    let admin = cluster.client(&[1, 2, 3]);
    let bytes = Bytes::from_static(b"code");
    let id = mosec_bundle::id_of(&bytes);
    admin.put_bundle(id, bytes.clone()).await.unwrap();
    let bundled = crate::bundles::pipeline_with_bundle("bundled", id);
    admin.deploy(&bundled, None).await.unwrap();

    // The client only knows the addresses of the three initial members. It gets those of the new members through its
    // watch stream.
    let writer = cluster.client(&[1, 2, 3]);
    let mut watch = Watch::new(&writer);
    let done = Arc::new(AtomicBool::new(false));
    let stop = done.clone();
    let writes = tokio::spawn(async move {
        let mut last = mosec_types::Revision(0);
        while !stop.load(Ordering::Relaxed) {
            let revision = writer.deploy(&pipeline("busy", 1), None).await.unwrap();
            assert!(revision > last, "{revision} came after {last}");
            last = revision;
        }
        last
    });
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        let seeds = cluster.members();
        cluster.start_new_member(new, &seeds).await;
        let admin = cluster.client(&seeds);
        cluster.add_member(&admin, new).await.unwrap();
        cluster.remove_member(&admin, old).await.unwrap();
        let reason = cluster.wait_until_stopped(old).await.to_string();
        assert_eq!(
            reason,
            format!(
                "member {old} was removed from the cluster: do not restart it, and delete its --data-dir"
            )
        );
    }
    done.store(true, Ordering::Relaxed);
    assert!(writes.await.unwrap().0 > 0);

    let admin = cluster.client(&[5, 6]);
    let list = admin.members().await.unwrap();
    assert!(is_in_sync(&list, &[4, 5, 6]), "{list:?}");
    let revision = admin.deploy(&pipeline("late", 1), None).await.unwrap();
    watch.wait_for_revision(revision, |_| true).await;
    for member in [4, 5, 6] {
        assert!(cluster.bundle_dir(member).join(id.to_string()).exists());
    }
    let trail = admin.audit(None).await.unwrap();
    let actions: Vec<_> = trail.iter().map(|entry| entry.action.as_str()).collect();
    let added = format!("add member 6 at {}", cluster.address(6));
    assert!(actions.contains(&added.as_str()), "{actions:?}");
    assert!(actions.contains(&"remove member 3"), "{actions:?}");

    // A member that restarts with its disk is still a member.
    cluster.stop(5).await;
    cluster.restart(5).await;
    let admin = cluster.client(&[4, 6]);
    wait_for("all members to be in sync", || async {
        let list = admin.members().await.ok()?;
        is_in_sync(&list, &[4, 5, 6]).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn membership_changes_that_could_harm_the_cluster_are_rejected() {
    let mut cluster = Cluster::start(3).await;
    // This format records removed members.
    crate::formats::wait_for_newest_format(&cluster).await;
    let admin = cluster.client(&[1, 2, 3]);
    let add =
        async |member, address: &str| rejection_message(admin.add_member(member, address).await.unwrap_err());
    assert_eq!(add(0, "a:1").await, "member: expected 1 or more, found 0");
    assert_eq!(
        add(4, "nowhere").await,
        "address: expected host:port of at most 256 bytes, found \"nowhere\""
    );
    let used_address = cluster.address(1);
    assert_eq!(
        add(4, &used_address.to_string()).await,
        format!("address {used_address} is already used by member 1: choose another")
    );
    let text = add(2, "other:7400").await;
    assert!(
        text.starts_with(&format!(
            "member 2 has the address {} in --initial-members of member ",
            cluster.address(2)
        )),
        "{text}"
    );
    let change = admin.add_member(4, "127.0.0.1:9").await.unwrap();
    assert!(
        change
            .waits_for
            .starts_with("member 4 does not respond at 127.0.0.1:9: "),
        "{change:?}"
    );

    // A member that has bootstrapped its own cluster.
    let alone = Cluster::start_with(1, cluster.ca.take(), |_| {}).await;
    alone.leader().await;
    let other_address = alone.address(1).to_string();
    let text = add(4, &other_address).await;
    assert!(
        text.contains("belongs to member 1 of cluster \"test\", expected member 4"),
        "{text}"
    );
    // With one of three members stopped, another one cannot be removed.
    cluster.stop(3).await;
    let leader = cluster.leader().await;
    let other = 3 - leader;
    let message = rejection_message(admin.remove_member(other).await.unwrap_err());
    assert!(
        message.starts_with(&format!(
            "cannot remove member {other}: 2 of the other 2 voters must be in sync, found 1; member 3 does not respond: "
        )),
        "{message}"
    );
    cluster.remove_member(&admin, 3).await.unwrap();
    let text = add(3, "other:7400").await;
    assert!(
        text.starts_with("member 3 has the address ")
            || text == "member 3 was removed, and its number cannot be used again: choose 4",
        "{text}"
    );
    assert_eq!(admin.members().await.unwrap().next, 4);
    assert!(admin.remove_member(9).await.unwrap().done);
    let list = admin.members().await.unwrap();
    assert!(is_in_sync(&list, &[1, 2]), "{list:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_removals_keep_a_member_with_the_ca_key() {
    let dir = tempfile::tempdir().unwrap();
    let ca = ClusterCa::create().unwrap();
    ca.save(dir.path()).unwrap();
    let key = ClusterCa::load(dir.path()).unwrap();
    let cert_issuer = CertificateIssuer::new(key, Duration::from_secs(3600));
    let cluster = Cluster::start_with(3, Some(ca), |config| {
        config.cert_issuer = (config.member < 3).then(|| cert_issuer.clone());
    })
    .await;
    cluster.leader().await;
    let (one, other) = (cluster.client(&[1, 2, 3]), cluster.client(&[1, 2, 3]));
    let (first, second) = tokio::join!(cluster.remove_member(&one, 1), cluster.remove_member(&other, 2));
    let message = match (first, second) {
        (Ok(()), Err(error)) | (Err(error), Ok(())) => rejection_message(error),
        both => panic!("{both:?}"),
    };
    assert!(
        message.contains("is the only one with the certificate authority's key"),
        "{message}"
    );
}

mod timing {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_without_open_calls_stops_immediately() {
        let mut cluster = Cluster::start(1).await;
        cluster.leader().await;
        let started = Instant::now();
        cluster.stop(1).await;
        // Open calls would get two seconds to finish.
        assert!(
            started.elapsed() < Duration::from_millis(1500),
            "{:?}",
            started.elapsed()
        );
    }
}

/// The topology of a new member is empty. A process that used it would serve nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_sends_no_topology_before_it_is_added() {
    let mut cluster = Cluster::start(1).await;
    cluster.leader().await;
    cluster.start_new_member(2, &[1]).await;
    for from_version in [0, 7] {
        let request = proto::WatchTopologyRequest {
            from_version,
            ..Default::default()
        };
        let result = cluster.service(2, None).watch_topology(request).await;
        let status = result.expect_err("the member has no topology");
        assert_eq!(
            (status.code(), status.message()),
            (Code::Unavailable, "this member has no cluster state yet")
        );
    }
    let admin = cluster.client(&[1]);
    let revision = admin.deploy(&pipeline("early", 1), None).await.unwrap();
    let mut watch = Watch::new(&cluster.client(&[2]));
    cluster.add_member(&admin, 2).await.unwrap();
    watch.wait_for_revision(revision, |_| true).await;
}
