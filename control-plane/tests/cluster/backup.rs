//! Tests of backups, which the leader streams to the client.

use std::path::Path;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use mosec_api::ControlError;
use mosec_control_plane::backup::{self, RestoreOptions};
use tonic::Code;

use crate::harness::{Cluster, Watch, pipeline};

/// More than connections and streams can buffer.
const LARGE_BUNDLE_BYTES: usize = 8 << 20;

/// Deploys a pipeline with a code bundle of `bytes` bytes.
async fn deploy_with_bundle(cluster: &Cluster, name: &str, bytes: usize) {
    let client = cluster.client(&cluster.members());
    let code: Vec<u8> = (0..bytes)
        .map(|n| (n * 31 % 251) as u8 ^ name.len() as u8)
        .collect();
    let code = Bytes::from(code);
    let id = mosec_bundle::id_of(&code);
    client.put_bundle(id, code).await.unwrap();
    let spec = crate::bundles::pipeline_with_bundle(name, id);
    client.deploy(&spec, None).await.unwrap();
}

/// Requests a backup from a member and writes it to `path`.
pub(crate) async fn save_backup(cluster: &Cluster, member: u64, path: &Path) {
    // If the member is not the leader, it returns the leader's address, and the client connects to the leader.
    let mut stream = cluster.client(&[member]).backup().await.unwrap();
    let mut bytes = Vec::new();
    while let Some(chunk) = stream.next().await.unwrap() {
        bytes.extend_from_slice(&chunk);
    }
    std::fs::write(path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_can_be_restored_from_a_backup_of_any_member() {
    let mut cluster = Cluster::start(3).await;
    cluster.leader().await;
    deploy_with_bundle(&cluster, "early", 300_000).await;
    deploy_with_bundle(&cluster, "earlier", 0).await;
    let dir = tempfile::tempdir().unwrap();
    for member in 1..=3 {
        let path = dir.path().join(member.to_string());
        save_backup(&cluster, member, &path).await;
        let contents = backup::check(&path).unwrap();
        assert_eq!(contents.header.cluster_id, "test");
        assert_eq!(contents.header.bundles.len(), 2);
        let members = (1..=3).map(|id| (id, cluster.address(id).to_string()));
        assert_eq!(contents.header.members, members.collect());
        assert_eq!(contents.model.revision_logs.len(), 2);
    }
    let client = cluster.client(&[1, 2, 3]);
    let late = client.deploy(&pipeline("late", 1), None).await.unwrap();
    // The watcher has seen a version that the backup does not contain.
    let mut watch = Watch::new(&client);
    watch.wait_for_revision(late, |_| true).await;
    let seen = watch.topology.borrow().version;

    for member in 1..=3 {
        cluster.stop(member).await;
        cluster.delete_data(member);
        let data_dir = cluster.bundle_dir(member).parent().unwrap().to_owned();
        let plan = RestoreOptions {
            backup: dir.path().join("1"),
            data_dir: data_dir.clone(),
            cluster_id: "test".into(),
            member,
            initial_members: Default::default(),
            new_members: false,
            attempt: 1,
        };
        backup::restore(&plan).unwrap();
        let marker = data_dir.join(backup::UNFINISHED_MARKER);
        std::fs::write(&marker, b"").unwrap();
        let error = cluster.startup_error(member).await;
        assert!(
            error.contains("was interrupted: run `mosectl restore` again"),
            "{error}"
        );
        std::fs::remove_file(&marker).unwrap();
    }
    for member in 1..=3 {
        cluster.restart(member).await;
    }
    cluster.leader().await;
    // The same watcher continues from its last version.
    let restored = watch
        .wait_for_topology("the restored state", |topology| {
            topology.deployment(late).is_none()
        })
        .await;
    assert!(restored.version > seen + 1_000_000);
    assert_eq!(restored.deployments.len(), 2);
    let next = client.deploy(&pipeline("next", 1), None).await.unwrap();
    assert!(
        next.0 > restored.version.max(late.0),
        "revision numbers are not reused"
    );
    // The restored cluster tolerates the loss of one disk.
    cluster.restart_without_data(3).await;
    let mut third = Watch::new(&cluster.client(&[3]));
    third.wait_for_revision(next, |_| true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_backup_ends_with_an_error() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    deploy_with_bundle(&cluster, "large", LARGE_BUNDLE_BYTES).await;
    let mut stream = cluster.client(&[leader]).backup().await.unwrap();
    assert!(stream.next().await.unwrap().is_some());
    cluster.stop(leader).await;
    let error = loop {
        match stream.next().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the stream ended without an error"),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, ControlError::Rejected { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_admins_can_create_backups() {
    let cluster = Cluster::start_secure(1).await;
    cluster.leader().await;
    let deployer = cluster.issue(mosec_tls::Role::Deployer, "d");
    let error = cluster
        .client_as(&[1], Some(deployer))
        .backup()
        .await
        .err()
        .unwrap();
    let ControlError::Rejected { code, message } = error else {
        panic!("{error}");
    };
    assert_eq!(code, Code::PermissionDenied);
    assert_eq!(
        message,
        "deployer/d may not run `mosectl backup`: its role is deployer, expected admin"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_delays_the_removal_of_its_bundles() {
    let cluster = Cluster::start(1).await;
    cluster.leader().await;
    deploy_with_bundle(&cluster, "p", 1000).await;
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(86_400);
    let files = || {
        let files = std::fs::read_dir(cluster.bundle_dir(1)).unwrap();
        files.map(|file| std::fs::File::open(file.unwrap().path()).unwrap())
    };
    files().for_each(|file| file.set_modified(long_ago).unwrap());
    let mut stream = cluster.client(&[1]).backup().await.unwrap();
    assert!(stream.next().await.unwrap().is_some());
    let ages: Vec<_> = files()
        .map(|file| file.metadata().unwrap().modified().unwrap())
        .collect();
    assert!(ages.len() == 1 && ages[0] > long_ago, "{ages:?}");
}
