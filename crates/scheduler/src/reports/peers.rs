//! Passes the results of each stage between its nodes (ADR 77). Does not read the clock: the caller passes `now`.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use mosec_types::peers::{Peers, Pressure, Speed, StrictTally, Tally};
use mosec_types::recent::Recent;
use mosec_types::{NodeId, StageKey};

/// Two missed heartbeats. It is also the interval at which older reports are removed.
const SILENT_AFTER: Duration = Duration::from_millis(2500);
/// The interval of the reports with the load.
const PRESSURE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct PeerReports {
    stages: HashMap<StageKey, Stage>,
    cleaned: Option<Instant>,
    pressure_updated: Option<Instant>,
}

#[derive(Default)]
struct Stage {
    total: Tally,
    strict_total: StrictTally,
    pressure: Pressure,
    nodes: BTreeMap<NodeId, Report>,
}

struct Report {
    peers: Peers,
    expires: Instant,
    /// The totals of the stage after this report.
    total: Tally,
    strict_total: StrictTally,
}

impl PeerReports {
    /// Records the report of a node, and returns the sum of the others, unless the stage is idle and the node can take over.
    ///
    /// Even an idle node needs their results, because the trials of its replicas depend on them.
    pub fn exchange(&mut self, node: &NodeId, key: StageKey, peers: Peers, now: Instant) -> Option<Peers> {
        self.forget_old(now);
        let stage = self.stages.entry(key).or_default();
        let last = stage.nodes.get(node);
        let tally = last.map_or_else(Tally::default, |last| stage.total.since(last.total));
        let strict_tally = last.map_or_else(StrictTally::default, |last| {
            stage.strict_total.since(last.strict_total)
        });
        stage.total += peers.tally;
        stage.strict_total += peers.strict_tally;
        stage.nodes.insert(
            node.clone(),
            Report {
                peers,
                expires: now + SILENT_AFTER,
                total: stage.total,
                strict_total: stage.strict_total,
            },
        );
        if peers.can_take_over && peers.rate == 0.0 && tally.total() == 0 && strict_tally.all.total() == 0 {
            return None;
        }
        let others = stage
            .nodes
            .iter()
            .filter(|(id, it)| now < it.expires && *id != node);
        let others = others.map(|(_, it)| &it.peers);
        let has_other_offer = others.clone().any(|it| it.can_take_over);
        Some(Peers {
            tally,
            strict_tally,
            has_other_offer,
            pressure: stage.pressure,
            // A node withdraws its own offer first, so that two nodes never leave their requests to each other.
            can_take_over: !peers.can_take_over && has_other_offer,
            is_restarting: others.clone().any(|it| it.is_restarting),
            rate: others.clone().map(|it| it.rate).sum(),
            speed: Speed::of_fastest(others.filter_map(|it| it.speed)),
        })
    }

    /// Adds up the queues of each stage from the `rates` of all processes, unless this was done recently.
    pub fn update_pressure<'a>(&mut self, rates: impl Iterator<Item = &'a Recent>, now: Instant) {
        if self
            .pressure_updated
            .is_some_and(|at| now < at + PRESSURE_INTERVAL)
        {
            return;
        }
        self.pressure_updated = Some(now);
        for stage in self.stages.values_mut() {
            stage.pressure = Pressure::default();
        }
        for (key, work) in rates.flat_map(|it| &it.stages) {
            if let Some(stage) = self.stages.get_mut(key) {
                stage.pressure.add(work);
            }
        }
    }

    fn forget_old(&mut self, now: Instant) {
        if self.cleaned.is_none_or(|at| now >= at + SILENT_AFTER) {
            self.cleaned = Some(now);
            self.stages.retain(|_, stage| {
                stage.nodes.retain(|_, report| now < report.expires);
                !stage.nodes.is_empty()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use mosec_types::recent::StageWork;
    use mosec_types::{Revision, StageIndex};

    use super::*;
    use crate::fixtures::node_id;

    #[test]
    fn a_node_learns_each_result_once_and_relies_only_on_current_offers() {
        let (mut reports, start) = (PeerReports::default(), Instant::now());
        let key = StageKey {
            revision: Revision(1),
            stage: StageIndex(0),
        };
        // The second, the node, its successes and offer, and those in the response.
        for (second, node, (successes, can_take_over), expected) in [
            (0, "a", (1, true), (0, false)),
            (0, "b", (5, true), (0, false)),
            (1, "a", (2, false), (5, true)),
            (1, "a", (0, false), (0, true)),
            (1, "b", (0, false), (2, false)),
            (2, "b", (3, true), (0, false)),
            (3, "a", (0, false), (3, true)),
            (5, "a", (0, false), (0, false)),
        ] {
            let tally = Tally {
                successes,
                failures: 0,
            };
            let own = Peers {
                tally,
                strict_tally: StrictTally {
                    all: tally,
                    reference: tally,
                },
                can_take_over,
                rate: 1.0,
                ..Peers::default()
            };
            let now = start + Duration::from_secs(second);
            let others = reports.exchange(&node_id(node), key, own, now).unwrap();
            let StrictTally { all, reference } = others.strict_tally;
            assert_eq!([all, reference], [others.tally; 2]);
            assert_eq!(
                (others.tally.successes, others.can_take_over),
                expected,
                "{node} at {second}"
            );
        }
        let idle = Peers {
            can_take_over: true,
            ..Peers::default()
        };
        let (mut busy, now) = (idle, start + Duration::from_secs(5));
        busy.tally.successes = 7;
        reports.exchange(&node_id("b"), key, busy, now);
        for expected in [Some(busy.tally), None] {
            let others = reports.exchange(&node_id("a"), key, idle, now);
            assert_eq!(others.map(|it| it.tally), expected);
        }
        reports.forget_old(start + Duration::from_secs(9));
        assert!(reports.stages.is_empty());
    }

    #[test]
    fn a_node_learns_the_current_sum_of_all_queues() {
        let (mut reports, start) = (PeerReports::default(), Instant::now());
        let key = StageKey {
            revision: Revision(1),
            stage: StageIndex(0),
        };
        let work = StageWork {
            queued: 3.0,
            expired: 1.0,
            ..StageWork::default()
        };
        let recent = Recent {
            stages: vec![(key, work)],
            ..Recent::default()
        };
        reports.exchange(&node_id("a"), key, Peers::default(), start);
        for (second, gateways, queued, expired) in [(1, 2, 6.0, 2.0), (2, 0, 0.0, 0.0)] {
            let now = start + Duration::from_secs(second);
            reports.update_pressure(std::iter::repeat_n(&recent, gateways), now);
            let others = reports.exchange(&node_id("a"), key, Peers::default(), now);
            assert_eq!(others.unwrap().pressure, Pressure { queued, expired });
        }
    }
}
