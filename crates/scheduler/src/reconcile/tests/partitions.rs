//! Nodes that send heartbeats, but that gateways or other agents cannot reach.

use std::collections::BTreeSet;

use mosec_types::topology::{Activity, Phase};
use mosec_types::{PipelineSpec, StageIndex};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::network::{ANY, FAR_GATEWAY, GATEWAY};
use super::simulation::{Simulation, on_demand};
use crate::fixtures::{
    deploy, gpu_stage, model, node_id, node_with_gpus, pipeline, register, rollout, stage,
};
use crate::planner::failures::StartFailures;
use crate::reconcile::placement::plan_rollout;

fn chain(stages: usize) -> PipelineSpec {
    pipeline(
        "p",
        Vec::from_iter(["s", "t"][..stages].iter().map(|it| gpu_stage(it, 1))),
    )
}

/// Returns a cluster whose pipeline fills node `a`. The nodes `b`, `c` and so on have these numbers of GPUs.
fn cluster(spec: &PipelineSpec, gpus: &[usize], blocked: (&'static str, &'static str)) -> Simulation {
    let mut sim = Simulation::new(spec.stages.len(), std::slice::from_ref(spec));
    for (name, &gpus) in ["b", "c", "d"].into_iter().zip(gpus) {
        sim.apply(register(node_with_gpus(name, gpus)));
    }
    sim.network.blocked.push(blocked);
    // The links that the test needs are still unknown when the first workers are ready.
    sim.start_time = std::time::Duration::from_secs(1);
    sim.run(1);
    sim
}

fn nodes(sim: &Simulation) -> String {
    sim.serving("p")
        .deployment
        .placements
        .iter()
        .map(|at| at.node.as_str())
        .collect()
}

#[track_caller]
fn keep_serving(sim: &mut Simulation, seconds: u64) {
    for second in 0..seconds {
        sim.run(1);
        assert!(
            sim.responds("p"),
            "{:?}: down on {} after {second} s",
            sim.network.blocked,
            nodes(sim)
        );
    }
}

const RULES: [(&str, &str); 7] = [
    (ANY, "b"),
    (ANY, "c"),
    (GATEWAY, "b"),
    ("b", "c"),
    ("b", ANY),
    ("c", ANY),
    (FAR_GATEWAY, ANY),
];

#[test]
fn updates_and_drains_finish_without_an_outage() {
    for rule in RULES {
        for (stages, is_drain) in [(1, false), (1, true), (2, false), (2, true)] {
            let mut sim = cluster(&chain(stages), &[1, 1, 1], rule);
            match is_drain {
                true => sim.drain("a", true),
                false => sim.apply(deploy(&chain(stages), 0)),
            }
            keep_serving(&mut sim, 3);
            sim.change_leader();
            keep_serving(&mut sim, 50);
            assert!(
                !nodes(&sim).contains('a'),
                "{rule:?}, drain: {is_drain}: {}",
                nodes(&sim)
            );
        }
    }
}

#[test]
fn requests_are_held_until_a_start_can_be_reached() {
    for rule in RULES {
        let spec = PipelineSpec {
            idle_timeout: on_demand("p", 1).idle_timeout,
            ..chain(2)
        };
        let mut sim = cluster(&spec, &[1, 1, 1], rule);
        sim.drain("a", true);
        for _ in 0..30 {
            sim.load("p", 1.0, 1);
            assert!(
                sim.responds("p") || sim.activity("p") == Activity::Starting,
                "{rule:?}"
            );
        }
        assert!(sim.responds("p"), "{rule:?}");
    }
}

#[test]
fn a_stage_that_shrinks_keeps_the_replica_that_responds() {
    let mut sim = cluster(&chain(1), &[1, 1], (ANY, "b"));
    sim.scale("p", 2);
    keep_serving(&mut sim, 15);
    assert_eq!(nodes(&sim), "ac");
    sim.network.blocked.push((ANY, "a"));
    sim.run(2);
    sim.scale("p", 1);
    keep_serving(&mut sim, 40);
    assert_eq!(nodes(&sim), "c");
}

#[test]
fn without_other_room_an_update_fails_and_a_drain_waits_for_the_link() {
    let mut sim = cluster(&chain(1), &[1], (ANY, "b"));
    sim.apply(deploy(&chain(1), 0));
    keep_serving(&mut sim, 10);
    let phase = &sim.model.rollouts.values().next_back().unwrap().deployment.phase;
    assert!(
        matches!(phase, Phase::Failed { reason } if reason.contains("b is unreachable from all gateways")),
        "{phase:?}"
    );
    sim.drain("a", true);
    keep_serving(&mut sim, 30);
    sim.network.blocked.clear();
    keep_serving(&mut sim, 5);
    assert_eq!(nodes(&sim), "b");
}

#[test]
fn a_replica_outlasts_a_pause_and_leaves_a_node_that_stays_cut_off() {
    let mut sim = cluster(&chain(1), &[], (ANY, "a"));
    sim.run(14);
    assert_eq!(sim.outage("p"), None);
    sim.run(10);
    assert_eq!(sim.outage("p").unwrap(), "stage s is cut off on node a");
    sim.apply(register(node_with_gpus("b", 1)));
    sim.run(3);
    assert_eq!((sim.responds("p"), sim.outage("p")), (true, None));
}

#[test]
fn a_node_that_one_gateway_has_failed_to_reach_is_the_last_choice() {
    let mut sim = cluster(&chain(1), &[1, 1], (FAR_GATEWAY, "b"));
    for (replicas, expected) in [(2, "ab"), (1, "a"), (2, "ac")] {
        sim.scale("p", replicas);
        keep_serving(&mut sim, 10);
        assert_eq!(nodes(&sim), expected);
    }
}

#[test]
fn a_change_cuts_off_no_gateway_if_another_node_has_room() {
    for (gpus, expected) in [(&[1, 1][..], "c"), (&[1], "b")] {
        for is_drain in [false, true] {
            let mut sim = cluster(&chain(1), gpus, (FAR_GATEWAY, "b"));
            match is_drain {
                true => sim.drain("a", true),
                false => sim.apply(deploy(&chain(1), 0)),
            }
            for second in 0..40 {
                keep_serving(&mut sim, 1);
                assert!(
                    expected == "b" || sim.responds_to(FAR_GATEWAY, "p"),
                    "drain: {is_drain}, {second} s"
                );
            }
            assert_eq!(nodes(&sim), expected);
        }
    }
}

#[test]
fn a_stage_that_shrinks_keeps_the_replica_that_all_gateways_reach() {
    let mut sim = cluster(&chain(1), &[1], (FAR_GATEWAY, "a"));
    for (replicas, expected) in [(2, "ab"), (1, "b")] {
        sim.scale("p", replicas);
        keep_serving(&mut sim, 15);
        assert_eq!(nodes(&sim), expected);
    }
}

#[test]
fn stages_that_cannot_be_linked_fail_with_the_cause_and_move_nothing_else() {
    for (rule, is_call, cause, fix) in [
        (
            ("b", "a"),
            false,
            "a is unreachable from node b",
            "`node_selector`",
        ),
        (
            ("b", "a"),
            true,
            "a is unreachable from node b",
            "`node_selector`",
        ),
        (
            (GATEWAY, "b"),
            false,
            "b is unreachable from all gateways",
            "`mosec-node-agent --advertise`",
        ),
    ] {
        let mut sim = cluster(&chain(1), &[1, 1], rule);
        let mut spec = pipeline("q", vec![stage("s", 1), stage("t", 1)]);
        for (stage, node) in spec.stages.iter_mut().zip(["b", "a"]) {
            stage.node_selector.insert("node".into(), node.into());
        }
        if is_call {
            spec.routes[0].stages.pop();
            spec.stages[0].calls.insert("t".into(), StageIndex(1));
            spec.stages[0].max_concurrency = Some(1);
        }
        sim.apply(deploy(&spec, 0));
        let version = sim.model.version;
        keep_serving(&mut sim, 130);
        let phase = &sim.model.rollouts.values().next_back().unwrap().deployment.phase;
        assert!(
            matches!(phase, Phase::Failed { reason } if reason.contains(cause) && reason.contains(fix)),
            "{phase:?}"
        );
        assert!(sim.model.version < version + 10, "{rule:?}");
        assert_eq!((nodes(&sim), sim.outage("p")), ("a".into(), None));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(2000) })]

    #[test]
    fn placements_settle_whichever_links_break(
        // The replicas of each stage, and a bit for each node that may run it.
        stages in vec((1..3u32, 1..16u8), 2..4),
        gpus in vec(1..4usize, 4),
        // Senders 4 and 5 are all gateways and one of them.
        broken in vec((0..6usize, 0..4usize), 1..9),
        shape in 0..4,
        is_serving in any::<bool>(),
    ) {
        let names = ["a", "b", "c", "d"];
        let mut nodes = Vec::from_iter(names.iter().zip(gpus).map(|(name, gpus)| node_with_gpus(name, gpus)));
        let mut specs = Vec::new();
        for (name, (replicas, allowed)) in ["s", "t", "u"].into_iter().zip(stages) {
            let mut spec = gpu_stage(name, replicas);
            spec.node_selector.insert(name.into(), "1".into());
            specs.push(spec);
            for (bit, node) in nodes.iter_mut().enumerate() {
                node.labels.insert(name.into(), ((allowed >> bit) & 1).to_string());
            }
        }
        let mut spec = pipeline("p", specs);
        if shape & 1 == 1 {
            spec.routes[0].stages.reverse();
        }
        if shape & 2 == 2 {
            let callee = spec.routes[0].stages.pop().unwrap();
            let caller = usize::from(spec.routes[0].stages[0].0);
            spec.stages[caller].calls.insert("callee".into(), callee);
        }
        let phase = if is_serving { Phase::Serving } else { Phase::Starting };
        let (model, mut rollout) = (model(1, nodes, Vec::new()), rollout(1, &spec, phase, Vec::new()));
        let (mut failures, ready) = (StartFailures::default(), BTreeSet::new());
        rollout.deployment.placements = plan_rollout(&model, &failures, &rollout, &ready).placements;
        for (from, to) in broken.into_iter().filter(|(from, to)| from != to) {
            let (links, to) = (&mut failures.partitions, node_id(names[to]));
            match from {
                4 => links.from_gateways.extend([to]),
                5 => links.of_each_gateway.push([to].into()),
                _ => links.from_agents.entry(to).or_default().extend([node_id(names[from])]),
            }
            let mut earlier = Vec::new();
            loop {
                let planned = plan_rollout(&model, &failures, &rollout, &ready).placements;
                if planned == rollout.deployment.placements {
                    break;
                }
                earlier.push(std::mem::replace(&mut rollout.deployment.placements, planned));
                prop_assert!(!earlier.contains(&rollout.deployment.placements), "{:?}", earlier);
            }
        }
    }
}
