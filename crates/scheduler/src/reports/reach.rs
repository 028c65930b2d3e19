//! Nodes that gateways and agents cannot reach. Kept in the leader's memory. Does not read the clock: the
//! caller passes `now`.
//!
//! This data is used for `mosectl status` and for the gateways' health checks. It affects decisions only if
//! the node's heartbeats are missing too. For the other nodes, `links` compares the reports of all processes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mosec_types::topology::Node;
use mosec_types::{NodeId, Unreachable};

/// How long a report is valid. Processes report every second, so a process is forgotten after five lost
/// reports in a row.
pub const REPORT_TTL: Duration = Duration::from_secs(5);

/// Maximum number of processes whose reports are kept, with up to 64 nodes each. Reports of further processes
/// are ignored.
pub const MAX_REPORTS: usize = 1024;

/// The last report of each process that cannot reach a node.
#[derive(Debug, Default)]
pub struct UnreachableReports {
    /// Reports by process: an agent's node, or one run of a gateway.
    reports: BTreeMap<String, Report>,
}

#[derive(Debug)]
struct Report {
    received: Instant,
    /// Role and name of the process, for display.
    reporter: String,
    nodes: Vec<Unreachable>,
}

/// An unreachable node, and the process that reported it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnreachableReport<'a> {
    /// Role and name of the process.
    pub reporter: &'a str,
    pub address: &'a str,
    pub cause: &'a str,
}

impl UnreachableReports {
    /// Replaces the last report of the same `process`. An empty report means that all nodes are reachable.
    pub fn record_report(&mut self, process: &str, reporter: &str, nodes: Vec<Unreachable>, now: Instant) {
        if nodes.is_empty() {
            self.reports.remove(process);
            return;
        }
        self.reports.retain(|_, report| report.is_valid(now));
        if self.reports.len() >= MAX_REPORTS && !self.reports.contains_key(process) {
            return;
        }
        let report = Report {
            received: now,
            reporter: reporter.to_owned(),
            nodes,
        };
        self.reports.insert(process.to_owned(), report);
    }

    /// Returns the nodes that any process cannot reach.
    pub fn nodes(&self, now: Instant) -> BTreeSet<&NodeId> {
        let valid = self.reports.values().filter(|report| report.is_valid(now));
        valid
            .flat_map(|report| &report.nodes)
            .map(|found| &found.node)
            .collect()
    }

    /// Returns the valid reports by node, with the latest cause for each reporting process and address.
    ///
    /// Reports are merged by display name, because a restarted gateway may have two valid reports. A report
    /// may also name a node several times.
    pub fn reports_by_node(&self, now: Instant) -> BTreeMap<&NodeId, Vec<UnreachableReport<'_>>> {
        let mut reports: Vec<_> = self
            .reports
            .values()
            .filter(|report| report.is_valid(now))
            .collect();
        reports.sort_by_key(|report| report.received);
        let mut nodes: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for report in reports {
            for found in &report.nodes {
                let key = (report.reporter.as_str(), found.address.as_str());
                nodes.entry(&found.node).or_default().insert(key, &*found.cause);
            }
        }
        let to_report = |((reporter, address), cause)| UnreachableReport {
            reporter,
            address,
            cause,
        };
        nodes
            .into_iter()
            .map(|(node, found)| (node, found.into_iter().map(to_report).collect()))
            .collect()
    }
}

impl Report {
    fn is_valid(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.received) < REPORT_TTL
    }
}

impl UnreachableReport<'_> {
    /// Returns whether the report is about the node's current address.
    pub fn is_about(&self, node: &Node) -> bool {
        self.address == node.address
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{node_id, up_node};

    fn unreachable_node(node: &str) -> Vec<Unreachable> {
        vec![Unreachable::new(node_id(node), "a:7443", "no answer")]
    }

    fn reporters(reach: &UnreachableReports, node: &str, now: Instant) -> Vec<String> {
        let nodes = reach.reports_by_node(now);
        let found = nodes.get(&node_id(node)).into_iter().flatten();
        found.map(|found| found.reporter.to_owned()).collect()
    }

    #[test]
    fn only_the_last_valid_report_of_each_process_is_used() {
        let (mut reach, start) = (UnreachableReports::default(), Instant::now());
        reach.record_report("1", "gateway/x", unreachable_node("a"), start);
        reach.record_report("2", "gateway/y", unreachable_node("a"), start + REPORT_TTL / 2);
        assert_eq!(
            reporters(&reach, "a", start + REPORT_TTL / 2),
            ["gateway/x", "gateway/y"]
        );
        assert_eq!(reporters(&reach, "a", start + REPORT_TTL), ["gateway/y"]);
        reach.record_report("2", "gateway/y", unreachable_node("b"), start + REPORT_TTL);
        assert_eq!(reporters(&reach, "b", start + REPORT_TTL), ["gateway/y"]);
        assert_eq!(reach.reports.len(), 1, "expired reports are removed");
        reach.record_report("2", "gateway/y", Vec::new(), start + REPORT_TTL);
        assert!(reach.reports.is_empty());
    }

    #[test]
    fn processes_and_addresses_are_counted_once() {
        let (mut reach, start) = (UnreachableReports::default(), Instant::now());
        let caused = |cause: &str| Unreachable::new(node_id("a"), "a:7443", cause);
        // The key of the first run sorts last.
        reach.record_report("2", "gateway/x", vec![caused("no answer")], start);
        let restarted = vec![caused("refused"); 64];
        reach.record_report("1", "gateway/x", restarted, start + Duration::from_secs(1));
        let elsewhere = Unreachable::new(node_id("a"), "b:7443", "no answer");
        reach.record_report("3", "gateway/y", vec![caused("no answer"), elsewhere], start);
        let nodes = reach.reports_by_node(start + Duration::from_secs(1));
        let found = nodes[&node_id("a")].iter();
        let found: Vec<_> = found
            .map(|found| (found.reporter, found.address, found.cause))
            .collect();
        assert_eq!(
            found,
            [
                ("gateway/x", "a:7443", "refused"),
                ("gateway/y", "a:7443", "no answer"),
                ("gateway/y", "b:7443", "no answer"),
            ]
        );
    }

    #[test]
    fn number_of_reports_is_limited() {
        let (mut reach, now) = (UnreachableReports::default(), Instant::now());
        for number in 0..=MAX_REPORTS {
            reach.record_report(&number.to_string(), "gateway/x", unreachable_node("a"), now);
        }
        assert_eq!(reach.reports.len(), MAX_REPORTS);
        // Reports of known processes are still accepted.
        reach.record_report("0", "gateway/x", unreachable_node("b"), now);
        assert_eq!(reporters(&reach, "b", now).len(), 1);
    }

    #[test]
    fn reports_about_an_old_address_are_ignored() {
        let found = UnreachableReport {
            reporter: "gateway/x",
            address: "elsewhere:7443",
            cause: "no answer",
        };
        assert!(!found.is_about(&up_node("a")));
        let found = UnreachableReport {
            address: "a:7443",
            ..found
        };
        assert!(found.is_about(&up_node("a")));
    }
}
