//! Tests with real processes and default timeouts. Leaders are killed without warning.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mosec_api::ControlClient;
use mosec_tests::{Cluster, Options, wait_for};
use mosec_types::Revision;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::harness::pipeline;

/// Maximum time between two acknowledged writes if a leader is killed.
const MAX_WRITE_GAP: Duration = Duration::from_secs(3);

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

mod timing {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn no_acknowledged_write_is_lost_when_leaders_are_killed() {
        let mut cluster = Cluster::start(Options::only_members(3)).await.unwrap();
        let client = cluster.control_client().unwrap();
        let (written, stop) = (
            Arc::new(Mutex::new(AcknowledgedWrites::default())),
            CancellationToken::new(),
        );
        let writer = tokio::spawn(write_continuously(
            cluster.control_client().unwrap(),
            written.clone(),
            stop.clone(),
        ));
        let started = || std::future::ready(written.lock().last);
        wait_for("a first write", started).await;
        let mut gaps = Vec::new();
        for _ in 0..5 {
            // Some writes are always in progress.
            let leader = cluster.wait_until_in_sync(3).await.unwrap();
            cluster.kill_member(leader).unwrap();
            let before = written.lock().revisions.len();
            // Waits for more writes than can have been in progress before the kill.
            let resumed = || std::future::ready((written.lock().revisions.len() > before + 5).then_some(()));
            wait_for("writes after a kill", resumed).await;
            gaps.push(std::mem::take(&mut written.lock().longest_gap));
            cluster.start_member(leader).unwrap();
        }
        stop.cancel();
        writer.await.unwrap();
        // Kill all members, so that only data on disk remains.
        cluster.kill_members().unwrap();
        cluster.start_members().unwrap();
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
        cluster.clean_up();
    }
}
