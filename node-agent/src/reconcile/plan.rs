//! Decides which replicas and links a node needs. Pure.

use std::collections::BTreeSet;

use mosec_types::topology::{Deployment, Node, Phase};
use mosec_types::{NodeId, PipelineSpec, ReplicaId, Revision, StageKey, Topology};

/// Identifies a replica among all stages.
pub(crate) type ReplicaKey = (StageKey, ReplicaId);

/// Replicas to start and to stop, so that the node matches the topology.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) start: Vec<ReplicaKey>,
    pub(crate) stop: Vec<ReplicaKey>,
}

/// Compares the replicas that `topology` places on `node` with those that are running.
pub(crate) fn plan(topology: &Topology, node: &NodeId, running: &BTreeSet<ReplicaKey>) -> Plan {
    // A revision that no longer needs replicas may still have placements. Their replicas finish requests from earlier
    // stages, but are not started again.
    let may_start = |deployment: &Deployment| deployment.phase.needs_replicas();
    Plan {
        start: placed_replicas(topology, node, may_start)
            .difference(running)
            .copied()
            .collect(),
        stop: running
            .difference(&placed_replicas(topology, node, |_| true))
            .copied()
            .collect(),
    }
}

/// Returns the replicas on `node` of the deployments that `filter` accepts.
fn placed_replicas(
    topology: &Topology,
    node: &NodeId,
    filter: impl Fn(&Deployment) -> bool,
) -> BTreeSet<ReplicaKey> {
    let deployments = topology
        .deployments
        .iter()
        .filter(|deployment| filter(deployment));
    let placements = deployments.flat_map(|deployment| {
        let on_node = deployment
            .placements
            .iter()
            .filter(|placement| &placement.node == node);
        on_node.map(|placement| {
            let key = StageKey {
                revision: deployment.revision,
                stage: placement.stage,
            };
            (key, placement.replica)
        })
    });
    placements.collect()
}

/// Returns whether a replica without a placement should keep serving its sessions.
///
/// Other replicas must take the new sessions. Otherwise, the pipeline stops, or an update in place needs the resources.
pub(crate) fn keeps_sessions(topology: &Topology, spec: &PipelineSpec, key: StageKey) -> bool {
    let Some(own) = spec.stage(key.stage).filter(|it| it.sessions().is_some()) else {
        return false;
    };
    let has_failed = |it: &Deployment| matches!(it.phase, Phase::Failed { .. });
    let takes_over = |it: &Deployment| {
        it.spec.name == spec.name
            && it.phase.accepts_requests()
            && it.stages().any(|(index, stage)| {
                stage.name == own.name && stage.sessions().is_some() && !it.nodes_of(index).is_empty()
            })
    };
    !topology.deployment(key.revision).is_some_and(has_failed) && topology.deployments.iter().any(takes_over)
}

/// Returns all stages that follow another one on a route, or that are called. Agents send requests only to these stages.
pub(crate) fn later_stages(topology: &Topology) -> BTreeSet<StageKey> {
    let unfinished = topology
        .deployments
        .iter()
        .filter(|deployment| !deployment.is_finished());
    unfinished
        .flat_map(|deployment| {
            deployment.spec.edges().map(|(_, stage)| StageKey {
                revision: deployment.revision,
                stage,
            })
        })
        .collect()
}

/// Returns the other nodes to which `node` may have to send requests.
///
/// `running`: revisions with a replica on `node`, including replicas that are stopping.
pub(crate) fn later_nodes(topology: &Topology, node: &NodeId, running: &BTreeSet<Revision>) -> Vec<Node> {
    let runs_on_node =
        |d: &Deployment| running.contains(&d.revision) || d.placements.iter().any(|p| &p.node == node);
    let mut ids = BTreeSet::new();
    for deployment in topology
        .deployments
        .iter()
        .filter(|deployment| runs_on_node(deployment))
    {
        for (_, stage) in deployment.spec.edges() {
            ids.extend(deployment.nodes_of(stage));
        }
    }
    ids.into_iter()
        .filter(|id| *id != node)
        .filter_map(|id| topology.node(id))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mosec_types::StageIndex;
    use mosec_types::topology::{Phase, Placement};

    use super::*;
    use crate::pool::credit_windows::Upstream;
    use crate::tests::{key, node_entry, spec_with_routes};

    fn node(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    fn slot(revision: u64, stage: u16, replica: u32) -> ReplicaKey {
        (key(revision, stage), ReplicaId(replica))
    }

    /// `placements`: stage, replica and node of each placement.
    fn deployment(
        revision: u64,
        phase: Phase,
        routes: &[&[u16]],
        placements: &[(u16, u32, &str)],
    ) -> Deployment {
        let spec = Arc::new(spec_with_routes(routes));
        let placements = placements.iter().map(|(stage, replica, name)| Placement {
            stage: StageIndex(*stage),
            replica: ReplicaId(*replica),
            node: node(name),
            gpus: Vec::new(),
            rank: None,
        });
        Deployment::new(Revision(revision), spec, phase, placements.collect())
    }

    fn failure() -> Phase {
        Phase::Failed {
            reason: "no model".into(),
        }
    }

    fn topology(deployments: Vec<Deployment>) -> Topology {
        Topology {
            version: 1,
            nodes: ["a", "b", "c"].map(node_entry).into(),
            deployments,
            ..Topology::default()
        }
    }

    #[test]
    fn a_plan_contains_the_difference_between_topology_and_running_replicas() {
        let placed: &[(u16, u32, &str)] = &[(0, 1, "a"), (0, 2, "b"), (1, 1, "a")];
        let serving = |revision| deployment(revision, Phase::Serving, &[&[0, 1]], placed);
        let starting = deployment(2, Phase::Starting, &[&[0, 1]], &[(0, 1, "a")]);
        let failed = deployment(3, failure(), &[&[0, 1]], placed);
        type Case = (
            &'static str,
            Vec<Deployment>,
            &'static [(u64, u16, u32)],
            Vec<ReplicaKey>,
            Vec<ReplicaKey>,
        );
        let cases: [Case; 8] = [
            ("no deployments", vec![], &[], vec![], vec![]),
            (
                "nothing runs yet",
                vec![serving(1)],
                &[],
                vec![slot(1, 0, 1), slot(1, 1, 1)],
                vec![],
            ),
            (
                "everything runs",
                vec![serving(1)],
                &[(1, 0, 1), (1, 1, 1)],
                vec![],
                vec![],
            ),
            (
                "a replica moved here",
                vec![serving(1)],
                &[(1, 1, 1)],
                vec![slot(1, 0, 1)],
                vec![],
            ),
            (
                "a replica moved away",
                vec![serving(1)],
                &[(1, 0, 1), (1, 0, 2), (1, 1, 1)],
                vec![],
                vec![slot(1, 0, 2)],
            ),
            (
                "a rollout starts new replicas while the old ones serve",
                vec![serving(1), starting],
                &[(1, 0, 1), (1, 1, 1)],
                vec![slot(2, 0, 1)],
                vec![],
            ),
            (
                "a failed revision keeps its replica, and a removed one does not",
                vec![failed],
                &[(1, 0, 1), (3, 0, 1)],
                vec![],
                vec![slot(1, 0, 1)],
            ),
            (
                "the first stage of a revision has finished",
                vec![deployment(3, Phase::Retiring, &[&[0, 1]], &[(1, 1, "a")])],
                &[(3, 0, 1), (3, 1, 1)],
                vec![],
                vec![slot(3, 0, 1)],
            ),
        ];
        for (name, deployments, running, start, stop) in cases {
            let running = running
                .iter()
                .map(|&(revision, stage, replica)| slot(revision, stage, replica))
                .collect();
            assert_eq!(
                plan(&topology(deployments), &node("a"), &running),
                Plan { start, stop },
                "{name}"
            );
        }
    }

    #[test]
    fn later_stages_are_those_that_follow_another_one_on_a_route() {
        let routes: &[&[u16]] = &[&[0, 2], &[1, 2, 3], &[2]];
        let deployments = vec![
            deployment(1, Phase::Serving, routes, &[]),
            deployment(2, Phase::Starting, &[&[0, 1]], &[]),
            deployment(3, failure(), &[&[0, 1]], &[]),
            deployment(4, Phase::Serving, &[&[0], &[]], &[]),
        ];
        let senders = (0..4).map(|stage| {
            let sends = |upstream: Upstream| upstream.sends_to(&deployments[0].spec, StageIndex(stage));
            (sends(Upstream::Gateway), sends(Upstream::Agent))
        });
        let senders: Vec<_> = senders.collect();
        let expected = [(true, false), (true, false), (true, true), (false, true)];
        assert_eq!(
            senders, expected,
            "gateways and agents may send to the same stage"
        );
        let later = later_stages(&topology(deployments));
        assert_eq!(later, BTreeSet::from([key(1, 2), key(1, 3), key(2, 1)]));
    }

    #[test]
    fn a_callee_without_a_route_gets_a_dispatcher_and_links() {
        let mut deployment = deployment(1, Phase::Serving, &[&[0]], &[(0, 1, "a"), (1, 1, "b")]);
        Arc::make_mut(&mut deployment.spec).stages[0].calls = [("b".into(), StageIndex(1))].into();
        let topology = topology(vec![deployment]);
        assert_eq!(later_stages(&topology), BTreeSet::from([key(1, 1)]));
        assert_eq!(
            later_nodes(&topology, &node("a"), &BTreeSet::new()),
            [node_entry("b")]
        );
    }

    #[test]
    fn later_nodes_run_the_stages_after_those_of_this_node() {
        let placed: &[(u16, u32, &str)] = &[(0, 1, "a"), (1, 1, "b"), (1, 2, "a"), (0, 2, "c")];
        let names = |deployments: Vec<Deployment>, here: &str| -> Vec<String> {
            later_nodes(&topology(deployments), &node(here), &BTreeSet::new())
                .iter()
                .map(|node| node.id.to_string())
                .collect()
        };
        let one = |phase| vec![deployment(1, phase, &[&[0, 1]], placed)];
        assert_eq!(names(one(Phase::Serving), "a"), ["b"]);
        assert_eq!(
            names(one(Phase::Starting), "c"),
            ["a", "b"],
            "links are opened before the first request"
        );
        assert_eq!(
            names(one(Phase::Serving), "d"),
            [""; 0],
            "this node has no replicas"
        );
        assert_eq!(
            names(one(Phase::Retiring), "a"),
            ["b"],
            "until the revision has finished"
        );
        let leaving = vec![deployment(1, Phase::Retiring, &[&[0, 1]], &[(1, 1, "b")])];
        assert_eq!(names(leaving.clone(), "a"), [""; 0]);
        let here = BTreeSet::from([Revision(1)]);
        let found = later_nodes(&topology(leaving), &node("a"), &here);
        assert_eq!(
            found[0].id,
            node("b"),
            "a replica that is stopping still sends requests"
        );
        let unknown = vec![deployment(
            1,
            Phase::Serving,
            &[&[0, 1]],
            &[(0, 1, "a"), (1, 1, "unknown")],
        )];
        assert_eq!(
            names(unknown, "a"),
            [""; 0],
            "the address of the node is not known"
        );
    }
}
