use std::sync::Arc;

use mosec_types::topology::NodeHealth;
use mosec_types::{PipelineSpec, Revision};
use proptest::prelude::*;

use super::*;
use crate::fixtures::{model, node, pipeline, placement, rollout, stage, up_node, with_canary};
use crate::state::{Reply, apply};

const DEADLINE_MS: u64 = 120_000;

fn id(number: u64) -> HistoryId {
    HistoryId::new(number).unwrap()
}

/// Returns the state of an empty control plane with a new history.
fn empty_model() -> Model {
    Model {
        history: Some(ClusterHistory::new(id(2))),
        ..model(3, [up_node("a")], vec![])
    }
}

/// Returns the topology of a lost control plane.
fn former_topology(rollouts: Vec<Rollout>) -> Topology {
    let nodes = [up_node("a"), up_node("b"), node("c", NodeHealth::Down, &[])];
    Model {
        history: Some(ClusterHistory::new(id(1))),
        ..model(500, nodes, rollouts)
    }
    .topology()
}

fn serving_rollout(revision: u64, spec: &PipelineSpec) -> Rollout {
    let placements = vec![placement(0, 1, "a"), placement(0, 2, "b")];
    rollout(revision, spec, Phase::Serving, placements)
}

/// Replaces the history of `former` and adopts its revisions, in log entries from index 10. Returns the
/// refusals.
fn accept_former(model: &mut Model, former: &Topology) -> Vec<Refusal> {
    let mut commands = commands_to_adopt(model, former, DEADLINE_MS, &Origin::default());
    commands.push(Command::AcceptHistory {
        replaces: id(1),
        last_version: former.version,
        origin: Origin::default(),
    });
    let replies = (10..)
        .zip(commands)
        .map(|(index, command)| apply(model, index, command.into()));
    let refusal = |reply| match reply {
        Reply::Refused(refusal) => Some(refusal),
        _ => None,
    };
    replies.filter_map(refusal).collect()
}

#[test]
fn running_revisions_are_adopted_unchanged() {
    let echo = pipeline("echo", vec![stage("A", 2)]);
    let ocr = pipeline("ocr", vec![stage("B", 1)]);
    let mut scaled = serving_rollout(41, &echo);
    scaled.deployment.replicas = vec![3];
    let mut retiring = serving_rollout(40, &echo);
    retiring.deployment.phase = Phase::Retiring;
    let former = former_topology(vec![retiring, scaled, serving_rollout(77, &ocr)]);
    let mut model = empty_model();
    assert_eq!(accept_former(&mut model, &former), []);
    let topology = model.topology();
    assert_eq!(topology.deployments, former.deployments[1..]);
    assert_eq!(model.rollouts[&Revision(41)].goal(), [3]);
    assert_eq!(model.rollouts[&Revision(77)].goal(), [1]);
    let nodes: Vec<_> = topology.nodes.iter().map(|node| node.id.as_str()).collect();
    assert_eq!(nodes, ["a", "b"], "nodes that are down are not adopted");
    assert!(former.may_be_replaced_by(&topology));
    let outcomes = model.revision_logs.values().flat_map(|history| history.records());
    assert_eq!(
        outcomes.map(|record| record.outcome.name()).collect::<Vec<_>>(),
        ["serving"; 2]
    );
}

#[test]
fn adopted_rollout_continues() {
    let spec = with_canary(pipeline("echo", vec![stage("A", 4)]));
    let mut old = serving_rollout(41, &spec);
    (old.deployment.replicas, old.deployment.weight) = (vec![3], 90);
    let canary = rollout(42, &spec, Phase::Canary, vec![placement(0, 1, "b")]);
    let mut model = empty_model();
    assert_eq!(accept_former(&mut model, &former_topology(vec![old, canary])), []);
    let (old, canary) = (&model.rollouts[&Revision(41)], &model.rollouts[&Revision(42)]);
    assert_eq!((old.deployment.replica_counts(), old.goal()), (vec![3], vec![4]));
    assert!(!canary.promoted && canary.deployment.phase == Phase::Canary);
}

#[test]
fn serving_pipeline_is_not_replaced() {
    let echo = pipeline("echo", vec![stage("A", 2)]);
    let mut model = empty_model();
    let here = serving_rollout(7, &echo);
    model.rollouts.insert(Revision(7), here);
    assert_eq!(
        accept_former(&mut model, &former_topology(vec![serving_rollout(41, &echo)])),
        []
    );
    assert_eq!(model.revisions_of(&echo.name), [Revision(7)]);
}

/// Agents identify workers by revision number, so two revisions must not have the same one.
#[test]
fn conflicting_revision_number_is_rejected() {
    let echo = pipeline("echo", vec![stage("A", 2)]);
    let ocr = pipeline("ocr", vec![stage("B", 1)]);
    let mut model = empty_model();
    model.rollouts.insert(Revision(7), serving_rollout(7, &ocr));
    let refused = accept_former(&mut model, &former_topology(vec![serving_rollout(7, &echo)]));
    let taken = Refusal::NumberTaken {
        revision: Revision(7),
        pipeline: ocr.name,
    };
    assert_eq!(refused, [taken]);
}

#[test]
fn large_revision_is_adopted_in_several_entries() {
    let echo = pipeline("echo", vec![stage("A", 1000)]);
    let places = (1..=1000).map(|replica| placement(0, replica, "a")).collect();
    let former = former_topology(vec![rollout(41, &echo, Phase::Serving, places)]);
    let mut model = empty_model();
    assert_eq!(accept_former(&mut model, &former), []);
    assert_eq!(model.topology().deployments, former.deployments);
}

#[test]
fn history_is_only_set_once() {
    let mut model = Model::default();
    assert_eq!(
        apply(&mut model, 1, Command::BeginHistory { id: id(1) }.into()),
        Reply::Done { version: 1 }
    );
    assert_eq!(
        apply(&mut model, 2, Command::BeginHistory { id: id(2) }.into()),
        Reply::Unchanged
    );
    assert_eq!(model.history, Some(ClusterHistory::new(id(1))));
}

/// The backup may be older than the history that processes follow, or contain no history.
#[test]
fn processes_of_any_history_follow_a_restored_state() {
    for history in [None, Some(ClusterHistory::new(id(2)))] {
        let mut restored = Model {
            history,
            ..model(3, [], vec![])
        };
        restored.prepare_restored(VERSION_GAP + 3, 0);
        apply(
            &mut restored,
            VERSION_GAP + 4,
            Command::BeginHistory { id: id(3) }.into(),
        );
        let (mut followed, restored) = (former_topology(vec![]), restored.topology());
        assert!(followed.may_be_replaced_by(&restored));
        followed.version = 2 * VERSION_GAP;
        assert!(
            !followed.may_be_replaced_by(&restored),
            "this version is newer than the restored state"
        );
    }
}

proptest! {
    /// Revision numbers only increase, even if several control planes are lost in succession.
    #[test]
    fn later_revisions_have_unique_numbers(last_versions in proptest::collection::vec(0..u64::MAX / 4, 1..5)) {
        let spec = Arc::new(pipeline("echo", vec![stage("A", 1)]));
        let mut model = empty_model();
        let mut newest = 0;
        for (index, (last_version, replaces)) in (10..).step_by(2).zip(last_versions.into_iter().zip(5..)) {
            let accept = Command::AcceptHistory { replaces: id(replaces), last_version, origin: Origin::default() };
            apply(&mut model, index, accept.into());
            let deploy = Command::Deploy { spec: spec.clone(), healthy_deadline_ms: 1, origin: Origin::default(), is_limited: false };
            let Reply::Deployed { revision } = apply(&mut model, index + 1, deploy.into()) else { panic!() };
            prop_assert!(revision.0 > last_version && revision.0 > newest);
            prop_assert_eq!(revision.0, model.version);
            newest = revision.0;
        }
    }
}
