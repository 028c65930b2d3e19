use std::time::Duration;

use mosec_types::PipelineSpec;
use mosec_types::spec::ModelFiles;
use mosec_types::topology::Activity::{Active, Failed, Starting, Stopped, Stopping};
use mosec_types::topology::Phase;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::simulation::{START_TIME, Simulation, on_demand};
use crate::fixtures::{deploy, gpu_stage, node_id, node_with_gpus, origin, pipeline, register, with_canary};
use crate::state::{Command, commands_to_adopt};

fn explanation(sim: &Simulation, name: &str) -> String {
    sim.leader
        .scaler
        .explain_activity(&sim.model, sim.serving(name), sim.now)
        .unwrap()
}

#[test]
fn a_request_starts_a_pipeline_which_stops_once_after_its_last_stream() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    assert_eq!(
        explanation(&sim, "p"),
        "no request for 60s; the next request starts it"
    );
    sim.load("p", 1.0, 12);
    sim.clients("p").streams = 1;
    sim.load("p", 0.0, 600);
    sim.clients("p").streams = 0;
    sim.run(59);
    assert_eq!(sim.activity("p"), Active);
    sim.run(600);
    assert_eq!(
        Vec::from_iter(sim.decisions.iter().map(|it| it.activity)),
        [Starting, Active, Stopping, Stopped]
    );
}

#[test]
fn a_stop_waits_for_open_requests_and_is_undone_if_the_other_client_leaves() {
    let mut slow = on_demand("p", 1);
    slow.timeout = Duration::from_secs(30);
    let mut sim = Simulation::new(1, &[slow, on_demand("q", 1)]);
    sim.load("p", 1.0, 60);
    sim.clients("p").streams = 1;
    sim.load("q", 1.0, 5);
    assert_eq!((sim.activity("p"), sim.activity("q")), (Stopping, Stopped));
    sim.load("q", 0.0, 16);
    assert_eq!(sim.activity("p"), Active);
    sim.load("q", 1.0, 30);
    assert_eq!(sim.activity("p"), Active, "a new turn follows the long pause");
    sim.load("q", 1.0, 80);
    assert_eq!(
        sim.activity("q"),
        Active,
        "a stream must not keep the GPU forever"
    );
}

#[test]
fn starts_and_updates_return_to_the_node_that_has_the_files() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    // Otherwise, this node would be the first choice.
    sim.apply(register(node_with_gpus("0", 1)));
    let nodes = |sim: &Simulation| {
        let placements = sim
            .model
            .rollouts
            .values()
            .flat_map(|it| &it.deployment.placements);
        Vec::from_iter(placements.map(|at| at.node.clone()))
    };
    sim.load("p", 1.0, 2);
    assert_eq!(nodes(&sim), [node_id("a")]);
    sim.run(12);
    sim.load("p", 0.0, 70);
    sim.change_leader();
    sim.apply(deploy(&on_demand("p", 1), 0));
    sim.run(2);
    assert_eq!(nodes(&sim), [node_id("a")]);
}

#[test]
fn a_rollback_returns_each_stage_to_the_node_that_has_its_files() {
    let version = |number: u32| {
        let mut spec = pipeline("p", ["plain", "s", "t"].map(|name| gpu_stage(name, 1)).into());
        for stage in &mut spec.stages[1..] {
            stage.model_files = vec![ModelFiles {
                repo: format!("{}-{number}", stage.name),
                ..Default::default()
            }];
        }
        spec
    };
    let nodes = |sim: &mut Simulation| {
        sim.run(120);
        Vec::from_iter(
            sim.serving("p")
                .deployment
                .placements
                .iter()
                .map(|at| at.node.clone()),
        )
    };
    let mut sim = Simulation::new(2, &[]);
    sim.apply(register(node_with_gpus("b", 1)));
    sim.apply(deploy(&version(1), 0));
    assert_eq!(nodes(&mut sim), ["a", "a", "b"].map(node_id));
    sim.apply(register(node_with_gpus("c", 6)));
    sim.apply(deploy(&version(2), 0));
    assert_eq!(nodes(&mut sim), ["c", "c", "c"].map(node_id));
    // The last stage would now fit beside its neighbor.
    sim.apply(register(node_with_gpus("a", 3)));
    sim.change_leader();
    sim.apply(Command::Rollback {
        pipeline: "p".parse().unwrap(),
        to: None,
        healthy_deadline_ms: 0,
        origin: origin(),
        skip_canary: true,
        is_limited: false,
    });
    assert_eq!(nodes(&mut sim), ["a", "a", "b"].map(node_id));
}

#[test]
fn a_silent_gateway_and_a_new_leader_delay_a_stop() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    sim.load("p", 1.0, 12);
    sim.load("p", 0.0, 50);
    sim.change_leader();
    sim.run(50);
    sim.is_gateway_silent = true;
    sim.run(29);
    assert_eq!(
        explanation(&sim, "p"),
        "no request for 60s; waits for the reports of all gateways"
    );
    assert_eq!(sim.activity("p"), Active);
    sim.run(3);
    assert_eq!(sim.activity("p"), Stopped);
}

#[test]
fn a_failed_start_is_explained_and_repeated_later() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    sim.starts_fail = true;
    sim.load("p", 1.0, 29);
    assert_eq!((sim.activity("p"), sim.take_sizes()), (Failed, vec![1, 0]));
    assert!(explanation(&sim, "p").ends_with("failed to start 3 times: no weights"));
    sim.starts_fail = false;
    sim.run(15);
    assert_eq!(sim.activity("p"), Active);
}

#[test]
fn busy_pipelines_take_equal_turns_and_switch_for_a_fifth_of_the_time() {
    for (gpus, names) in [(1, &["a", "b", "c", "d", "e"][..]), (2, &["a", "b"])] {
        let specs = Vec::from_iter(names.iter().map(|name| on_demand(name, gpus)));
        let mut sim = Simulation::new(gpus as usize, &specs);
        names.iter().for_each(|name| sim.clients(name).rate = 1.0);
        sim.run(1100);
        for name in names {
            let share = sim.clients(name).served_for.as_secs_f64() / 1100.0 * names.len() as f64;
            assert!((0.7..0.95).contains(&share), "{name}: {share}");
        }
    }
}

#[test]
fn no_pipeline_starves_under_random_use() {
    for seed in 0..6 {
        let (mut rng, names) = (StdRng::seed_from_u64(seed), ["a", "b", "c", "d", "e"]);
        let second_node_gpus = seed as usize % 2;
        let mut sim = Simulation::new(3 - second_node_gpus, &[]);
        sim.apply(register(node_with_gpus("b", second_node_gpus)));
        for name in names {
            let mut spec = on_demand(name, rng.random_range(1..=3));
            spec.stages[0].max_replicas = Some(3);
            sim.apply(deploy(&spec, 0));
            sim.run(30);
        }
        for _ in 0..40 {
            sim.load(
                names[rng.random_range(0..5)],
                [0.0, 1.0, 30.0][rng.random_range(0..3)],
                rng.random_range(1..60),
            );
        }
        for name in names {
            assert!(
                sim.clients(name).longest_wait < 5 * 5 * START_TIME,
                "seed {seed}, {name}"
            );
        }
    }
}

#[test]
fn only_the_least_recently_used_pipeline_gives_way() {
    let mut sim = Simulation::new(3, &["a", "b", "c", "d"].map(|name| on_demand(name, 1)));
    for name in ["a", "b", "c", "a", "d"] {
        sim.load(name, 1.0, 13);
        sim.load(name, 0.0, 1);
    }
    assert_eq!(
        ["a", "b", "c", "d"].map(|name| sim.activity(name)),
        [Active, Stopped, Active, Active]
    );
}

/// Returns a cluster with two GPUs, in which the turn of the pipeline `busy` has ended.
fn with_busy_pipeline(others: &[PipelineSpec]) -> Simulation {
    let mut sim = Simulation::new(2, &[&[on_demand("busy", 1)], others].concat());
    sim.load("busy", 5.0, 100);
    sim.clients("busy").longest_wait = Duration::ZERO;
    sim
}

#[test]
fn rare_pipelines_wait_for_each_other_instead_of_stopping_a_busy_one() {
    let rare = ["a", "b", "c"];
    // The next request arrives at the same time, during the start, or just after the response.
    for gap in [0, 5, 12] {
        let mut sim = with_busy_pipeline(&rare.map(|name| on_demand(name, 1)));
        for second in 0..80 {
            for (index, name) in (0..).zip(rare) {
                let clients = sim.clients(name);
                let waits = second >= index * gap && clients.served_for.is_zero();
                clients.rate = if waits { 1.0 } else { 0.0 };
            }
            sim.run(1);
        }
        assert_eq!(sim.clients("busy").longest_wait, Duration::ZERO, "gap {gap}");
        assert!(
            rare.iter().all(|name| !sim.clients(name).served_for.is_zero()),
            "gap {gap}"
        );
    }
}

#[test]
fn a_busy_pipeline_gives_way_before_a_held_request_expires() {
    let impatient = PipelineSpec {
        max_start_wait: Some(3 * START_TIME),
        ..on_demand("b", 1)
    };
    let mut sim = with_busy_pipeline(&[on_demand("a", 1), impatient]);
    sim.load("a", 0.1, 5);
    sim.load("b", 1.0, 30);
    assert_eq!(
        ["a", "b", "busy"].map(|name| sim.activity(name)),
        [Active, Active, Stopped]
    );
}

#[test]
fn the_idle_pipeline_with_the_fewest_recent_requests_gives_way() {
    let mut sim = with_busy_pipeline(&[on_demand("a", 1), on_demand("b", 1)]);
    sim.clients("busy").rate = 0.0;
    sim.load("a", 1.0, 13);
    sim.load("a", 0.0, 10);
    sim.load("b", 1.0, 13);
    assert_eq!(
        ["a", "b", "busy"].map(|name| sim.activity(name)),
        [Stopped, Active, Active]
    );
}

#[test]
fn a_higher_priority_gets_the_gpu_at_once_and_keeps_it() {
    let mut sim = Simulation::new(
        1,
        &[
            on_demand("low", 1),
            PipelineSpec {
                priority: 1,
                ..on_demand("high", 1)
            },
        ],
    );
    sim.load("low", 1.0, 12);
    sim.load("high", 1.0, 600);
    assert!(sim.clients("high").longest_wait < START_TIME + Duration::from_secs(2));
    assert_eq!(
        explanation(&sim, "low"),
        "held requests: 1; waits for free resources: stage s replica 1 cannot be placed: a has 0 of 1 GPUs free (needed: 1)"
    );
}

#[test]
fn a_replica_without_a_place_does_not_take_a_reserved_gpu() {
    let high = |name| PipelineSpec {
        priority: 1,
        ..on_demand(name, 1)
    };
    let mut sim = Simulation::new(1, &[high("a"), high("b")]);
    sim.clients("a").rate = 1.0;
    sim.load("b", 1.0, 5);
    let always = PipelineSpec {
        idle_timeout: None,
        ..on_demand("low", 1)
    };
    sim.apply(deploy(&always, 900_000));
    sim.run(300);
    for name in ["a", "b"] {
        assert!(sim.clients(name).longest_wait < 7 * START_TIME, "{name}");
    }
    sim.clients("a").rate = 0.0;
    sim.load("b", 0.0, 100);
    assert_eq!(sim.activity("low"), Active);
}

#[test]
fn a_stream_that_outlasts_its_stop_starts_nothing() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1), on_demand("q", 1)]);
    sim.load("p", 1.0, 60);
    sim.clients("p").streams = 1;
    sim.load("p", 0.0, 1);
    sim.load("q", 1.0, 100);
    sim.decisions.clear();
    sim.run(200);
    assert_eq!((sim.activity("q"), sim.take_sizes()), (Active, vec![]));
}

#[test]
fn a_start_that_loses_its_node_says_so_and_ends_when_its_clients_leave() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    sim.load("p", 1.0, 2);
    sim.lost_nodes.push(node_id("a"));
    sim.run(60);
    assert_eq!(
        explanation(&sim, "p"),
        "held requests: 1; waits for free resources: stage s replica 1 cannot be placed: a is down"
    );
    sim.load("p", 0.0, 7);
    assert_eq!(sim.activity("p"), Stopped);
}

#[test]
fn nothing_stops_for_a_pipeline_that_would_still_not_fit() {
    let mut large = on_demand("large", 1);
    large.stages[0].needs.gpus = 200;
    let mut sim = Simulation::new(2, &[large, on_demand("small", 1)]);
    sim.apply(deploy(
        &PipelineSpec {
            idle_timeout: None,
            ..on_demand("always", 1)
        },
        0,
    ));
    sim.load("large", 1.0, 20);
    sim.load("small", 1.0, 300);
    assert_eq!((sim.activity("small"), sim.take_sizes()), (Active, vec![1, 1]));
}

#[test]
fn a_deployment_waits_for_its_turn_beyond_its_time_limit() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    sim.load("p", 1.0, 1);
    sim.apply(deploy(&on_demand("q", 1), 15_000));
    sim.run(64);
    assert_eq!((sim.activity("p"), sim.activity("q")), (Stopped, Active));
}

#[test]
fn an_update_starts_the_stopped_revision_only_for_a_canary() {
    let mut sim = Simulation::new(2, &[on_demand("p", 1)]);
    let old = sim.serving("p").deployment.revision;
    sim.apply(deploy(&on_demand("p", 1), 0));
    sim.load("p", 1.0, 30);
    assert!(sim.serving("p").deployment.revision > old && sim.decisions.is_empty());

    sim.load("p", 0.0, 70);
    assert_eq!(sim.activity("p"), Stopped);
    sim.apply(deploy(&with_canary(on_demand("p", 1)), 0));
    sim.run(300);
    let revisions = sim.model.rollouts.values().map(|it| &it.deployment);
    let states = Vec::from_iter(revisions.map(|it| (it.phase.clone(), it.weight, it.activity)));
    assert_eq!(
        states,
        [(Phase::Serving, 90, Active), (Phase::Canary, 10, Active)]
    );
}

#[test]
fn a_stopped_pipeline_stays_stopped_until_a_request_arrives() {
    let former = Simulation::new(2, &[on_demand("p", 1)]).model.topology();
    let mut sim = Simulation::new(2, &[]);
    sim.model.version = former.version;
    for command in commands_to_adopt(&sim.model, &former, 0, &origin()) {
        sim.apply(command);
    }
    assert_eq!(sim.serving("p").minimum(), [1]);
    let pipeline = || "p".parse().unwrap();
    sim.scale("p", 2);
    sim.apply(deploy(&on_demand("p", 1), 0));
    sim.apply(Command::Abort {
        pipeline: pipeline(),
        revision: None,
        origin: origin(),
    });
    sim.run(20);
    assert_eq!(sim.serving("p").deployment.placements, []);
    sim.load("p", 1.0, 12);
    assert_eq!(sim.take_sizes(), [2, 2]);
    sim.apply(Command::Delete {
        pipeline: pipeline(),
        origin: origin(),
    });
    assert!(sim.model.scaling_logs.is_empty());
}

#[test]
fn a_broken_deployment_fails_although_another_pipeline_waits_for_it() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    sim.apply(deploy(&on_demand("broken", 1), 0));
    sim.load("p", 1.0, 3);
    sim.starts_fail = true;
    sim.run(1);
    assert_eq!(sim.model.rolling_out(&"broken".parse().unwrap()), None);
}

#[test]
fn a_canary_fails_if_it_has_taken_the_gpu_of_the_stopped_revision() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    sim.apply(deploy(&with_canary(on_demand("p", 1)), 0));
    sim.load("p", 1.0, 35);
    let phase = &sim.model.rollouts.values().last().unwrap().deployment.phase;
    assert!(
        matches!(phase, Phase::Failed { reason } if reason.contains("does not fit beside it")),
        "{phase:?}"
    );
    assert_eq!(sim.activity("p"), Active);
}

#[test]
fn an_idle_pipeline_does_not_block_a_drain() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    sim.load("p", 1.0, 12);
    sim.drain("a", true);
    sim.run(20);
    assert_eq!(sim.activity("p"), Active);
    sim.load("p", 0.0, 7);
    assert_eq!(sim.activity("p"), Stopped);
}

#[test]
fn a_busy_revision_stops_for_its_update_only_if_steps_are_impossible() {
    for (replicas, expected) in [(1, &[Stopping, Stopped][..]), (2, &[])] {
        let mut sim = Simulation::new(replicas as usize, &[on_demand("p", replicas)]);
        sim.load("p", 1.0, 20);
        let old = sim.serving("p").deployment.revision;
        sim.decisions.clear();
        sim.apply(deploy(&on_demand("p", replicas), 0));
        sim.run(100);
        assert!(sim.serving("p").deployment.revision > old);
        assert_eq!(
            Vec::from_iter(sim.decisions.iter().map(|it| it.activity)),
            expected
        );
    }
}
