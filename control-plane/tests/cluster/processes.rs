//! Tests with real processes and default timeouts. Leaders are killed without warning.

use std::collections::BTreeMap;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mosec_types::Revision;
use mosec_wire::control::ControlClient;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::harness::{TIMEOUT, connect, pipeline};
use crate::loopback::unused_address;

/// Maximum time between two acknowledged writes if a leader is killed.
const MAX_WRITE_GAP: Duration = Duration::from_secs(3);

struct Members {
    addresses: BTreeMap<u64, String>,
    running: BTreeMap<u64, Child>,
    dir: TempDir,
}

impl Members {
    fn start(count: u64) -> Self {
        let mut members = Self {
            addresses: (1..=count).map(|id| (id, unused_address())).collect(),
            running: BTreeMap::new(),
            dir: tempfile::tempdir().unwrap(),
        };
        (1..=count).for_each(|member| members.start_process(member));
        members
    }

    fn start_process(&mut self, member: u64) {
        let peers: Vec<_> = self
            .addresses
            .iter()
            .map(|(id, address)| format!("{id}={address}"))
            .collect();
        let child = Command::new(env!("CARGO_BIN_EXE_mosec-control-plane"))
            .args(["--cluster-id", "test", "--insecure", "--log-level", "off"])
            .args(["--initial-members", &peers.join(",")])
            .args(["--member-id", &member.to_string()])
            .args(["--listen", &self.addresses[&member]])
            .arg("--data-dir")
            .arg(self.dir.path().join(member.to_string()))
            .spawn()
            .unwrap();
        self.running.insert(member, child);
    }

    fn kill(&mut self, member: u64) {
        let mut child = self.running.remove(&member).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    fn client(&self) -> ControlClient {
        connect(self.addresses.values().cloned().collect(), None, TIMEOUT)
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        let running: Vec<_> = self.running.keys().copied().collect();
        running.into_iter().for_each(|member| self.kill(member));
    }
}

/// Acknowledged writes, and the longest time between two of them since the last kill.
#[derive(Default)]
struct AcknowledgedWrites {
    revisions: BTreeMap<String, Revision>,
    last: Option<Instant>,
    longest_gap: Duration,
}

/// Deploys one pipeline after another, and records the acknowledged ones.
async fn write_continuously(
    client: ControlClient,
    written: Arc<Mutex<AcknowledgedWrites>>,
    stop: CancellationToken,
) {
    for number in 0.. {
        if stop.is_cancelled() {
            return;
        }
        let name = format!("p{number}");
        let hour = Duration::from_secs(3600);
        let revision = client.deploy(&pipeline(&name, 1), Some(hour)).await.unwrap();
        let (mut written, now) = (written.lock(), Instant::now());
        let gap = written.last.map_or(Duration::ZERO, |last| now - last);
        written.longest_gap = written.longest_gap.max(gap);
        written.last = Some(now);
        written.revisions.insert(name, revision);
    }
}

/// Waits until any member can become leader, because all of them have the log, except for writes in progress. Returns
/// the leader.
async fn wait_until_in_sync(client: &ControlClient) -> u64 {
    let poll = || async {
        let status = client.status().await.unwrap();
        let in_sync = status
            .members
            .iter()
            .all(|member| member.matched.is_some_and(|index| index + 4 > status.version));
        in_sync.then_some(status.leader)
    };
    crate::harness::wait_for("members that are in sync", poll).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost_when_leaders_are_killed() {
    let mut members = Members::start(3);
    let client = members.client();
    let (written, stop) = (
        Arc::new(Mutex::new(AcknowledgedWrites::default())),
        CancellationToken::new(),
    );
    let writer = tokio::spawn(write_continuously(
        members.client(),
        written.clone(),
        stop.clone(),
    ));
    let started = || std::future::ready(written.lock().last);
    crate::harness::wait_for("a first write", started).await;
    let mut gaps = Vec::new();
    for _ in 0..5 {
        let leader = wait_until_in_sync(&client).await;
        members.kill(leader);
        let before = written.lock().revisions.len();
        // Waits for more writes than can have been in progress before the kill.
        let resumed = || std::future::ready((written.lock().revisions.len() > before + 5).then_some(()));
        crate::harness::wait_for("writes after a kill", resumed).await;
        gaps.push(std::mem::take(&mut written.lock().longest_gap));
        members.start_process(leader);
    }
    stop.cancel();
    writer.await.unwrap();
    // Kill all members, so that only data on disk remains.
    for member in 1..=3 {
        members.kill(member);
    }
    (1..=3).for_each(|member| members.start_process(member));
    let status = client.status().await.unwrap();
    let deployed = status.deployments.iter().map(|status| {
        let deployment = status.deployment.as_ref().unwrap();
        (
            deployment.spec.as_ref().unwrap().name.clone(),
            Revision(deployment.revision),
        )
    });
    let deployed: BTreeMap<_, _> = deployed.collect();
    let written = written.lock();
    assert_eq!(
        written.revisions, deployed,
        "each acknowledged write exists exactly once"
    );
    println!("longest times between writes: {gaps:?}");
    assert!(
        gaps.iter().all(|&gap| gap < MAX_WRITE_GAP),
        "longest times between writes: {gaps:?}"
    );
}
