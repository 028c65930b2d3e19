//! Processes that follow a former history until an operator accepts the current one. Kept in the leader's
//! memory. Does not read the clock: the caller passes `now`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mosec_types::{ClusterHistory, HistoryId, Topology};

use super::gateways::MAX_GATEWAYS;
use crate::state::limits::MAX_NODES;

/// How long a report is valid. Processes report every two seconds, so a process is forgotten after four lost
/// reports in a row.
pub const REPORT_TTL: Duration = Duration::from_secs(10);
/// Maximum number of stored reports, enough for every possible agent and gateway.
pub const MAX_REPORTS: usize = MAX_NODES + MAX_GATEWAYS;
/// Maximum number of former histories. Each comes from a lost control plane and has a topology of up to 16
/// MiB.
pub const MAX_HISTORIES: usize = 4;

/// Reports of processes that follow a former history, and the newest topology of each history.
#[derive(Debug, Default)]
pub struct FormerHistories {
    /// Reports by process id.
    reports: BTreeMap<String, Report>,
    topologies: BTreeMap<HistoryId, Arc<Topology>>,
}

#[derive(Debug)]
struct Report {
    /// Role and name of the process, for display.
    reporter: String,
    history: HistoryId,
    received: Instant,
}

/// A former history that processes currently follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FollowedHistory {
    pub history: HistoryId,
    /// Role and name of each process.
    pub processes: BTreeSet<String>,
    /// `None` until a process has sent its topology.
    pub topology: Option<Arc<Topology>>,
}

impl FormerHistories {
    /// Records which history a process follows. Returns whether the process should send its topology, because
    /// that topology is newer than the stored one.
    pub fn record_report(
        &mut self,
        process: &str,
        reporter: &str,
        history: HistoryId,
        version: u64,
        topology: Option<Topology>,
        now: Instant,
    ) -> bool {
        self.reports.retain(|_, report| report.is_valid(now));
        let followed: BTreeSet<_> = self.reports.values().map(|report| report.history).collect();
        self.topologies.retain(|history, _| followed.contains(history));
        let has_capacity = self.reports.len() < MAX_REPORTS || self.reports.contains_key(process);
        if !has_capacity || (followed.len() >= MAX_HISTORIES && !followed.contains(&history)) {
            return false;
        }
        let report = Report {
            reporter: reporter.to_owned(),
            history,
            received: now,
        };
        self.reports.insert(process.to_owned(), report);
        let known = self.topologies.get(&history).map(|topology| topology.version);
        if known >= Some(version) {
            return false;
        }
        match topology {
            Some(topology) => {
                self.topologies.insert(history, Arc::new(topology));
                false
            }
            None => true,
        }
    }

    /// Returns the former histories that processes currently follow, except those that `current` replaces.
    pub fn list(&self, current: Option<&ClusterHistory>, now: Instant) -> Vec<FollowedHistory> {
        let mut followed: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        let is_former = |report: &&Report| {
            report.is_valid(now) && current.is_some_and(|current| !current.includes(report.history))
        };
        for report in self.reports.values().filter(is_former) {
            let processes = followed.entry(report.history).or_default();
            processes.insert(report.reporter.clone());
        }
        let with_topology = |(history, processes)| FollowedHistory {
            history,
            processes,
            topology: self.topologies.get(&history).cloned(),
        };
        followed.into_iter().map(with_topology).collect()
    }
}

impl Report {
    fn is_valid(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.received) < REPORT_TTL
    }
}

impl FollowedHistory {
    /// Returns the names of the pipelines that run in this history.
    pub fn pipelines(&self) -> BTreeSet<String> {
        let deployments = self.topology.iter().flat_map(|topology| &topology.deployments);
        let running = deployments.filter(|deployment| deployment.phase.needs_replicas());
        running
            .map(|deployment| deployment.spec.name.to_string())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> HistoryId {
        HistoryId::new(number).unwrap()
    }

    fn topology(version: u64) -> Option<Topology> {
        Some(Topology {
            version,
            ..Topology::default()
        })
    }

    #[test]
    fn newest_topology_is_requested_once() {
        let (mut former, now) = (FormerHistories::default(), Instant::now());
        assert!(former.record_report("1", "gateway/x", id(1), 5, None, now));
        assert!(!former.record_report("1", "gateway/x", id(1), 5, topology(5), now));
        assert!(
            !former.record_report("2", "agent/a", id(1), 4, None, now),
            "an older topology"
        );
        assert!(
            former.record_report("3", "agent/b", id(1), 6, None, now),
            "a newer topology"
        );
        let current = ClusterHistory::new(id(9));
        let list = former.list(Some(&current), now);
        assert_eq!(list.len(), 1);
        assert_eq!(
            list[0].processes.iter().collect::<Vec<_>>(),
            ["agent/a", "agent/b", "gateway/x"]
        );
        assert_eq!(list[0].topology.as_ref().unwrap().version, 5);
    }

    #[test]
    fn accepted_and_unreachable_processes_are_not_listed() {
        let (mut former, now) = (FormerHistories::default(), Instant::now());
        former.record_report("1", "gateway/x", id(1), 5, topology(5), now);
        let mut current = ClusterHistory::new(id(9));
        assert_eq!(former.list(Some(&current), now).len(), 1);
        assert_eq!(former.list(None, now), [], "the log has no history yet");
        assert_eq!(former.list(Some(&current), now + REPORT_TTL), []);
        current.replaces.insert(id(1));
        assert_eq!(former.list(Some(&current), now), []);
    }

    #[test]
    fn number_of_histories_is_limited() {
        let (mut former, now) = (FormerHistories::default(), Instant::now());
        for number in 1..=10 {
            let process = number.to_string();
            former.record_report(&process, &process, id(number), 1, topology(1), now);
        }
        assert_eq!(former.topologies.len(), MAX_HISTORIES);
        // This report arrives after the others have expired.
        former.record_report("x", "x", id(20), 1, None, now + REPORT_TTL);
        assert_eq!((former.topologies.len(), former.reports.len()), (0, 1));
    }
}
