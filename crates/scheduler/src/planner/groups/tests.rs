use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use mosec_types::topology::{GroupRun, NodeHealth, Phase, Placement, RunId, RunPhase};
use mosec_types::{Revision, StageIndex, StageKey};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::fixtures::{group, model, new_leases, node_id, node_with_gpus, pipeline, rollout, stage_on_nodes};
use crate::planner::Plan;
use crate::planner::failures::StartFailures;
use crate::reconcile::placement::plan_rollout;
use crate::state::Model;

const SERVING: Option<GroupRun> = Some(GroupRun {
    id: RunId { version: 1, port: 1 },
    phase: RunPhase::Serving,
});

/// Returns a cluster with one GPU on each node, and a serving revision 1 whose replicas have two nodes.
fn cluster(nodes: &str, groups: &[[&str; 2]]) -> Model {
    let spec = pipeline("p", vec![stage_on_nodes(groups.len().max(1) as u32, 2)]);
    let mut placements = Vec::from_iter(
        (1..)
            .zip(groups)
            .flat_map(|(replica, on)| group(replica, on, SERVING)),
    );
    placements.sort();
    let nodes = nodes.split(' ').map(|name| node_with_gpus(name, 1));
    model(1, nodes, vec![rollout(1, &spec, Phase::Serving, placements)])
}

fn drain(model: &mut Model, node: &str) {
    model.nodes.get_mut(&node_id(node)).unwrap().draining = true;
}

/// Applies the next plan of a revision. The groups that have a run are ready.
fn step(model: &mut Model, revision: u64, failures: &StartFailures) -> Plan {
    let rollout = &model.rollouts[&Revision(revision)];
    let running = rollout
        .deployment
        .placements
        .iter()
        .filter(|at| at.run().is_some());
    let plan = plan_rollout(model, failures, rollout, &running.cloned().collect());
    let rollout = model.rollouts.get_mut(&Revision(revision)).unwrap();
    rollout.deployment.placements.clone_from(&plan.placements);
    plan
}

fn start_all(model: &mut Model) {
    for at in model
        .rollouts
        .values_mut()
        .flat_map(|it| &mut it.deployment.placements)
    {
        at.rank.as_mut().unwrap().run = SERVING;
    }
}

/// Returns the ranks of each group, in their order.
fn groups(placements: &[Placement]) -> Vec<Vec<&Placement>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for at in placements {
        groups
            .entry((at.replica, at.rank.unwrap().group))
            .or_default()
            .push(at);
    }
    groups
        .values_mut()
        .for_each(|ranks| ranks.sort_by_key(|at| at.rank));
    groups.into_values().collect()
}

/// Applies the next plan, and returns the nodes of its groups, such as `ab cd`.
fn next(model: &mut Model) -> String {
    let plan = step(model, 1, &StartFailures::default());
    let nodes = |ranks: Vec<&Placement>| String::from_iter(ranks.iter().map(|at| at.node.as_str()));
    Vec::from_iter(groups(&plan.placements).into_iter().map(nodes)).join(" ")
}

#[test]
fn a_replica_that_does_not_fit_reserves_nothing() {
    let plan = step(&mut cluster("a", &[]), 1, &StartFailures::default());
    assert_eq!(plan.placements, []);
    assert_eq!(
        plan.unplaced[0].to_string(),
        "stage llm replica 1 cannot be placed, because it needs 2 nodes with 1 GPU, found 1"
    );
}

#[test]
fn a_lost_node_ends_its_whole_group() {
    for (nodes, expected) in [("a b", ""), ("a b c", "ac")] {
        let mut model = cluster(nodes, &[["a", "b"]]);
        model.nodes.get_mut(&node_id("b")).unwrap().health = NodeHealth::Suspect;
        assert_eq!(next(&mut model), "ab");
        model.nodes.get_mut(&node_id("b")).unwrap().health = NodeHealth::Down;
        assert_eq!(next(&mut model), expected);
    }
}

#[test]
fn a_drained_group_serves_until_its_successor_is_ready() {
    let mut model = cluster("a b c d", &[["a", "b"]]);
    drain(&mut model, "b");
    assert_eq!([next(&mut model), next(&mut model)], ["ab cd", "ab cd"]);
    start_all(&mut model);
    assert_eq!(next(&mut model), "cd");
}

#[test]
fn a_drained_group_gives_up_its_nodes_only_while_another_replica_is_ready() {
    let mut alone = cluster("a b c", &[["a", "b"]]);
    drain(&mut alone, "b");
    assert_eq!(next(&mut alone), "ab");

    let mut model = cluster("a b c d e", &[["a", "b"], ["c", "d"]]);
    drain(&mut model, "b");
    drain(&mut model, "d");
    assert_eq!(next(&mut model), "ae cd");
    model.nodes.insert(node_id("f"), node_with_gpus("f", 1));
    assert_eq!(next(&mut model), "ae cd");
    start_all(&mut model);
    assert_eq!(next(&mut model), "ae cf");
}

#[test]
fn a_group_that_cannot_start_leaves_only_the_node_that_has_failed() {
    let key = StageKey {
        revision: Revision(1),
        stage: StageIndex(0),
    };
    let failures = StartFailures {
        stuck: [(node_id("b"), key, mosec_types::ReplicaId(1))].into(),
        nodes: [(Revision(1), [node_id("b")].into())].into(),
        ..StartFailures::default()
    };
    for (nodes, expected) in [("a b", ["a", "b"]), ("a b c", ["a", "c"])] {
        let plan = step(&mut cluster(nodes, &[["a", "b"]]), 1, &failures);
        assert_eq!(
            Vec::from_iter(plan.placements.iter().map(|at| at.node.as_str())),
            expected
        );
        assert_eq!(plan.unplaced, []);
    }
}

#[derive(Debug, Clone)]
enum Change {
    Health(usize, NodeHealth),
    Drain(usize, bool),
    Scale(u64, u32),
    Start,
}

fn change() -> impl Strategy<Value = Change> {
    let health = prop::sample::select(vec![
        NodeHealth::Up,
        NodeHealth::Up,
        NodeHealth::Suspect,
        NodeHealth::Down,
    ]);
    prop_oneof![
        (0..6usize, health).prop_map(|(node, health)| Change::Health(node, health)),
        (0..6usize, any::<bool>()).prop_map(|(node, drains)| Change::Drain(node, drains)),
        (1..=2u64, 0..4u32).prop_map(|(revision, count)| Change::Scale(revision, count)),
        Just(Change::Start),
    ]
}

impl Change {
    fn apply(self, model: &mut Model) {
        let count = model.nodes.len();
        match self {
            Self::Health(node, health) => model.nodes.values_mut().nth(node % count).unwrap().health = health,
            Self::Drain(node, drains) => {
                model.nodes.values_mut().nth(node % count).unwrap().draining = drains
            }
            Self::Scale(revision, replicas) => {
                model
                    .rollouts
                    .get_mut(&Revision(revision))
                    .unwrap()
                    .deployment
                    .replicas = vec![replicas];
            }
            Self::Start => start_all(model),
        }
    }
}

/// Checks that each group is complete, and that no two ranks share a GPU, or a node within their replica.
fn check_groups(model: &Model) {
    let mut gpus = BTreeSet::new();
    for deployment in model.rollouts.values().map(|it| &it.deployment) {
        let nodes = deployment.spec.stages[0].nodes().unwrap();
        for ranks in groups(&deployment.placements) {
            assert!(
                ranks.iter().map(|at| at.rank.unwrap().number).eq(0..nodes),
                "{ranks:?}"
            );
        }
        let mut sites = BTreeSet::new();
        for at in &deployment.placements {
            assert!(sites.insert((at.replica, &at.node)), "{at:?}");
            assert!(gpus.insert((&at.node, at.gpus[0])), "{at:?}");
        }
    }
}

/// Checks that a replica is missing only if too few nodes have a free GPU.
fn check_use(model: &Model) {
    let all = Vec::from_iter(model.rollouts.values().flat_map(|it| &it.deployment.placements));
    assert!(
        all.iter()
            .all(|at| model.nodes[&at.node].health != NodeHealth::Down)
    );
    let usable = model
        .nodes
        .values()
        .filter(|it| it.health == NodeHealth::Up && !it.draining);
    let free = usable.filter(|it| all.iter().filter(|at| at.node == it.id).count() < it.capacity.gpus.len());
    let free = free.count() as u32;
    for deployment in model.rollouts.values().map(|it| &it.deployment) {
        let is_placed = crate::reconcile::placement::is_placed(deployment);
        assert!(
            is_placed || free < deployment.spec.stages[0].nodes().unwrap(),
            "{deployment:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(110), ..ProptestConfig::with_cases(200) })]

    #[test]
    fn two_pipelines_that_compete_never_have_a_partial_replica(
        gpus in prop_oneof![Just(vec![1; 3]), prop::collection::vec(1..3usize, 3..7)],
        sizes in [2..4u32, 2..4u32],
        changes in prop::collection::vec(change(), 1..25),
    ) {
        let nodes = gpus.iter().enumerate().map(|(number, &gpus)| node_with_gpus(&format!("n{number}"), gpus));
        let revision = |(number, nodes): (u64, u32)| {
            let spec = pipeline(&format!("p{number}"), vec![stage_on_nodes(1, nodes)]);
            rollout(number, &spec, Phase::Serving, Vec::new())
        };
        let mut model = model(1, nodes, (1..).zip(sizes).map(revision).collect());
        let failures = new_leases(&model, Instant::now()).obstacles();
        for change in changes {
            change.apply(&mut model);
            let is_settled = (0..8).any(|_| {
                let before = model.rollouts.clone();
                for revision in [1, 2] {
                    step(&mut model, revision, &failures);
                    check_groups(&model);
                }
                model.rollouts == before
            });
            prop_assert!(is_settled, "the plans never end");
            check_use(&model);
        }
    }
}
