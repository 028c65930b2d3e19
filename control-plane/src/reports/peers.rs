//! Passes the results of each stage between its nodes (ADR 77). Does not read the clock: the caller passes `now`.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use mosec_types::peers::{Peers, Speed, Tally};
use mosec_types::{NodeId, StageKey};

/// Two missed heartbeats. It is also the interval at which older reports are removed.
const SILENT_AFTER: Duration = Duration::from_millis(2500);

#[derive(Default)]
pub(crate) struct PeerReports {
    stages: HashMap<StageKey, Stage>,
    cleaned: Option<Instant>,
}

#[derive(Default)]
struct Stage {
    total: Tally,
    nodes: BTreeMap<NodeId, Report>,
}

struct Report {
    peers: Peers,
    expires: Instant,
    /// [`Stage::total`] after this report.
    total: Tally,
}

impl PeerReports {
    /// Records the report of a node, and returns the sum of the others, unless the stage is idle and the node can take over.
    ///
    /// Even an idle node needs their results, because the trials of its replicas depend on them.
    pub(crate) fn exchange(
        &mut self,
        node: &NodeId,
        key: StageKey,
        peers: Peers,
        now: Instant,
    ) -> Option<Peers> {
        self.forget_old(now);
        let stage = self.stages.entry(key).or_default();
        let tally = stage.nodes.get(node).map(|last| stage.total.since(last.total));
        stage.total += peers.tally;
        let (expires, total) = (now + SILENT_AFTER, stage.total);
        stage.nodes.insert(
            node.clone(),
            Report {
                peers,
                expires,
                total,
            },
        );
        if peers.can_take_over && peers.rate == 0.0 && tally.is_none_or(|it| it.total() == 0) {
            return None;
        }
        let others = stage
            .nodes
            .iter()
            .filter(|(id, it)| now < it.expires && *id != node);
        let others = others.map(|(_, it)| &it.peers);
        Some(Peers {
            tally: tally.unwrap_or_default(),
            // A node withdraws its own offer first, so that two nodes never leave their requests to each other.
            can_take_over: !peers.can_take_over && others.clone().any(|it| it.can_take_over),
            is_restarting: others.clone().any(|it| it.is_restarting),
            rate: others.clone().map(|it| it.rate).sum(),
            speed: Speed::of_fastest(others.filter_map(|it| it.speed)),
        })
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
                can_take_over,
                rate: 1.0,
                ..Peers::default()
            };
            let now = start + Duration::from_secs(second);
            let others = reports.exchange(&node_id(node), key, own, now).unwrap();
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
}
