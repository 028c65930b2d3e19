use mosec_types::spec::Spread;
use proptest::prelude::*;

use super::*;
use crate::fixtures::{
    gpu_stage, node, node_id, node_with_gpus, nodes, pipeline, placement, rollout, stage, up_node,
};

struct Cluster {
    nodes: BTreeMap<NodeId, Node>,
    deployments: Vec<Deployment>,
    failures: StartFailures,
}

impl Cluster {
    fn new(list: impl IntoIterator<Item = Node>) -> Self {
        Self {
            nodes: nodes(list),
            deployments: Vec::new(),
            failures: StartFailures::default(),
        }
    }

    fn usage(&self) -> Usage {
        let mut usage = Usage::default();
        for it in &self.deployments {
            usage.add_all(&it.spec, &it.placements);
        }
        usage
    }

    /// Adds `count` pipelines, with all their replicas on one node.
    fn with(mut self, count: usize, stages: &[StageSpec], on: &str) -> Self {
        for _ in 0..count {
            let (revision, mut usage) = (self.deployments.len() as u64, self.usage());
            let mut placements = Vec::new();
            for (index, spec) in (0..).zip(stages) {
                for replica in 1..=spec.replicas {
                    let mut at = placement(index, replica, on);
                    at.gpus = usage.fit(&self.nodes[&at.node], &spec.needs).unwrap();
                    usage.add(&at, &spec.needs);
                    placements.push(at);
                }
            }
            let spec = pipeline(&format!("p{revision}"), stages.to_vec());
            let added = rollout(revision, &spec, Phase::Serving, placements);
            self.deployments.push(added.deployment);
        }
        self
    }

    fn plan(&self) -> Vec<Move> {
        plan(Input {
            deployments: &Vec::from_iter(&self.deployments),
            nodes: &self.nodes,
            failures: &self.failures,
            reserved: &Usage::default(),
        })
    }

    /// Carries out plans until one is empty. Returns the number of moves, and that of the replicas on each node.
    fn rebalance(&mut self) -> (usize, Vec<u32>) {
        let mut count = 0;
        for _ in 0..20 {
            let (moves, mut usage) = (self.plan(), self.usage());
            if moves.is_empty() {
                return (
                    count,
                    self.nodes.keys().map(|it| usage.replica_count(it)).collect(),
                );
            }
            count += moves.len();
            for Move { revision, from, to } in moves {
                let deployment = &mut self.deployments[revision.0 as usize];
                let needs = deployment.spec.stage(to.stage).unwrap().needs;
                assert!(
                    usage.admits(&self.nodes[&to.node], &to, &needs),
                    "{to:?} has no room"
                );
                usage.add(&to, &needs);
                let is_moved = |at: &&mut Placement| (at.stage, at.replica) == (to.stage, to.replica);
                let at = deployment.placements.iter_mut().find(is_moved).unwrap();
                assert_eq!(at.node, from);
                *at = to;
            }
        }
        panic!("the moves never end");
    }
}

fn two_nodes() -> Cluster {
    Cluster::new([up_node("a"), up_node("b")])
}

#[test]
fn nine_replicas_on_one_of_two_nodes_are_spread_with_the_fewest_moves() {
    let chain = |replicas| ["s", "t", "u"].map(|name| stage(name, replicas)).to_vec();
    for (pipelines, stages, moves) in [
        (1, vec![stage("s", 9)], 4),
        (9, vec![stage("s", 1)], 4),
        (3, vec![stage("s", 3)], 4),
        (1, chain(3), 3),
        (3, chain(1), 3),
    ] {
        let found = two_nodes().with(pipelines, &stages, "a").rebalance();
        assert_eq!(
            found,
            (moves, vec![9 - moves as u32, moves as u32]),
            "{pipelines} pipelines"
        );
    }
}

#[test]
fn stages_that_pass_requests_to_each_other_stay_together() {
    let stages = [stage("s", 1), stage("t", 1), stage("u", 1)];
    assert_eq!(two_nodes().with(1, &stages, "a").rebalance(), (0, vec![3, 0]));
    let mut cluster = two_nodes().with(4, &stages, "a");
    assert_eq!(cluster.rebalance(), (6, vec![6, 6]));
    for it in &cluster.deployments {
        assert!(it.placements.iter().all(|at| at.node == it.placements[0].node));
    }
}

#[test]
fn each_stage_is_spread_although_the_nodes_have_equal_numbers() {
    let stages = [stage("s", 2)];
    assert_eq!(
        two_nodes()
            .with(1, &stages, "a")
            .with(1, &stages, "b")
            .rebalance(),
        (2, vec![2, 2])
    );
}

#[test]
fn only_the_fullest_nodes_give_replicas() {
    let cluster = Cluster::new(["a", "b", "c"].map(up_node));
    let stages = [stage("s", 1)];
    assert_eq!(
        cluster.with(4, &stages, "a").with(8, &stages, "b").rebalance(),
        (4, vec![4, 4, 4])
    );
}

#[test]
fn replicas_move_only_to_free_gpus_and_to_nodes_with_their_labels() {
    let cluster = || Cluster::new([node_with_gpus("a", 8), node_with_gpus("b", 2), up_node("c")]);
    assert_eq!(
        cluster().with(8, &[gpu_stage("s", 1)], "a").rebalance(),
        (2, vec![6, 2, 0])
    );
    let mut pinned = stage("s", 4);
    pinned.node_selector.insert("node".into(), "a".into());
    assert_eq!(cluster().with(2, &[pinned], "a").rebalance(), (0, vec![8, 0, 0]));
}

#[test]
fn the_gpu_of_a_replica_that_still_stops_is_the_last_choice() {
    for (other_gpus, expected) in [(1, "c"), (0, "b")] {
        let list = [("a", 2), ("b", 1), ("c", other_gpus)].map(|(name, gpus)| node_with_gpus(name, gpus));
        let mut cluster = Cluster::new(list).with(1, &[gpu_stage("s", 2)], "a");
        let (shares, started) = ([(0, 100)].into(), BTreeSet::new());
        let occupied = Occupied { shares, started };
        cluster.failures.occupied.insert(node_id("b"), occupied);
        let targets = Vec::from_iter(cluster.plan().into_iter().map(|it| it.to.node));
        assert_eq!(targets, [node_id(expected)]);
    }
}

#[test]
fn a_group_that_does_not_fit_leaves_the_room_to_another() {
    let cluster = Cluster::new([node_with_gpus("a", 8), node_with_gpus("b", 1)]);
    let pair = [gpu_stage("s", 1), gpu_stage("t", 1)];
    assert_eq!(
        cluster.with(1, &pair[..1], "a").with(3, &pair, "a").rebalance(),
        (1, vec![6, 1])
    );
}

#[test]
fn a_stopped_pipeline_keeps_room_for_its_start() {
    let cluster = Cluster::new([node_with_gpus("a", 8), node_with_gpus("b", 4)]);
    let mut cluster = cluster.with(1, &[gpu_stage("s", 8)], "a");
    let mut large = gpu_stage("s", 1);
    large.needs.gpus = 300;
    let stopped = rollout(1, &pipeline("stopped", vec![large]), Phase::Serving, Vec::new());
    cluster.deployments.push(stopped.deployment);
    assert_eq!(cluster.rebalance(), (1, vec![7, 1]));
}

#[test]
fn zones_come_before_nodes() {
    let in_zone = |(name, zone)| node(name, NodeHealth::Up, &[("zone", zone)]);
    let cluster = Cluster::new([("a", "1"), ("b", "1"), ("c", "1"), ("d", "2")].map(in_zone));
    let mut spec = stage("s", 4);
    spec.spread.push(Spread {
        by: "zone".into(),
        max: None,
    });
    assert_eq!(cluster.with(1, &[spec], "a").rebalance().1, [1, 1, 0, 2]);
}

#[test]
fn a_replica_does_not_join_a_stage_that_it_must_avoid() {
    let mut avoiding = stage("t", 1);
    avoiding.anti_affinity.push(StageIndex(0));
    let mut cluster = two_nodes().with(1, &[stage("s", 6), avoiding], "a");
    cluster.deployments[0].placements[6].node = node_id("b");
    assert_eq!(cluster.rebalance(), (0, vec![6, 1]));
}

#[test]
fn doubtful_nodes_and_changing_pipelines_are_left_alone() {
    let changes: [fn(&mut Cluster); 7] = [
        |it| it.nodes.get_mut(&node_id("b")).unwrap().draining = true,
        |it| it.nodes.get_mut(&node_id("b")).unwrap().health = NodeHealth::Suspect,
        |it| drop(it.failures.nodes.insert(Revision(0), [node_id("b")].into())),
        |it| it.failures.full_disks.extend([node_id("b")]),
        |it| it.failures.partitions.doubtful.extend([node_id("b")]),
        |it| it.deployments[0].placements.push(placement(0, 4, "b")),
        |it| {
            let update = rollout(1, &it.deployments[0].spec, Phase::Starting, Vec::new());
            it.deployments.push(update.deployment);
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut cluster = two_nodes().with(1, &[stage("s", 4)], "a");
        change(&mut cluster);
        assert_eq!(cluster.plan(), [], "change {number}");
    }
}

#[test]
fn a_large_cluster_needs_several_plans() {
    let mut cluster = two_nodes().with(1, &[stage("s", 600)], "a");
    assert_eq!(cluster.plan().len(), MAX_MOVES);
    assert_eq!(cluster.rebalance(), (300, vec![300, 300]));
}

proptest! {
    #[test]
    fn the_moves_end_with_even_stages(
        pipelines in prop::collection::vec((prop::collection::vec(1u32..6, 1..4), 0usize..4), 1..8),
    ) {
        let names = ["a", "b", "c", "d"];
        let mut cluster = Cluster::new(names.map(up_node));
        for (counts, on) in pipelines {
            let stages = Vec::from_iter(names.iter().zip(counts).map(|(name, count)| stage(name, count)));
            cluster = cluster.with(1, &stages, names[on]);
        }
        cluster.rebalance();
        for it in &cluster.deployments {
            for (stage, _) in it.stages() {
                let count = |name| it.placements.iter().filter(|at| at.stage == stage && at.node.as_str() == name).count();
                let counts = names.map(count);
                prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{:?}", counts);
            }
        }
    }
}
