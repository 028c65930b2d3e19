//! Tests of leases with simulated time.

use mosec_types::WorkerState;
use mosec_types::topology::NodeHealth::{Down, Suspect, Up};
use mosec_types::topology::Phase;

use super::*;
use crate::fixtures::{model, node, node_id, nodes, pipeline, placement, rollout, stage, up_node, worker};

const SECOND: Duration = Duration::from_secs(1);

fn mark(name: &str, health: NodeHealth) -> Command {
    Command::MarkNode {
        node: node_id(name),
        incarnation: Incarnation(1),
        health,
    }
}

/// Returns leases without additional time for a new leader, and their start.
fn leases(cluster: &BTreeMap<NodeId, Node>) -> (Leases, Instant) {
    let start = Instant::now();
    let timing = LeaseTiming {
        takeover_grace: Duration::ZERO,
        ..LeaseTiming::default()
    };
    (Leases::take_over(timing, cluster, start), start)
}

#[test]
fn silent_node_is_suspect_and_then_down() {
    let cluster = |health| nodes([node("a", health, &[])]);
    let (mut leases, start) = leases(&cluster(Up));
    assert_eq!(
        leases.renew(cluster(Up).values().next(), Incarnation(1), vec![], start),
        Ok(false)
    );
    type Case = (NodeHealth, f64, Option<NodeHealth>);
    let cases: &[Case] = &[
        (Up, 0.0, None),
        (Up, 2.9, None),
        (Up, 3.0, Some(Suspect)),
        (Suspect, 32.9, None),
        (Suspect, 33.0, Some(Down)),
        (Up, 33.0, Some(Down)),
        (Down, 33.0, None),
        (Suspect, 1.0, Some(Up)),
        (Down, 1.0, Some(Up)),
    ];
    for &(health, after, expected) in cases {
        let found = leases.health_changes(&cluster(health), start + Duration::from_secs_f64(after));
        assert_eq!(
            found,
            expected
                .map(|health| mark("a", health))
                .into_iter()
                .collect::<Vec<_>>(),
            "{health:?} {after}"
        );
    }
}

#[test]
fn new_leader_grants_additional_time() {
    let cluster = nodes([up_node("a"), node("b", Suspect, &[]), node("c", Down, &[])]);
    let start = Instant::now();
    let leases = Leases::take_over(LeaseTiming::default(), &cluster, start);
    assert_eq!(
        leases.health_changes(&cluster, start + 5 * SECOND),
        [],
        "3 s of lease and 3 s of grace"
    );
    assert_eq!(
        leases.health_changes(&cluster, start + 6 * SECOND),
        [mark("a", Suspect)]
    );
    assert_eq!(
        leases.health_changes(&cluster, start + 36 * SECOND),
        [mark("a", Down), mark("b", Down)]
    );
}

#[test]
fn lease_starts_with_the_registration() {
    let (mut leases, start) = leases(&nodes([]));
    let cluster = nodes([up_node("a")]);
    leases.observe(&cluster, start + 100 * SECOND);
    leases.observe(&cluster, start + 102 * SECOND);
    assert_eq!(leases.health_changes(&cluster, start + 102 * SECOND), []);
    assert_eq!(
        leases.health_changes(&cluster, start + 103 * SECOND),
        [mark("a", Suspect)]
    );
    let restarted = nodes([Node {
        incarnation: Incarnation(2),
        ..up_node("a")
    }]);
    leases.observe(&restarted, start + 103 * SECOND);
    assert_eq!(leases.health_changes(&restarted, start + 105 * SECOND), []);
    leases.observe(&nodes([]), start);
    assert!(leases.is_empty());
}

#[test]
fn a_run_counts_as_stopped_only_when_its_lease_has_expired() {
    let (host, start) = (up_node("a"), Instant::now());
    let at = |seconds| start + seconds * SECOND;
    let mut leases = Leases::take_over(LeaseTiming::default(), &nodes([host.clone()]), start);
    // It may still be looking for the new leader.
    assert_eq!(leases.liveness(&host, start, at(5)), Liveness::Unknown);
    assert_eq!(leases.liveness(&host, start, at(6)), Liveness::Stopped);
    let suspect = node("a", Suspect, &[]);
    assert_eq!(leases.liveness(&suspect, start, start), Liveness::Stopped);

    leases.renew(Some(&host), Incarnation(1), vec![], at(1)).unwrap();
    assert_eq!(leases.liveness(&host, start, at(1)), Liveness::Running);
    assert_eq!(leases.liveness(&suspect, at(2), at(2)), Liveness::Unknown);
    assert_eq!(leases.liveness(&host, at(2), at(3)), Liveness::Unknown);
    assert_eq!(leases.liveness(&host, at(2), at(4)), Liveness::Stopped);
    assert_eq!(leases.liveness(&up_node("new"), start, at(9)), Liveness::Unknown);
}

#[test]
fn only_the_current_incarnation_can_renew_a_lease() {
    let host = Node {
        incarnation: Incarnation(5),
        ..up_node("a")
    };
    let (mut leases, start) = leases(&nodes([host.clone()]));
    let mut renew = |node, incarnation, workers| leases.renew(node, Incarnation(incarnation), workers, start);
    assert_eq!(renew(None, 5, vec![]), Err(LeaseError::NotRegistered));
    assert_eq!(renew(Some(&host), 6, vec![]), Err(LeaseError::NotRegistered));
    assert_eq!(renew(Some(&host), 4, vec![]), Err(LeaseError::Stale));
    let workers = vec![worker(1, 0, 1, WorkerState::Ready)];
    assert_eq!(
        renew(Some(&host), 5, workers.clone()),
        Ok(true),
        "new workers are a change"
    );
    assert_eq!(renew(Some(&host), 5, workers.clone()), Ok(false));
    let suspect = Node {
        health: Suspect,
        ..host.clone()
    };
    assert_eq!(
        renew(Some(&suspect), 5, workers.clone()),
        Ok(true),
        "a node that returns is a change"
    );
    assert_eq!(
        leases.fresh_workers(&host, start + 2 * SECOND),
        Some(workers.as_slice())
    );
    assert_eq!(
        leases.fresh_workers(&host, start + 3 * SECOND),
        None,
        "workers are unknown without recent heartbeats"
    );
}

#[test]
fn node_without_replicas_is_removed_after_being_down_for_a_day() {
    let spec = pipeline("p", vec![stage("A", 1)]);
    let at = vec![placement(0, 1, "c")];
    let mut state = model(
        7,
        [up_node("a"), node("b", Down, &[]), node("c", Down, &[])],
        vec![rollout(5, &spec, Phase::Serving, at)],
    );
    let (leases, start) = leases(&state.nodes);
    let day = 24 * 60 * 60 * SECOND;
    assert_eq!(
        leases.node_removals(&state, start + day),
        [],
        "earlier builds do not support the command"
    );
    state.format = crate::state::format::SECOND;
    assert_eq!(leases.node_removals(&state, start + day - SECOND), []);
    let removals = leases.node_removals(&state, start + day);
    let expected = Command::ForgetNode {
        node: node_id("b"),
        incarnation: Incarnation(1),
    };
    assert_eq!(
        removals,
        std::slice::from_ref(&expected),
        "a is up, and c has a replica"
    );
    // The node returns before the command is applied.
    let mut with_returned_node = state.clone();
    with_returned_node.nodes.insert(node_id("b"), up_node("b"));
    for (state, reply) in [
        (&mut with_returned_node, crate::state::Reply::Unchanged),
        (&mut state, crate::state::Reply::Done { version: 8 }),
    ] {
        assert_eq!(crate::state::apply(state, 8, expected.clone().into()), reply);
    }
    assert!(!state.nodes.contains_key(&node_id("b")));
}

#[test]
fn every_leader_removes_the_node_of_an_agent_that_leaves_on_stop_sooner() {
    let mut state = model(7, [node("a", Down, &[]), node("b", Down, &[])], vec![]);
    let (mut first, _) = leases(&state.nodes);
    let settings = AgentSettings {
        leaves_on_stop: true,
        ..Default::default()
    };
    first.set_settings(&node_id("b"), settings);
    state.format = crate::state::format::SECOND;
    assert_eq!(first.temporary_marks(&state), []);
    state.format = crate::state::format::THIRD;
    for mark in first.temporary_marks(&state) {
        crate::state::apply(&mut state, 8, mark.into());
    }
    assert_eq!(first.temporary_marks(&state), []);

    let (second, start) = leases(&state.nodes);
    let limit = start + FORGET_TEMPORARY_AFTER;
    assert_eq!(second.node_removals(&state, limit - SECOND), []);
    let (node, incarnation) = (node_id("b"), Incarnation(1));
    let removal = Command::ForgetNode { node, incarnation };
    assert_eq!(
        second.node_removals(&state, limit),
        std::slice::from_ref(&removal)
    );
    crate::state::apply(&mut state, 9, removal.into());
    assert!(state.temporary_nodes.is_empty());
}

#[test]
fn a_leaving_node_is_removed_only_if_it_cannot_be_serving() {
    let spec = pipeline("p", vec![stage("s", 1)]);
    for (health, replica_on, removals) in [(Up, "b", 0), (Suspect, "a", 0), (Suspect, "b", 1), (Down, "a", 1)]
    {
        let serving = rollout(5, &spec, Phase::Serving, vec![placement(0, 1, replica_on)]);
        let mut state = model(7, [node("a", health, &[]), up_node("b")], vec![serving]);
        state.format = crate::state::format::THIRD;
        state.leaving_nodes.insert(node_id("a"));
        let (leases, now) = leases(&state.nodes);
        assert_eq!(
            leases.node_removals(&state, now).len(),
            removals,
            "{health:?} {replica_on}"
        );
    }
}
