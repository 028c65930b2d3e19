//! Tests of members with different builds.

use std::collections::BTreeMap;

use mosec_api::Registration;
use mosec_control_plane::Config;
use mosec_scheduler::state::{Format, Formats};
use mosec_tls::Role;
use mosec_types::{Capacity, Incarnation, NodeId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::harness::{Cluster, Watch, pipeline, wait_for, wait_until};

/// The formats of the first builds.
const FIRST_FORMATS: Formats = Formats {
    min: Format(1),
    max: Format(1),
};
/// The formats of the release 1f2839e9.
const OLDER_FORMATS: Formats = Formats {
    min: Format(1),
    max: Format(2),
};
/// The formats of a build that supports format 3.
const NEWER_FORMATS: Formats = Formats {
    min: Format(1),
    max: Format(3),
};

fn with_formats(formats: Formats) -> impl Fn(&mut Config) {
    move |config| config.formats = formats
}

/// Returns the current format, as reported by a member.
async fn current_format(cluster: &Cluster, member: u64) -> u32 {
    let identity = cluster
        .ca
        .as_ref()
        .map(|ca| ca.issue(Role::ControlPlane, "test").unwrap());
    let reply = crate::describe::describe(cluster, member, identity.as_ref()).await;
    reply.unwrap().format
}

pub async fn wait_for_newest_format(cluster: &Cluster) {
    wait_for_format(cluster, Formats::BUILD.max.0.into()).await;
}

async fn wait_for_format(cluster: &Cluster, wanted: u32) {
    for member in cluster.members() {
        wait_for("the new format", || async {
            (current_format(cluster, member).await == wanted).then_some(())
        })
        .await;
    }
}

fn registration(name: &str) -> Registration {
    Registration {
        id: NodeId::new(name).unwrap(),
        incarnation: Incarnation(1),
        ended: None,
        address: "127.0.0.1:7443".into(),
        labels: BTreeMap::new(),
        capacity: Capacity::default(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_can_be_upgraded_one_by_one_during_writes() {
    let mut cluster = Cluster::start_with(3, None, with_formats(FIRST_FORMATS)).await;
    cluster.leader().await;
    let client = cluster.client(&[1, 2, 3]);
    client.register_node(&registration("early")).await.unwrap();
    let stop = CancellationToken::new();
    let (writer, stopped) = (client.clone(), stop.clone());
    let (progress, write_count) = watch::channel(0);
    let writes = tokio::spawn(async move {
        let mut written = Vec::new();
        while !stopped.is_cancelled() {
            let name = format!("p{}", written.len());
            let revision = writer.deploy(&pipeline(&name, 1), None).await.unwrap();
            written.push((name, revision));
            progress.send_replace(written.len());
        }
        written
    });
    let newest = Formats {
        max: Format(3),
        ..Formats::BUILD
    };
    for member in 1..=3 {
        assert_eq!(
            current_format(&cluster, member).await,
            1,
            "the format only changes once all members support it"
        );
        cluster.stop(member).await;
        cluster.configure(member, with_formats(newest));
        cluster.restart(member).await;
        cluster.leader().await;
        // Otherwise, the upgrade could end while the client pauses between two attempts.
        let before = *write_count.borrow();
        wait_until("a write", || *write_count.borrow() > before).await;
    }
    wait_for_format(&cluster, 3).await;
    stop.cancel();
    let written = writes.await.unwrap();
    assert!(written.len() >= 3, "{written:?}");
    client.register_node(&registration("late")).await.unwrap();
    for member in 1..=3 {
        let mut watch = Watch::new(&cluster.client(&[member]));
        for (_, revision) in &written {
            watch.wait_for_revision(*revision, |_| true).await;
        }
        let build = |name: &str, topology: &mosec_types::Topology| {
            let node = topology.node(&NodeId::new(name).unwrap());
            node.map(|node| node.build.clone())
        };
        let topology = watch.wait_for_node("late", |_| true).await;
        assert_eq!(
            build("early", &topology),
            Some(None),
            "the first format does not contain build versions"
        );
        assert_eq!(
            build("late", &topology),
            Some(Some(env!("CARGO_PKG_VERSION").into()))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_build_that_does_not_support_the_current_format_stops_with_an_error() {
    let mut cluster = Cluster::start_with(3, None, with_formats(NEWER_FORMATS)).await;
    wait_for_format(&cluster, 3).await;
    let check_message = |text: &str| {
        let expected = "the cluster is at format 3, and this build (";
        assert!(text.contains(expected), "{text}");
        assert!(
            text.contains("supports formats 1 to 2: start this member with"),
            "{text}"
        );
    };
    // With its disk, the member detects the format at startup.
    cluster.stop(3).await;
    cluster.configure(3, with_formats(OLDER_FORMATS));
    check_message(&cluster.startup_error(3).await);
    // Without its disk, the member detects the format in the leader's messages.
    cluster.delete_data(3);
    cluster.restart(3).await;
    check_message(&cluster.wait_until_stopped(3).await.to_string());
    // The member also detects the format from a snapshot without log entries.
    cluster.configure(3, |config| {
        config.formats = NEWER_FORMATS;
        config.raft.snapshot_every = 10;
    });
    cluster.delete_data(3);
    cluster.restart(3).await;
    let client = cluster.client(&[1, 2, 3]);
    for n in 0..40 {
        client.deploy(&pipeline(&format!("p{n}"), 1), None).await.unwrap();
    }
    let snapshots = cluster.bundle_dir(3).with_file_name("snapshots");
    wait_for("a snapshot", || async {
        std::fs::read_dir(&snapshots).ok()?.next().map(|_| ())
    })
    .await;
    cluster.stop(3).await;
    cluster.configure(3, with_formats(OLDER_FORMATS));
    check_message(&cluster.startup_error(3).await);
    // The failed starts have not damaged the data.
    cluster.configure(3, with_formats(NEWER_FORMATS));
    cluster.restart(3).await;
    wait_for_format(&cluster, 3).await;
}
