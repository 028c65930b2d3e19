//! Recent topology changes, shared by all watch streams of a member, so that each change is computed once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use mosec_api::proto::topology_update::Change;
use mosec_api::{RunningChecksum, proto};
use mosec_scheduler::state::Model;
use mosec_types::Topology;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch::{self, Receiver};
use tokio_util::sync::CancellationToken;

/// Maximum number of stored changes. Covers minutes of a large rollout.
const MAX_CHANGES: usize = 1024;
/// Maximum size of stored changes. A topology of ten thousand replicas has half a megabyte.
const MAX_BYTES: usize = 16 * 1024 * 1024;

/// Pause after a change, for each watcher. It is about three times the cost of sending a change, so that a burst of
/// changes in a large cluster leaves time for Raft and heartbeats.
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(100);
/// Shorter pauses are left out, so that a small cluster sends each change at once.
const MIN_PAUSE: Duration = Duration::from_millis(5);

/// The newest topology and the changes that lead to it.
#[derive(Default)]
pub(crate) struct WatchCache {
    state: Mutex<State>,
    /// Wakes the watchers.
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    newest: Arc<Topology>,
    newest_crc: u32,
    checksum: RunningChecksum,
    /// Changes, oldest first. Each starts at the version where the previous one ends.
    changes: VecDeque<Arc<CachedChange>>,
    bytes: usize,
}

/// A change and the version that it applies to.
struct CachedChange {
    from_version: u64,
    from_crc: u32,
    bytes: usize,
    update: proto::TopologyUpdate,
}

/// The topology version that a watcher has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WatcherVersion {
    /// A version that this member has sent.
    Sent(u64),
    /// A version that the watcher reports, with its checksum. Without a checksum, it needs the whole
    /// topology.
    Reported { version: u64, crc: Option<u32> },
}

impl WatcherVersion {
    pub(crate) fn version(self) -> u64 {
        match self {
            Self::Sent(version) | Self::Reported { version, .. } => version,
        }
    }
}

impl WatchCache {
    /// Stores the change to the state's newest version.
    pub(crate) fn update(&self, model: &Model) {
        let mut state = self.state.lock();
        if model.version <= state.newest.version {
            return;
        }
        let topology = Arc::new(model.topology());
        let delta = topology.since(&state.newest);
        let update = proto::TopologyUpdate {
            version: topology.version,
            change: Some(Change::Delta((&delta).into())),
            members: Vec::new(),
        };
        let change = CachedChange {
            from_version: state.newest.version,
            from_crc: state.newest_crc,
            bytes: update.encoded_len(),
            update,
        };
        state.bytes += change.bytes;
        state.changes.push_back(Arc::new(change));
        state.newest_crc = state.checksum.update(&topology, &delta);
        state.newest = topology;
        while state.changes.len() > MAX_CHANGES || state.bytes > MAX_BYTES {
            let Some(oldest) = state.changes.pop_front() else {
                break;
            };
            state.bytes -= oldest.bytes;
        }
    }

    /// Returns the changes between the watcher's version and the newest one, or the whole topology if changes
    /// are missing. Returns nothing if the watcher has the newest topology or a later version.
    pub(crate) fn since(&self, known: Option<WatcherVersion>) -> Vec<proto::TopologyUpdate> {
        let (newest, changes) = {
            let state = self.state.lock();
            let is_current = |known: WatcherVersion| match known {
                // A topology that an older build has saved lacks the fields that it did not know.
                WatcherVersion::Reported { version, crc } if version == state.newest.version => {
                    crc == Some(state.newest_crc)
                }
                _ => known.version() >= state.newest.version,
            };
            if known.is_some_and(is_current) {
                return Vec::new();
            }
            let starts_at_known = |change: &Arc<CachedChange>| match known {
                Some(WatcherVersion::Sent(version)) => change.from_version == version,
                Some(WatcherVersion::Reported { version, crc }) => {
                    change.from_version == version && crc == Some(change.from_crc)
                }
                None => false,
            };
            // Most watchers lack only the last change.
            let first = state.changes.iter().rposition(starts_at_known);
            let changes = state.changes.range(first.unwrap_or(state.changes.len())..);
            (state.newest.clone(), changes.cloned().collect::<Vec<_>>())
        };
        if changes.is_empty() {
            return vec![full_update(&newest)];
        }
        changes.iter().map(|change| change.update.clone()).collect()
    }

    /// Returns a receiver that is notified when watchers should ask for changes.
    pub(crate) fn subscribe(&self) -> Receiver<()> {
        self.changed.subscribe()
    }

    /// Follows the state until `stop` is cancelled. The changes during a pause become one.
    pub(crate) async fn run(&self, mut model: Receiver<Arc<Model>>, stop: CancellationToken) {
        loop {
            let now = model.borrow_and_update().clone();
            self.update(&now);
            self.changed.send_replace(());
            let pause = PAUSE_PER_WATCHER.mul_f64(self.changed.receiver_count() as f64);
            if pause >= MIN_PAUSE {
                tokio::time::sleep(pause).await;
            }
            tokio::select! {
                changed = model.changed() => if changed.is_err() { return },
                () = stop.cancelled() => return,
            }
        }
    }

    /// Returns the whole newest topology.
    pub(crate) fn full_update(&self) -> proto::TopologyUpdate {
        full_update(&self.state.lock().newest.clone())
    }
}

fn full_update(topology: &Topology) -> proto::TopologyUpdate {
    proto::TopologyUpdate {
        version: topology.version,
        change: Some(Change::Full(topology.into())),
        members: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use mosec_api::topology_checksum;
    use mosec_scheduler::fixtures::{RandomChanges, model, up_node};
    use mosec_scheduler::reconcile::placement::next_placement;

    use super::*;

    fn cache_with_versions(versions: impl IntoIterator<Item = u64>) -> WatchCache {
        let watch_cache = WatchCache::default();
        for version in versions {
            watch_cache.update(&model(version, [up_node(&format!("n{version}"))], vec![]));
        }
        watch_cache
    }

    fn reported(version: u64) -> Option<WatcherVersion> {
        let crc = Some(topology_checksum(
            &model(version, [up_node(&format!("n{version}"))], vec![]).topology(),
        ));
        Some(WatcherVersion::Reported { version, crc })
    }

    /// Returns the version of each update, and whether it contains the whole topology.
    fn summaries(updates: &[proto::TopologyUpdate]) -> Vec<(u64, bool)> {
        let summary =
            |update: &proto::TopologyUpdate| (update.version, matches!(update.change, Some(Change::Full(_))));
        updates.iter().map(summary).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_many_watchers_get_a_burst_as_one_change() {
        for (count, expected) in [(10, &[2, 3, 4][..]), (1000, &[4])] {
            let (cache, stop) = (WatchCache::default(), CancellationToken::new());
            let state = |version| Arc::new(model(version, [up_node(&format!("n{version}"))], vec![]));
            let (sender, receiver) = watch::channel(state(1));
            let _watchers = vec![cache.subscribe(); count];
            let burst = async {
                for version in 2..=4 {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    sender.send_replace(state(version));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
                stop.cancel();
            };
            tokio::join!(cache.run(receiver, stop.clone()), burst);
            let updates = cache.since(Some(WatcherVersion::Sent(1)));
            assert_eq!(Vec::from_iter(updates.iter().map(|it| it.version)), expected);
        }
    }

    #[test]
    fn watcher_gets_the_changes_since_its_version() {
        let watch_cache = cache_with_versions([3, 5, 9]);
        assert_eq!(
            summaries(&watch_cache.since(reported(3))),
            [(5, false), (9, false)]
        );
        assert_eq!(summaries(&watch_cache.since(reported(5))), [(9, false)]);
        assert_eq!(
            summaries(&watch_cache.since(Some(WatcherVersion::Sent(5)))),
            [(9, false)]
        );
        assert_eq!(summaries(&watch_cache.since(reported(9))), []);
        assert_eq!(summaries(&watch_cache.since(reported(10))), []);
        for gap in [
            None,
            reported(4),
            Some(WatcherVersion::Reported {
                version: 3,
                crc: None,
            }),
        ] {
            assert_eq!(summaries(&watch_cache.since(gap)), [(9, true)], "{gap:?}");
        }
        let of_another_cluster = Some(WatcherVersion::Reported {
            version: 3,
            crc: Some(0),
        });
        assert_eq!(
            summaries(&watch_cache.since(of_another_cluster)),
            [(9, true)],
            "the same version of another cluster"
        );
    }

    #[test]
    fn watcher_with_other_content_of_the_newest_version_gets_the_whole_topology() {
        let watch_cache = cache_with_versions([3, 9]);
        for crc in [Some(0), None] {
            let known = WatcherVersion::Reported { version: 9, crc };
            assert_eq!(summaries(&watch_cache.since(Some(known))), [(9, true)], "{crc:?}");
        }
        assert_eq!(summaries(&watch_cache.since(Some(WatcherVersion::Sent(9)))), []);
    }

    #[test]
    fn changes_and_checksums_match_the_whole_topology() {
        for seed in 0..10 {
            let (mut cluster, watch_cache) = (RandomChanges::new(seed), WatchCache::default());
            let mut followed = Topology::default();
            for _ in 0..100 {
                cluster.change();
                if let Some(command) = next_placement(&cluster.model, &cluster.leases, cluster.now) {
                    cluster.apply(command);
                }
                let expected = cluster.model.topology();
                followed.apply(expected.since(&followed)).unwrap();
                assert_eq!(followed, expected, "seed {seed}");
                watch_cache.update(&cluster.model);
                assert_eq!(
                    watch_cache.state.lock().newest_crc,
                    topology_checksum(&expected),
                    "seed {seed}"
                );
            }
        }
    }

    #[test]
    fn old_changes_are_removed() {
        let watch_cache = cache_with_versions(1..=MAX_CHANGES as u64 + 10);
        assert_eq!(watch_cache.state.lock().changes.len(), MAX_CHANGES);
        let newest = MAX_CHANGES as u64 + 10;
        assert_eq!(summaries(&watch_cache.since(reported(5))), [(newest, true)]);
        assert_eq!(watch_cache.since(reported(10)).len(), MAX_CHANGES);
    }
}
