//! Shows that the disk, the memory and the start time of members do not grow with the number of deployments.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::future::join_all;
use mosec_api::proto;
use mosec_tests::{Cluster, Options, TIMEOUT, eventually, open_files, private_memory, wait_until};
use mosec_types::Topology;
use mosec_types::topology::Phase;

use crate::fleet::Fleet;
use crate::pipeline;

const DEPLOYMENTS: usize = 5000;
/// Deployments between two measurements.
const STEP: usize = 1000;
/// Each round changes this many pipelines at the same time.
const PIPELINES: usize = 25;
/// The member that restarts for each measurement. The others keep running, so that their leaks add up.
const RESTARTED: u64 = 3;
/// CPU time for the log entries between two snapshots, in a debug build.
const REPLAY_TIME: Duration = Duration::from_millis(300);

/// The highest values of all members.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    log_bytes: u64,
    snapshot_bytes: u64,
    memory_bytes: u64,
    open_files: usize,
}

/// Gives a pipeline new code, rolls it back, or replaces it with one of another name. Returns its revision.
async fn change(cluster: &Cluster, slot: usize, round: usize) -> mosec_types::Revision {
    /// Longer than the history of a pipeline.
    const LIFETIME: usize = 30;
    // Each run of `mosectl` is a new client.
    let client = cluster.control_client().unwrap();
    let age = round + slot;
    let spec_of = |age: usize| pipeline(slot + age / LIFETIME * PIPELINES, &["first", "last"], 1);
    let mut spec = spec_of(age);
    if round > 0 && age.is_multiple_of(LIFETIME) {
        client.delete(&spec_of(age - 1).name).await.unwrap();
    } else if round > 1 && age % 10 == 5 {
        return client.rollback(&spec.name, None, None).await.unwrap();
    }
    let code = Bytes::from(format!("pipeline {slot} in round {round}\n").repeat(100));
    let id = mosec_bundle::id_of(&code);
    client.put_bundle(id, code).await.unwrap();
    (spec.source.bundle, spec.source.dir) = (Some(id), String::new());
    client.deploy(&spec, None).await.unwrap()
}

fn size_of(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_of(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |found| found.len()),
    }
}

impl Usage {
    fn add_sample(&mut self, cluster: &Cluster) {
        for (id, member) in &cluster.members {
            let size = |name| size_of(&cluster.dir().join(format!("data-{id}/{name}")));
            self.log_bytes = self.log_bytes.max(size("log"));
            self.snapshot_bytes = self.snapshot_bytes.max(size("snapshots"));
            self.memory_bytes = self.memory_bytes.max(private_memory(member.pid()).unwrap());
            self.open_files = self.open_files.max(open_files(member.pid()).unwrap());
        }
    }
}

/// Kills a member. Returns the CPU time of its next start, until it has applied its log and responds.
async fn measure_start(cluster: &mut Cluster) -> Duration {
    cluster.kill_member(RESTARTED).unwrap();
    cluster.start_member(RESTARTED).unwrap();
    let responds = || async {
        let mut service = cluster.service(RESTARTED).ok()?;
        service
            .list_members(proto::ListMembersRequest::default())
            .await
            .ok()
    };
    eventually("the member responds", TIMEOUT, responds)
        .await
        .unwrap();
    mosec_tests::cpu_time(cluster.members[&RESTARTED].pid()).unwrap()
}

/// Lets the hour pass for which a member keeps unused code. Returns the number of remaining bundles.
async fn expire_bundles(cluster: &mut Cluster) -> usize {
    /// The pipelines remember fewer revisions than this.
    const MAX_KEPT: usize = 25 * PIPELINES;
    let dir = cluster.dir().join(format!("data-{RESTARTED}/bundles"));
    let bundles = || fs::read_dir(&dir).unwrap().flatten();
    cluster.kill_member(RESTARTED).unwrap();
    for bundle in bundles() {
        File::open(bundle.path())
            .unwrap()
            .set_modified(UNIX_EPOCH)
            .unwrap();
    }
    cluster.start_member(RESTARTED).unwrap();
    let are_deleted = || bundles().count() <= MAX_KEPT;
    let deleted = wait_until("unused code is deleted", Duration::from_secs(300), are_deleted);
    deleted.await.unwrap();
    cluster.wait_until_in_sync(0).await.unwrap();
    bundles().count()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: see tests/SUITES.md"]
async fn members_do_not_grow_with_5000_deployments() {
    let mut options = Options::only_members(3);
    // Huge pages triple the memory, and make it vary by more than a leak would add.
    options.member_env.push(("MIMALLOC_ALLOW_THP", "0"));
    let mut fleet = Fleet::start_with(options, 3).await;
    let (mut steps, start) = (Vec::new(), Instant::now());
    eprintln!("| Deployments | Entries | Log | Snapshot | Memory | Open files | CPU time of a start |");
    for first in (0..DEPLOYMENTS).step_by(STEP) {
        let mut usage = Usage::default();
        for round in first / PIPELINES..(first + STEP) / PIPELINES {
            let revisions = join_all((0..PIPELINES).map(|slot| change(&fleet.cluster, slot, round))).await;
            let serve = |topology: &Topology| {
                let serving = topology
                    .deployments
                    .iter()
                    .filter(|it| it.phase == Phase::Serving);
                serving.filter(|it| revisions.contains(&it.revision)).count() == PIPELINES
            };
            fleet.wait_for("the revisions serve", serve).await;
            usage.add_sample(&fleet.cluster);
        }
        let start_time = measure_start(&mut fleet.cluster).await;
        let entries = fleet.client.status().await.unwrap().version;
        let [log, snapshot, memory] =
            [usage.log_bytes, usage.snapshot_bytes, usage.memory_bytes].map(mosec_bundle::format_size);
        let (count, files) = (first + STEP, usage.open_files);
        eprintln!("| {count} | {entries} | {log} | {snapshot} | {memory} | {files} | {start_time:.2?} |");
        steps.push((usage, start_time));
    }
    let bundles = expire_bundles(&mut fleet.cluster).await;
    eprintln!("{bundles} bundles remain; the test took {:.0?}", start.elapsed());
    fleet.stop().await;

    // The first step fills the log and the histories. A start replays between none and all of the log.
    let ((early, _), (last, last_start)) = (steps[1], steps[steps.len() - 1]);
    let early_start = steps[..3].iter().map(|(_, time)| *time).max().unwrap();
    let is_bounded = |early: u64, last: u64| last <= early + early / 4;
    assert!(is_bounded(early.log_bytes, last.log_bytes), "{steps:#?}");
    assert!(
        is_bounded(early.snapshot_bytes, last.snapshot_bytes),
        "{steps:#?}"
    );
    assert!(is_bounded(early.memory_bytes, last.memory_bytes), "{steps:#?}");
    assert!(last.open_files <= early.open_files + PIPELINES, "{steps:#?}");
    assert!(last_start <= 2 * early_start + REPLAY_TIME, "{steps:#?}");
}
