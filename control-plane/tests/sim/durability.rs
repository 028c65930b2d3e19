//! Tests that acknowledged writes survive killed processes, damaged logs and full disks.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use mosec_control_plane::raft::store::kv::KvError;
use mosec_control_plane::raft::store::sled_kv::SledKv;
use mosec_tests::{Cluster, Options, TIMEOUT, assert_contains, process_exists, wait_for};
use mosec_types::{PipelineName, PipelineSpec};
use parking_lot::Mutex;
use rand::RngExt;
use tokio_util::sync::CancellationToken;

use crate::fixtures::pipeline;

/// Revisions of acknowledged deployments, by pipeline.
type AcknowledgedWrites = Arc<Mutex<BTreeMap<String, u64>>>;

fn pipeline_named(name: &str) -> PipelineSpec {
    let mut spec = pipeline();
    spec.name = PipelineName::new(name).unwrap();
    spec.routes[0].path = format!("/{name}");
    spec
}

/// Starts a task that deploys one pipeline after another until `stop` is cancelled, and records acknowledged writes.
fn spawn_writer(
    cluster: &Cluster,
    prefix: &str,
    written: &AcknowledgedWrites,
    stop: &CancellationToken,
) -> tokio::task::JoinHandle<()> {
    let client = cluster.control_client().unwrap();
    let (prefix, written, stop) = (prefix.to_owned(), written.clone(), stop.clone());
    tokio::spawn(async move {
        for number in 0.. {
            let name = format!("{prefix}-{number}");
            let (spec, hour) = (pipeline_named(&name), Duration::from_secs(3600));
            tokio::select! {
                () = stop.cancelled() => return,
                revision = client.deploy(&spec, Some(hour)) => {
                    if let Ok(revision) = revision {
                        written.lock().insert(name, revision.0);
                    }
                }
            }
        }
    })
}

/// Writes until `count` more writes are acknowledged.
async fn write_more(cluster: &Cluster, prefix: &str, written: &AcknowledgedWrites, count: usize) {
    let (stop, before) = (CancellationToken::new(), written.lock().len());
    let writer = spawn_writer(cluster, prefix, written, &stop);
    let has_enough = || std::future::ready((written.lock().len() >= before + count).then_some(()));
    wait_for("acknowledged writes", has_enough).await;
    stop.cancel();
    writer.await.unwrap();
}

/// Checks that all acknowledged writes exist. Writes without a response may exist as well.
async fn check_acknowledged_writes(cluster: &Cluster, written: &AcknowledgedWrites) {
    let status = cluster.control_client().unwrap().status().await.unwrap();
    let deployed: BTreeMap<_, _> = status
        .deployments
        .into_iter()
        .filter_map(|status| status.deployment)
        .filter_map(|deployment| Some((deployment.spec?.name, deployment.revision)))
        .collect();
    for (name, revision) in written.lock().iter() {
        assert_eq!(
            deployed.get(name),
            Some(revision),
            "the acknowledged write {name} should exist"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_killing_all_members() {
    let mut cluster = Cluster::start(Options::only_members(3)).await.unwrap();
    let written = AcknowledgedWrites::default();
    for round in 0..4 {
        let stop = CancellationToken::new();
        let writers: Vec<_> = (0..3)
            .map(|writer| spawn_writer(&cluster, &format!("w{round}-{writer}"), &written, &stop))
            .collect();
        let before = written.lock().len();
        let more = rand::rng().random_range(5..60);
        let has_enough = || std::future::ready((written.lock().len() >= before + more).then_some(()));
        wait_for("acknowledged writes", has_enough).await;
        cluster.kill_members().unwrap();
        stop.cancel();
        for writer in writers {
            writer.await.unwrap();
        }
        cluster.start_members().unwrap();
        check_acknowledged_writes(&cluster, &written).await;
    }
    cluster.clean_up();
}

/// Waits until a member exits with an error, and checks the reason in its log.
async fn expect_failure(cluster: &mut Cluster, id: u64, reason: &str) {
    let member = cluster.members.get_mut(&id).unwrap();
    assert_ne!(member.wait_for_exit(TIMEOUT).await.unwrap(), Some(0));
    assert_contains(&member.log(), &[reason]);
}

/// Damage at the end of a log.
enum LogDamage {
    /// An incomplete record follows the last complete one.
    IncompleteRecord,
    /// This number of bytes is missing, because the length of the file was not synced.
    MissingBytes(u64),
    /// This number of bytes has wrong values.
    WrongBytes(u64),
}

fn damage_log(log: &Path, damage: &LogDamage) {
    let mut file = OpenOptions::new().read(true).write(true).open(log).unwrap();
    let length = file.metadata().unwrap().len();
    let noise: Vec<u8> = (0..512u32).map(|n| (n * 37 + 11) as u8).collect();
    match *damage {
        LogDamage::IncompleteRecord => {
            file.seek(SeekFrom::End(0)).unwrap();
            file.write_all(&noise).unwrap();
        }
        LogDamage::MissingBytes(bytes) => file.set_len(length.saturating_sub(bytes)).unwrap(),
        LogDamage::WrongBytes(bytes) => {
            let bytes = bytes.min(length).min(noise.len() as u64);
            file.seek(SeekFrom::End(-i64::try_from(bytes).unwrap())).unwrap();
            file.write_all(&noise[..usize::try_from(bytes).unwrap()]).unwrap();
        }
    }
    file.sync_all().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost_if_the_log_of_one_member_is_damaged() {
    let mut cluster = Cluster::start(Options::only_members(3)).await.unwrap();
    let written = AcknowledgedWrites::default();
    for (round, damage) in [
        LogDamage::IncompleteRecord,
        LogDamage::MissingBytes(100),
        LogDamage::WrongBytes(300),
        LogDamage::MissingBytes(5000),
    ]
    .iter()
    .enumerate()
    {
        write_more(&cluster, &format!("r{round}"), &written, 30).await;
        let leader = cluster.wait_until_in_sync(0).await.unwrap();
        // Damage the leader's log in some rounds and a follower's in others.
        let damaged = if round % 2 == 0 { leader } else { leader % 3 + 1 };
        cluster.kill_members().unwrap();
        let dir = cluster.dir().join(format!("data-{damaged}"));
        damage_log(&dir.join("log/db"), damage);
        // The damage may have reached entries that were synced. The member must then say so, and gets an empty disk.
        let opened = SledKv::open(&dir.join("log"), Duration::from_secs(10)).map(drop);
        if let Err(error) = opened {
            assert!(matches!(error, KvError::Damaged { .. }), "{error}");
            assert!(!matches!(damage, LogDamage::IncompleteRecord), "{error}");
            cluster.start_member(damaged).unwrap();
            expect_failure(&mut cluster, damaged, "acknowledged writes may be lost").await;
            std::fs::remove_dir_all(dir).unwrap();
        }
        cluster.start_members().unwrap();
        check_acknowledged_writes(&cluster, &written).await;
        for member in cluster.daemons() {
            assert!(process_exists(member.pid()), "{}", member.log());
        }
        cluster.wait_until_in_sync(0).await.unwrap();
    }
    // The damaged members also accept new writes.
    write_more(&cluster, "last", &written, 5).await;
    let leader = cluster.wait_until_in_sync(0).await.unwrap();
    cluster.kill_member(leader).unwrap();
    check_acknowledged_writes(&cluster, &written).await;
    cluster.clean_up();
}

/// A small file system that is mounted for a test.
struct SmallDisk(std::path::PathBuf);

impl SmallDisk {
    fn mount(at: &Path, megabytes: u32) -> Option<Self> {
        std::fs::create_dir_all(at).unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={megabytes}m"), "tmpfs"])
            .arg(at)
            .status();
        mounted
            .is_ok_and(|status| status.success())
            .then(|| Self(at.to_owned()))
    }

    /// Fills the disk, except for `free_bytes`.
    fn fill(&self, free_bytes: u64) {
        let path = self.0.join("filler");
        let mut file = File::create(&path).unwrap();
        let block = [0; 4096];
        while file.write_all(&block).is_ok() {}
        let length = file.metadata().unwrap().len();
        file.set_len(length.saturating_sub(free_bytes)).unwrap();
    }

    fn clear(&self) {
        std::fs::remove_file(self.0.join("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(&self.0).status());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_full_disk_exits_with_the_reason_and_loses_nothing() {
    let mut cluster = Cluster::prepare(Options::only_members(3)).await.unwrap();
    let Some(disk) = SmallDisk::mount(&cluster.dir().join("data-2"), 16) else {
        crate::skip::skip("mounting a small file system requires root");
        return;
    };
    cluster.start_members().unwrap();
    let written = AcknowledgedWrites::default();
    write_more(&cluster, "before", &written, 20).await;
    disk.fill(16 * 1024);
    let stop = CancellationToken::new();
    let writer = spawn_writer(&cluster, "full", &written, &stop);
    expect_failure(&mut cluster, 2, "No space left on device").await;
    // The two other members continue.
    write_more(&cluster, "two", &written, 20).await;
    stop.cancel();
    writer.await.unwrap();
    check_acknowledged_writes(&cluster, &written).await;
    disk.clear();
    cluster.start_member(2).unwrap();
    let leader = cluster.wait_until_in_sync(0).await.unwrap();
    check_acknowledged_writes(&cluster, &written).await;
    // Stop another member, so that writes need member 2 for a majority.
    cluster.kill_member(if leader == 2 { 1 } else { leader }).unwrap();
    write_more(&cluster, "after", &written, 5).await;
    check_acknowledged_writes(&cluster, &written).await;
    cluster.kill_members().unwrap();
    drop(disk);
    cluster.clean_up();
}
