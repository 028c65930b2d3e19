use std::time::Instant;

use mosec_scheduler::fixtures::{
    deploy, model, new_leases, node, pipeline, placement, rollout, stage, up_node, worker,
};
use mosec_scheduler::state::{Command, Origin, Proposal, apply};
use mosec_types::Incarnation;
use mosec_types::WorkerState::{BackOff, Draining, Ready, Starting};

use super::*;

/// Returns the states with at least one item.
fn non_zero(counts: &Counts) -> Vec<(&'static str, i64)> {
    let non_zero = counts.iter().filter(|(_, count)| **count > 0);
    non_zero.map(|(state, count)| (*state, *count)).collect()
}

#[test]
fn nodes_replicas_and_rollouts_are_counted_by_state() {
    let spec = pipeline("p", vec![stage("A", 4), stage("B", 2)]);
    let other = pipeline("q", vec![stage("A", 1)]);
    let failed = Phase::Failed { reason: "x".into() };
    let old = vec![placement(0, 1, "a")];
    let new = vec![
        placement(0, 1, "a"),
        placement(0, 2, "a"),
        placement(0, 3, "b"),
        placement(1, 1, "c"),
    ];
    let model = model(
        9,
        [
            up_node("a"),
            up_node("b"),
            node("c", NodeHealth::Suspect, &[]),
            node("d", NodeHealth::Down, &[]),
        ],
        vec![
            rollout(3, &spec, Phase::Retiring, old),
            rollout(5, &spec, Phase::Rolling, new),
            rollout(6, &other, Phase::Serving, vec![placement(0, 1, "b")]),
            rollout(7, &other, failed, Vec::new()),
        ],
    );
    let now = Instant::now();
    let mut leases = new_leases(&model, now);
    let mut report = |name: &str, workers| {
        let node = &model.nodes[&NodeId::new(name).unwrap()];
        leases.renew(Some(node), Incarnation(1), workers, now).unwrap();
    };
    report(
        "a",
        vec![
            worker(3, 0, 1, Draining),
            worker(5, 0, 1, Ready),
            worker(5, 0, 2, Starting),
        ],
    );
    report("b", vec![worker(5, 0, 3, BackOff)]);
    let stats = ClusterStats::collect(&model, &leases);
    assert_eq!(non_zero(&stats.nodes), [("down", 1), ("suspect", 1), ("up", 2)]);
    let replicas = [
        ("back-off", 1),
        ("draining", 1),
        ("placed", 1),
        ("ready", 1),
        ("starting", 1),
        ("unknown", 1),
        ("unplaced", 2),
    ];
    assert_eq!(non_zero(&stats.replicas), replicas);
    assert_eq!(non_zero(&stats.rollouts), [("failed", 1), ("rolling", 1)]);
    assert_eq!(stats.pipelines, 2);
    let states = (stats.nodes.len(), stats.replicas.len(), stats.rollouts.len());
    assert_eq!(states, (3, 9, 6), "states without items are zero");
}

/// A state, and the index of the last applied command.
#[derive(Default)]
struct TestLog(Model, u64);

impl TestLog {
    fn apply(&mut self, command: Command) -> Revision {
        self.1 += 1;
        apply(&mut self.0, self.1, Proposal::from(command));
        Revision(self.1)
    }

    fn deploy(&mut self) -> Revision {
        self.apply(deploy(&pipeline("p", vec![stage("A", 1)]), 1000))
    }

    fn end(&mut self, revision: Revision, phase: Phase) {
        self.apply(Command::SetPhase { revision, phase });
    }
}

#[test]
fn rollouts_are_counted_once_when_they_end() {
    let mut log = TestLog::default();
    log.0.format = mosec_scheduler::state::Formats::BUILD.max;
    let mut active = ActiveRollouts::new(&log.0);
    let first = log.deploy();
    assert_eq!(active.take_finished(&log.0), []);
    log.end(first, Phase::Serving);
    assert_eq!(active.take_finished(&log.0), [RolloutOutcome::Promoted]);
    assert_eq!(active.take_finished(&log.0), []);
    let second = log.deploy();
    active.take_finished(&log.0);
    let third = log.deploy();
    assert_eq!(active.take_finished(&log.0), [RolloutOutcome::Superseded]);
    log.end(third, Phase::Failed { reason: "x".into() });
    assert_eq!(active.take_finished(&log.0), [RolloutOutcome::Reverted]);
    // Two rollouts start and end between two calls of `take_finished`.
    let fourth = log.deploy();
    log.end(fourth, Phase::Serving);
    let fifth = log.deploy();
    log.end(fifth, Phase::Failed { reason: "x".into() });
    assert_eq!(
        active.take_finished(&log.0),
        [RolloutOutcome::Promoted, RolloutOutcome::Reverted]
    );
    log.deploy();
    active.take_finished(&log.0);
    log.apply(Command::Delete {
        pipeline: PipelineName::new("p").unwrap(),
        origin: Origin::default(),
    });
    assert_eq!(active.take_finished(&log.0), [RolloutOutcome::Deleted]);
    assert_eq!(second, Revision(3));
}
