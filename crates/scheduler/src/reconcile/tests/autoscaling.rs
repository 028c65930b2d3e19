use mosec_types::PipelineSpec;
use mosec_types::topology::Activity;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::simulation::{Simulation, on_demand};
use crate::fixtures::{
    deploy, gpu_stage, node_id, node_with_gpus, origin, pipeline, promote, register, with_canary,
};
use crate::state::commands_to_adopt;

pub(super) fn autoscaled(max: u32) -> PipelineSpec {
    let mut stage = gpu_stage("s", 1);
    stage.max_replicas = Some(max);
    pipeline("p", vec![stage])
}

fn size(sim: &Simulation) -> u32 {
    sim.serving("p").deployment.replicas[0]
}

fn explanation(sim: &Simulation) -> String {
    sim.leader.scaler.explain_sizes(sim.serving("p")).concat()
}

#[test]
fn a_fivefold_step_and_its_end_change_the_direction_once() {
    let mut sim = Simulation::new(8, &[autoscaled(8)]);
    sim.load("p", 5.0, 100);
    assert_eq!(sim.decisions, []);
    sim.load("p", 25.0, 10);
    assert!(size(&sim) >= 3, "the replicas must keep up");
    sim.run(600);
    assert_eq!(
        explanation(&sim),
        "25.0 requests/s × 0.10 s = load 2.5, needs 4 at 70%"
    );
    sim.load("p", 5.0, 190);
    assert_eq!(size(&sim), 4, "replicas stay for twenty times their start");
    sim.run(60);
    let sizes = sim.take_sizes();
    let turns = sizes
        .windows(3)
        .filter(|it| (it[0] < it[1]) != (it[1] < it[2]))
        .count();
    assert!(
        turns == 1 && sizes.iter().max() <= Some(&5) && sizes.ends_with(&[1]),
        "{sizes:?}"
    );
}

#[test]
fn bursts_and_noise_do_not_cause_oscillation() {
    let mut rng = StdRng::seed_from_u64(1);
    let noise = Vec::from_iter((0..1800).map(|_| rng.random_range(11.0..31.0)));
    let bursts = Vec::from_iter((0..1800).map(|second| if second % 90 < 10 { 30.0 } else { 1.0 }));
    for rates in [noise, bursts] {
        let mut sim = Simulation::new(8, &[autoscaled(8)]);
        for (second, rate) in rates.into_iter().enumerate() {
            sim.load("p", rate, 1);
            assert!(
                sim.take_sizes().is_empty() || second < 300,
                "a change after {second} s"
            );
        }
        assert_eq!(size(&sim), 4);
    }
}

#[test]
fn random_arrivals_near_a_limit_rarely_change_the_size() {
    let mut rng = StdRng::seed_from_u64(1);
    // One replica meets the target up to 7 requests per second.
    for mean in [4.0, 5.0, 5.5, 6.0, 7.0, 12.0] {
        let mut sim = Simulation::new(8, &[autoscaled(8)]);
        for _ in 0..1800 {
            let arrivals = (0..100).filter(|_| rng.random_bool(mean / 100.0)).count();
            sim.load("p", arrivals as f64, 1);
        }
        assert!(sim.decisions.len() <= 3, "{mean}: {:?}", sim.take_sizes());
    }
}

#[test]
fn a_stage_with_connections_follows_its_open_requests() {
    let mut spec = autoscaled(8);
    (spec.stages[0].max_concurrency, spec.stages[0].target_load) = (Some(2), Some(1500));
    let mut sim = Simulation::new(8, &[spec]);
    sim.load("p", 8.0, 60);
    assert_eq!(
        (size(&sim), &*explanation(&sim)),
        (3, "0.8 open requests ÷ 2 = load 0.4, needs 3 at 15%")
    );
}

#[test]
fn a_stage_grows_only_into_free_resources_and_gives_them_back() {
    let mut sim = Simulation::new(3, &[autoscaled(8), on_demand("q", 1)]);
    sim.load("p", 100.0, 60);
    assert!(explanation(&sim).contains("replica 4 cannot be placed"));
    sim.decisions.clear();
    sim.load("q", 1.0, 300);
    assert_eq!(
        (sim.activity("q"), sim.take_sizes()),
        (Activity::Active, vec![2, 1, 1])
    );
    sim.load("q", 0.0, 70);
    assert_eq!(size(&sim), 3);
}

#[test]
fn scale_sets_the_minimum_even_above_the_maximum() {
    let mut sim = Simulation::new(8, &[autoscaled(3)]);
    for (minimum, rate, expected) in [
        (2, 0.0, 2),
        (2, 100.0, 3),
        (5, 100.0, 5),
        (1, 100.0, 3),
        (1, 0.0, 1),
    ] {
        sim.scale("p", minimum);
        sim.load("p", rate, 300);
        assert_eq!(size(&sim), expected);
    }
}

#[test]
fn updates_and_new_control_planes_keep_the_size() {
    let mut sim = Simulation::new(8, &[autoscaled(3)]);
    sim.apply(deploy(&with_canary(autoscaled(3)), 0));
    sim.load("p", 18.0, 100);
    assert_eq!(
        Vec::from_iter(sim.model.rollouts.values().map(|it| it.deployment.replicas[0])),
        [3, 1]
    );
    sim.decisions.clear();
    for command in [promote(), deploy(&autoscaled(3), 0)] {
        sim.apply(command);
        sim.change_leader();
        sim.run(200);
        assert_eq!(
            (sim.model.rollouts.len(), size(&sim), sim.decisions.len()),
            (1, 3, 0)
        );
    }

    let mut new = Simulation::new(8, &[]);
    for command in commands_to_adopt(&new.model, &sim.model.topology(), 0, &origin()) {
        new.apply(command);
    }
    assert_eq!(
        (new.serving("p").minimum(), new.serving("p").goal()),
        (vec![1], vec![3])
    );
}

#[test]
fn a_stage_that_begins_to_scale_keeps_its_replicas() {
    let mut sim = Simulation::new(8, &[pipeline("p", vec![gpu_stage("s", 3)])]);
    sim.apply(deploy(&autoscaled(4), 0));
    sim.load("p", 18.0, 300);
    assert_eq!(
        (sim.serving("p").minimum(), size(&sim), sim.decisions.len()),
        (vec![1], 3, 0)
    );
}

#[test]
fn an_update_needs_room_only_for_its_minimum() {
    for (gpus, expected) in [(2, 2), (4, 1)] {
        let mut sim = Simulation::new(4, &[autoscaled(4)]);
        sim.load("p", 100.0, 60);
        let mut larger = autoscaled(4);
        (larger.stages[0].needs.gpus, larger.rollout.in_place) = (gpus * 100, true);
        sim.apply(deploy(&larger, 0));
        sim.run(200);
        assert_eq!(
            (&*sim.serving("p").deployment.spec, size(&sim)),
            (&larger, expected)
        );
    }
}

#[test]
fn a_stage_shrinks_although_its_first_replica_is_lost() {
    let mut sim = Simulation::new(1, &[autoscaled(3)]);
    sim.apply(register(node_with_gpus("b", 2)));
    sim.load("p", 25.0, 60);
    assert_eq!(size(&sim), 3);
    sim.lost_nodes.push(node_id("a"));
    sim.load("p", 1.0, 400);
    let placements = &sim.serving("p").deployment.placements;
    assert_eq!(
        Vec::from_iter(placements.iter().map(|at| at.node.as_str())),
        ["b"]
    );
}
