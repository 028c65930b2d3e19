//! The links of gateways and agents, which decide where requests can arrive (ADR 79). The caller passes `now`.
//!
//! A link is open, broken, or neither: a process connects to a node only when that has a replica for it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mosec_types::reach::Transport;
use mosec_types::{Incarnation, NodeId};

use super::reach::REPORT_TTL;
use crate::planner::partitions::Partitions;

/// Time for which a node must be unreachable while it sends heartbeats. It covers another attempt to connect, so that an
/// agent that has just restarted or paused keeps its replicas.
const BROKEN_AFTER: Duration = Duration::from_secs(3);
/// Time for which a newly linked node waits for the other gateways. By then, their links are open or broken.
const WAIT_FOR_ALL_GATEWAYS: Duration = Duration::from_secs(10);

/// A process that sends requests to nodes.
#[derive(Clone, Copy)]
pub(crate) enum Upstream<'a> {
    Gateway(&'a str),
    Agent(&'a NodeId),
}

/// The last report of each upstream.
#[derive(Debug, Default)]
pub struct LinkReports {
    gateways: BTreeMap<String, Report>,
    agents: BTreeMap<NodeId, Report>,
    /// The nodes to which any gateway has a link. Those that still wait for the others have the time of the first one.
    waits: BTreeMap<NodeId, Option<Instant>>,
    /// Whether a node has links from all gateways that have any. Otherwise, each may be meant to have its own nodes.
    has_common_node: bool,
    /// The number of gateways from which the two fields above were derived.
    compared: usize,
}

#[derive(Debug)]
struct Report {
    received: Instant,
    /// `None` for processes of earlier releases, which report only failures.
    linked: Option<BTreeMap<NodeId, Transport>>,
    /// The agents that it cannot reach, and since when.
    failing: BTreeMap<NodeId, (Incarnation, Instant)>,
}

impl LinkReports {
    /// Replaces the report of an upstream. Returns whether its open links have changed.
    ///
    /// `failing` must contain only agents that send heartbeats. The leases decide about the others.
    pub(crate) fn record(
        &mut self,
        from: Upstream<'_>,
        linked: Option<BTreeMap<NodeId, Transport>>,
        failing: Vec<(NodeId, Incarnation)>,
        now: Instant,
    ) -> bool {
        let empty = Report {
            received: now,
            linked: None,
            failing: BTreeMap::new(),
        };
        let report = match from {
            Upstream::Gateway(name) => self.gateways.entry(name.to_owned()).or_insert(empty),
            Upstream::Agent(node) => self.agents.entry(node.clone()).or_insert(empty),
        };
        let with_start = |(node, incarnation)| {
            let known = report.failing.get(&node).filter(|it| it.0 == incarnation);
            (node, known.copied().unwrap_or((incarnation, now)))
        };
        let failing = failing.into_iter().map(with_start).collect();
        let has_changed = report.linked != linked;
        *report = Report {
            received: now,
            linked,
            failing,
        };
        if matches!(from, Upstream::Gateway(_)) && has_changed {
            self.compare_gateways(now);
        }
        has_changed
    }

    fn compare_gateways(&mut self, now: Instant) {
        let lists = self.gateways.values().filter_map(|it| it.linked.as_ref());
        let lists = Vec::from_iter(lists.filter(|it| !it.is_empty()));
        let mut counts = BTreeMap::<_, usize>::new();
        for node in lists.iter().copied().flat_map(BTreeMap::keys) {
            *counts.entry(node).or_default() += 1;
        }
        self.compared = self.gateways.len();
        self.has_common_node = counts.values().any(|&count| count == lists.len());
        let with_wait = |(node, count): (&NodeId, usize)| {
            let since = self.waits.get(node).copied().unwrap_or(Some(now));
            let waits = |&at: &Instant| {
                self.has_common_node && count < lists.len() && now < at + WAIT_FOR_ALL_GATEWAYS
            };
            (node.clone(), since.filter(waits))
        };
        self.waits = counts.into_iter().map(with_wait).collect();
    }

    pub(crate) fn remove_gateway(&mut self, name: &str) {
        self.gateways.remove(name);
    }

    pub(crate) fn forget_old(&mut self, now: Instant) {
        self.gateways.retain(|_, it| now < it.received + REPORT_TTL);
        self.agents.retain(|_, it| now < it.received + REPORT_TTL);
        if self.compared != self.gateways.len() || self.waits.values().any(Option::is_some) {
            self.compare_gateways(now);
        }
    }

    /// Returns whether an agent has a link to a node, or any gateway if `from` is `None`.
    ///
    /// Upstreams that do not report hold nothing up. A cluster may get its pipelines before its first gateway.
    pub(crate) fn is_open(&self, from: Option<&NodeId>, to: &NodeId) -> bool {
        match from {
            None if matches!(self.waits.get(to), Some(Some(_))) => false,
            None => self.gateways.is_empty() || self.gateways.values().any(|it| it.is_open(to)),
            Some(from) => self.agents.get(from).is_none_or(|it| it.is_open(to)),
        }
    }

    /// Returns whether an agent keeps failing to reach a node, or each gateway if `from` is `None`.
    pub(crate) fn is_broken(&self, from: Option<&NodeId>, to: &NodeId) -> bool {
        match from {
            None => !self.gateways.is_empty() && self.gateways.values().all(|it| it.is_broken(to)),
            Some(from) => self.agents.get(from).is_some_and(|it| it.is_broken(to)),
        }
    }

    /// Returns the number of upstreams that reach each node with each transport.
    pub fn counts(&self) -> BTreeMap<(&NodeId, Transport), u32> {
        let mut counts = BTreeMap::new();
        let reports = self.gateways.values().chain(self.agents.values());
        for (node, &transport) in reports.filter_map(|it| it.linked.as_ref()).flatten() {
            *counts.entry((node, transport)).or_default() += 1;
        }
        counts
    }

    pub(crate) fn partitions(&self) -> Partitions {
        let mut all = Partitions::default();
        let gateways = self.gateways.values().map(|it| (None, it));
        for (from, report) in gateways.chain(self.agents.iter().map(|(node, it)| (Some(node), it))) {
            for to in report.failing.keys().filter(|to| report.is_broken(to)) {
                if let Some(from) = from {
                    all.from_agents
                        .entry(to.clone())
                        .or_default()
                        .insert(from.clone());
                } else if self.is_broken(None, to) {
                    all.from_gateways.insert(to.clone());
                }
                if report.has_links() {
                    all.doubtful.insert(to.clone());
                }
            }
        }
        let working = self
            .gateways
            .values()
            .filter(|it| it.has_links() && self.has_common_node);
        let broken =
            |it: &Report| BTreeSet::from_iter(it.failing.keys().filter(|to| it.is_broken(to)).cloned());
        all.of_each_gateway = working
            .map(broken)
            .filter(|it| !it.is_subset(&all.from_gateways))
            .collect();
        all
    }
}

impl Report {
    fn has_links(&self) -> bool {
        self.linked.as_ref().is_some_and(|it| !it.is_empty())
    }

    fn is_open(&self, to: &NodeId) -> bool {
        self.linked
            .as_ref()
            .map_or(!self.failing.contains_key(to), |it| it.contains_key(to))
    }

    fn is_broken(&self, to: &NodeId) -> bool {
        self.failing
            .get(to)
            .is_some_and(|&(_, since)| self.received >= since + BROKEN_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::node_id;

    #[test]
    fn a_link_is_broken_if_each_gateway_keeps_failing_with_the_same_agent() {
        let (mut links, start, node) = (LinkReports::default(), Instant::now(), node_id("a"));
        for (second, gateway, failing, expected) in [
            (0, "x", Some(1), false),
            (3, "x", Some(2), false),
            (6, "x", Some(2), true),
            (6, "y", None, false),
            (7, "y", Some(2), false),
            (10, "y", Some(2), true),
        ] {
            let failing = Vec::from_iter(failing.map(|it| (node.clone(), Incarnation(it))));
            links.record(
                Upstream::Gateway(gateway),
                Some([].into()),
                failing,
                start + Duration::from_secs(second),
            );
            assert_eq!(links.is_broken(None, &node), expected, "{gateway} at {second}");
            assert!(!links.is_open(None, &node));
        }
        links.forget_old(start + Duration::from_secs(10) + REPORT_TTL);
        assert!(links.is_open(None, &node) && !links.is_broken(None, &node));
    }

    #[test]
    fn a_gateway_that_has_left_no_longer_hides_the_partition_of_another() {
        let (mut links, start) = (LinkReports::default(), Instant::now());
        for now in [start, start + BROKEN_AFTER] {
            for (gateway, linked, failing) in [
                ("z", &["c"][..], None),
                ("x", &["a", "b"], None),
                ("y", &["a"], Some("b")),
            ] {
                let linked = Some(
                    linked
                        .iter()
                        .map(|name| (node_id(name), Transport::Tcp))
                        .collect(),
                );
                let failing = Vec::from_iter(failing.map(|name| (node_id(name), Incarnation(1))));
                links.record(Upstream::Gateway(gateway), linked, failing, now);
            }
        }
        assert!(links.partitions().of_each_gateway.is_empty());
        assert_eq!(Vec::from_iter(links.counts().into_values()), [2, 1, 1]);
        links.remove_gateway("z");
        links.forget_old(start + BROKEN_AFTER);
        assert_eq!(links.partitions().of_each_gateway.len(), 1);
    }

    #[test]
    fn an_earlier_release_reaches_all_nodes_that_it_does_not_report() {
        let (mut links, [a, b, c]) = (LinkReports::default(), ["a", "b", "c"].map(node_id));
        for (upstream, from) in [(Upstream::Gateway("x"), None), (Upstream::Agent(&a), Some(&a))] {
            links.record(upstream, None, vec![(b.clone(), Incarnation(1))], Instant::now());
            assert!(!links.is_open(from, &b) && links.is_open(from, &c));
        }
    }
}
