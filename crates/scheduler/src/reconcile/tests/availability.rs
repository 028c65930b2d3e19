//! Situations in which a pipeline can serve although something is missing.

use std::time::Duration;

use mosec_types::topology::Activity::{Active, Failed, Starting, Stopped, Stopping};
use mosec_types::topology::Phase;
use mosec_types::{Incarnation, PipelineSpec};

use super::autoscaling::autoscaled;
use super::simulation::{Simulation, on_demand};
use crate::fixtures::{deploy, gpu_stage, node_id, node_with_gpus, pipeline, promote, register, with_canary};
use crate::state::Command;

/// Returns nodes `a` and `b` with these numbers of GPUs, on which the pipelines have become idle.
fn two_nodes(gpus: [usize; 2], pipelines: &[PipelineSpec]) -> Simulation {
    let mut sim = Simulation::new(gpus[0], &[]);
    sim.apply(register(node_with_gpus("b", gpus[1])));
    for spec in pipelines {
        sim.apply(deploy(spec, 0));
        sim.run(80);
    }
    sim
}

fn always_on(name: &str, replicas: u32) -> PipelineSpec {
    pipeline(name, vec![gpu_stage("s", replicas)])
}

fn with_long_requests(name: &str) -> PipelineSpec {
    let timeout = Duration::from_secs(300);
    PipelineSpec {
        timeout,
        ..on_demand(name, 1)
    }
}

/// Returns the placements as `stage/replica@node`.
fn places(sim: &Simulation, name: &str) -> Vec<String> {
    let placements = sim.serving(name).deployment.placements.iter();
    placements
        .map(|at| format!("{}/{}@{}", at.stage, at.replica, at.node))
        .collect()
}

#[test]
fn a_pipeline_starts_with_the_replicas_that_fit_and_gets_the_others_later() {
    let mut sim = two_nodes([1, 1], &[on_demand("p", 2)]);
    sim.drain("b", true);
    sim.load("p", 1.0, 12);
    sim.load("p", 0.0, 30);
    assert!(sim.responds("p"));
    sim.drain("b", false);
    sim.run(1);
    assert_eq!(places(&sim, "p"), ["0/1@a", "0/2@b"]);
}

#[test]
fn a_stage_gives_up_its_second_replica_for_the_first_one_of_another() {
    let mut sim = two_nodes([1, 1], &[]);
    sim.apply(register(node_with_gpus("c", 1)));
    let spec = pipeline("p", vec![gpu_stage("s", 2), gpu_stage("t", 1)]);
    sim.apply(deploy(&spec, 0));
    sim.run(20);
    assert_eq!(places(&sim, "p"), ["0/1@a", "0/2@b", "1/1@c"]);
    sim.lost_nodes.push(node_id("c"));
    sim.run(35);
    assert_eq!(places(&sim, "p"), ["0/1@a", "1/1@b"]);
}

#[test]
fn a_small_stage_leaves_the_large_node_to_a_large_one() {
    let mut spec = pipeline("p", vec![gpu_stage("s", 1), gpu_stage("t", 1)]);
    spec.stages[1].needs.gpus = 200;
    assert_eq!(places(&two_nodes([2, 1], &[spec]), "p"), ["0/1@b", "1/1@a"]);
}

#[test]
fn a_switch_that_waits_for_a_stream_takes_a_gpu_that_becomes_idle() {
    let mut sim = Simulation::new(2, &["p", "q", "r"].map(with_long_requests));
    // The later one has had fewer requests, so it gives way first.
    for name in ["q", "p"] {
        sim.load(name, 1.0, 60);
        sim.clients(name).streams = 1;
    }
    sim.load("r", 1.0, 20);
    assert_eq!(
        ["p", "q", "r"].map(|it| sim.activity(it)),
        [Stopping, Active, Stopped]
    );
    sim.clients("q").streams = 0;
    sim.load("q", 0.0, 7);
    assert_eq!(
        ["p", "q", "r"].map(|it| sim.activity(it)),
        [Active, Stopped, Starting]
    );
}

#[test]
fn a_start_that_cannot_download_moves_to_the_node_with_its_files() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1), on_demand("q", 1)]);
    sim.load("q", 1.0, 12);
    sim.load("q", 0.0, 6);
    sim.apply(register(node_with_gpus("b", 1)));
    sim.is_hub_down = true;
    sim.load("p", 1.0, 14);
    assert!(sim.responds("p") && sim.decisions.iter().all(|it| it.activity != Failed));
}

#[test]
fn others_keep_taking_turns_until_a_deployment_has_its_packages() {
    for (is_hub_down, expected) in [(false, "serving"), (true, "failed")] {
        let (mut sim, mut new) = (
            Simulation::new(1, &[on_demand("p", 1), on_demand("q", 1)]),
            on_demand("r", 1),
        );
        sim.load("p", 1.0, 60);
        new.source.requirements = vec!["torch".into()];
        sim.apply(deploy(&new, 0));
        sim.download_time = Duration::from_secs(100);
        sim.run(30);
        assert!(sim.responds("p"));
        sim.clients("p").rate = 0.0;
        sim.load("q", 1.0, 15);
        assert!(sim.responds("q"));
        sim.is_hub_down = is_hub_down;
        sim.decisions.clear();
        sim.run(70);
        let phase = sim
            .model
            .rollouts
            .values()
            .last()
            .unwrap()
            .deployment
            .phase
            .name();
        assert_eq!((phase, sim.decisions.is_empty()), (expected, is_hub_down));
    }
}

#[test]
fn a_client_that_tries_again_keeps_its_turn() {
    let mut sim = Simulation::new(1, &["p", "q"].map(with_long_requests));
    sim.load("p", 1.0, 60);
    sim.clients("p").streams = 1;
    for _ in 0..3 {
        sim.load("q", 1.0, 2);
        sim.load("q", 0.0, 10);
        assert_eq!(sim.activity("p"), Stopping);
    }
    sim.clients("p").streams = 0;
    sim.load("q", 1.0, 9);
    sim.load("q", 0.0, 10);
    assert!(sim.responds("q"));
}

#[test]
fn any_replica_can_be_the_one_that_goes() {
    let mut sim = two_nodes([1, 1], &[autoscaled(2)]);
    sim.load("p", 30.0, 30);
    sim.drain("a", true);
    sim.run(1);
    assert_eq!(places(&sim, "p"), ["0/2@b"], "drain");
    sim.load("p", 1.0, 400);
    sim.drain("a", false);
    sim.load("p", 1.0, 15);
    assert_eq!(places(&sim, "p"), ["0/1@a"], "an autoscaled stage closes the gap");

    let mut sim = two_nodes([1, 1], &[always_on("p", 2)]);
    sim.lost_nodes.push(node_id("a"));
    sim.run(5);
    sim.scale("p", 1);
    sim.run(1);
    assert_eq!(places(&sim, "p"), ["0/2@b"], "scale");
    sim.lost_nodes.clear();
    for _ in 0..4 {
        sim.change_leader();
        sim.run(4);
        assert!(sim.responds("p"));
    }
    assert_eq!(places(&sim, "p"), ["0/1@a"], "the gap is closed");

    let mut large = on_demand("q", 1);
    large.stages[0].needs.gpus = 200;
    let mut sim = two_nodes([2, 1], &[large, autoscaled(2)]);
    sim.load("p", 30.0, 30);
    sim.load("q", 1.0, 1);
    assert_eq!(places(&sim, "p"), ["0/2@b"], "eviction");
}

#[test]
fn requests_are_held_after_the_only_node_has_left() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    sim.load("p", 1.0, 12);
    let (node, incarnation) = (node_id("a"), Incarnation(1));
    sim.apply(Command::Leave {
        node,
        incarnation,
        has_stopped: true,
    });
    sim.run(2);
    assert_eq!(sim.activity("p"), Stopped);
    assert!(sim.outage("p").unwrap().ends_with("no node has registered"));
    sim.apply(register(node_with_gpus("b", 1)));
    sim.run(12);
    assert_eq!((sim.responds("p"), sim.outage("p")), (true, None));
}

#[test]
fn replicas_do_not_wait_for_a_temporary_node_that_stopped_with_the_control_plane() {
    for (is_temporary, expected) in [(true, "0/1@b"), (false, "0/1@a")] {
        let mut sim = two_nodes([1, 1], &[always_on("p", 1)]);
        sim.model
            .temporary_nodes
            .extend(is_temporary.then(|| node_id("a")));
        sim.lost_nodes.push(node_id("a"));
        sim.change_leader();
        sim.run(7);
        assert_eq!(places(&sim, "p"), [expected]);
    }
}

/// Returns a cluster in which `p` and its canary have given way to `q`.
fn with_stopped_canary() -> Simulation {
    let sim_states =
        |sim: &Simulation| Vec::from_iter(sim.model.rollouts.values().map(|it| it.deployment.activity));
    let mut sim = two_nodes(
        [1, 1],
        &[
            on_demand("q", 1),
            on_demand("p", 1),
            with_canary(on_demand("p", 1)),
        ],
    );
    assert_eq!(sim_states(&sim), [Stopped, Active, Active]);
    sim.load("q", 1.0, 13);
    sim.load("q", 0.0, 300);
    assert!(sim.clients("q").served_for > Duration::ZERO);
    assert_eq!(sim_states(&sim), [Stopped; 3]);
    sim
}

#[test]
fn a_canary_stops_and_starts_with_its_pipeline() {
    let newest = |sim: &Simulation| {
        let newest = &sim.model.rollouts.values().last().unwrap().deployment;
        (
            newest.phase.name(),
            newest.weight,
            newest.placements.len(),
            sim.responds("p"),
        )
    };
    let mut sim = with_stopped_canary();
    sim.load("p", 1.0, 12);
    assert_eq!(newest(&sim), ("canary", 10, 1, true));

    let mut sim = with_stopped_canary();
    sim.apply(promote());
    sim.run(30);
    assert_eq!(newest(&sim), ("serving", 100, 1, true));

    let mut sim = with_stopped_canary();
    sim.drain("b", true);
    sim.load("p", 1.0, 12);
    assert_eq!(newest(&sim), ("failed", 0, 0, true));
}

#[test]
fn requests_do_not_wait_long_for_an_update_of_a_stopped_pipeline() {
    // The update needs too many replicas, fits nowhere, or never becomes ready.
    for (replicas, gpus, hangs, seconds) in [(3, 100, false, 12), (1, 300, false, 13), (1, 100, true, 43)] {
        let (mut sim, mut update) = (Simulation::new(2, &[on_demand("p", 1)]), on_demand("p", replicas));
        update.stages[0].needs.gpus = gpus;
        sim.apply(deploy(&update, 0));
        let starting = sim.model.rollouts.values().map(|it| &it.deployment);
        sim.hanging = starting
            .filter(|it| hangs && it.phase == Phase::Starting)
            .map(|it| it.revision)
            .collect();
        sim.load("p", 1.0, seconds);
        assert!(sim.responds("p"), "{replicas} × {gpus}");
    }
}

#[test]
fn an_update_gets_the_gpus_of_its_predecessor_and_of_an_idle_pipeline_together() {
    for mut spec in [on_demand("p", 1), always_on("p", 1)] {
        let mut sim = Simulation::new(2, &[on_demand("q", 1), spec.clone()]);
        sim.load("p", 1.0, 12);
        sim.load("q", 1.0, 12);
        (spec.stages[0].needs.gpus, spec.rollout.in_place) = (200, spec.idle_timeout.is_none());
        sim.apply(deploy(&spec, 0));
        sim.load("q", 0.0, 30);
        assert_eq!(*sim.serving("p").deployment.spec, spec);
    }
}

#[test]
fn the_log_does_not_grow_while_a_starting_update_cannot_leave_its_drained_node() {
    let mut sim = two_nodes([1, 1], &[always_on("p", 1)]);
    sim.apply(deploy(&always_on("p", 1), 0));
    sim.run(1);
    sim.drain("b", true);
    let version = sim.model.version;
    sim.run(5);
    assert_eq!(sim.model.version, version);
}

#[test]
fn a_pipeline_whose_gpu_is_taken_for_good_is_unhealthy_without_a_request() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1), on_demand("q", 1)]);
    sim.load("q", 1.0, 20);
    assert_eq!(sim.outage("p"), None);
    sim.apply(deploy(&always_on("q", 1), 0));
    sim.run(30);
    let reason = "it cannot start: stage s replica 1 cannot be placed: a has 0 of 1 GPUs free (needed: 1); \
                  only pipelines with `idle_timeout` and a `priority` of at most 0 stop for it";
    assert_eq!(sim.outage("p").as_deref(), Some(reason));
}

#[test]
fn a_start_does_not_wait_for_the_gpu_of_a_stream_beside_a_free_or_idle_one() {
    for has_idle_pipeline in [false, true] {
        let mut sim = Simulation::new(3, &[always_on("p", 2), on_demand("q", 1), on_demand("r", 1)]);
        sim.load("r", f64::from(u8::from(has_idle_pipeline)), 12);
        sim.load("r", 0.0, 6);
        sim.clients("p").streams = 1;
        sim.drain_time = Duration::from_secs(300);
        sim.scale("p", 1);
        sim.load("q", 1.0, 20);
        assert!(
            sim.responds("q") && sim.draining.len() == 1,
            "{has_idle_pipeline}"
        );
    }
}

fn with_packages(mut spec: PipelineSpec) -> PipelineSpec {
    spec.source.requirements = vec!["torch".into()];
    spec
}

#[test]
fn an_update_in_place_gets_its_packages_before_the_outage() {
    for is_hub_down in [false, true] {
        let (mut sim, mut update) = (
            Simulation::new(1, &[always_on("p", 1)]),
            with_packages(always_on("p", 1)),
        );
        update.rollout.in_place = true;
        sim.download_time = Duration::from_secs(60);
        sim.starts_fail = is_hub_down;
        sim.apply(deploy(&update, 0));
        sim.run(55);
        assert!(sim.responds("p") && *sim.serving("p").deployment.spec != update);
        sim.run(40);
        assert_eq!(*sim.serving("p").deployment.spec == update, !is_hub_down);
    }
}

#[test]
fn a_lower_priority_does_not_take_a_gpu_for_good_during_a_download() {
    let (mut sim, mut high) = (
        Simulation::new(1, &[on_demand("p", 1)]),
        with_packages(always_on("high", 1)),
    );
    sim.load("p", 1.0, 60);
    (high.priority, sim.download_time) = (1, Duration::from_secs(40));
    sim.apply(deploy(&high, 0));
    sim.run(5);
    sim.apply(deploy(&always_on("low", 1), 0));
    sim.run(60);
    assert!(sim.responds("high"));
}

#[test]
fn a_stop_waits_for_a_backlog_that_shrinks() {
    let quick = |name| PipelineSpec {
        timeout: Duration::from_secs(3),
        ..on_demand(name, 1)
    };
    let mut sim = Simulation::new(1, &["p", "q"].map(quick));
    sim.load("p", 1.0, 60);
    for open in (1..30).rev() {
        sim.clients("p").streams = open;
        sim.load("q", 1.0, 2);
        assert_eq!(sim.activity("p"), Stopping);
    }
    sim.run(13);
    assert_eq!(sim.activity("p"), Stopped);
}

#[test]
fn a_new_leader_stops_nothing_before_the_known_gateways_had_time_to_report() {
    let idle_timeout = Some(Duration::from_secs(3));
    let mut sim = Simulation::new(
        1,
        &[PipelineSpec {
            idle_timeout,
            ..on_demand("p", 1)
        }],
    );
    sim.leader
        .gateways
        .record_report("edge", "run", "0.3.0", Default::default(), sim.now);
    sim.load("p", 1.0, 20);
    sim.change_leader();
    sim.is_gateway_silent = true;
    sim.run(14);
    assert_eq!(sim.activity("p"), Active);
    sim.run(2);
    assert_eq!(sim.activity("p"), Stopped);
}

fn last_failure(sim: &Simulation) -> &str {
    match &sim.model.rollouts.values().last().unwrap().deployment.phase {
        Phase::Failed { reason } => reason,
        phase => phase.name(),
    }
}

#[test]
fn an_update_fails_if_its_workers_never_last_for_the_minimum_time() {
    let (mut sim, mut update) = (Simulation::new(2, &[always_on("p", 1)]), always_on("p", 1));
    update.rollout.min_healthy_time = Duration::from_secs(10);
    sim.apply(deploy(&update, 0));
    for _ in 0..5 {
        sim.run(12);
        assert_eq!(last_failure(&sim), "starting");
        sim.crash_newest_worker();
    }
    sim.run(1);
    assert!(last_failure(&sim).starts_with("its workers ended 5 times before `min_healthy_time` (10s)"));
    assert!(sim.responds("p"));
}

#[test]
fn an_update_that_is_too_large_names_the_remedy() {
    let mut sim = Simulation::new(1, &[always_on("p", 1)]);
    sim.apply(deploy(&always_on("p", 2), 0));
    sim.run(122);
    assert!(
        last_failure(&sim).contains("add a node, or lower `replicas`"),
        "{}",
        last_failure(&sim)
    );
}

#[test]
fn a_start_is_unhealthy_after_a_crash_but_not_after_a_stop() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    sim.load("p", 1.0, 5);
    assert_eq!((sim.activity("p"), sim.outage("p")), (Starting, None));
    sim.run(10);
    sim.crash_newest_worker();
    sim.run(2);
    assert_eq!(sim.activity("p"), Starting);
    assert_eq!(
        sim.outage("p").unwrap(),
        "stage s has lost its last ready replica"
    );
    sim.run(10);
    assert_eq!(sim.outage("p"), None);
}

#[test]
fn the_attempt_after_a_failed_start_is_unhealthy_until_it_serves() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    sim.starts_fail = true;
    sim.load("p", 1.0, 2);
    assert!(sim.activity("p") == Failed && sim.outage("p").is_some());
    sim.starts_fail = false;
    sim.load("p", 0.0, 31);
    assert_eq!((sim.activity("p"), sim.outage("p")), (Stopped, None));
    sim.load("p", 1.0, 5);
    assert!(sim.activity("p") == Starting && sim.outage("p").is_some());
    sim.run(10);
    assert_eq!((sim.responds("p"), sim.outage("p")), (true, None));
    sim.load("p", 0.0, 70);
    sim.load("p", 1.0, 5);
    assert_eq!((sim.activity("p"), sim.outage("p")), (Starting, None));
}

#[test]
fn monitoring_sees_a_failed_start_until_one_succeeds() {
    let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
    let problem = |sim: &Simulation| Some(sim.leader.outages(&sim.model, sim.now).pop_first()?.1.reason);
    sim.starts_fail = true;
    sim.load("p", 1.0, 2);
    sim.load("p", 0.0, 35);
    sim.change_leader();
    sim.run(5);
    assert_eq!((sim.activity("p"), sim.outage("p")), (Stopped, None));
    assert!(problem(&sim).unwrap().ends_with("no weights"));
    sim.starts_fail = false;
    sim.load("p", 1.0, 15);
    sim.load("p", 0.0, 70);
    assert_eq!((sim.activity("p"), problem(&sim)), (Stopped, None));
}

#[test]
fn a_suitable_new_agent_ends_the_pause_after_a_failed_start() {
    for (name, gpus, expected) in [("a", 1, Stopped), ("b", 1, Stopped), ("b", 0, Failed)] {
        let mut sim = Simulation::new(1, &[on_demand("p", 1)]);
        sim.starts_fail = true;
        sim.load("p", 1.0, 2);
        sim.load("p", 0.0, 16);
        let mut node = node_with_gpus(name, gpus);
        node.incarnation = Incarnation(2);
        sim.apply(register(node));
        sim.run(2);
        assert_eq!(sim.activity("p"), expected, "{name} with {gpus} GPUs");
        assert_eq!(sim.outage("p").is_some(), expected == Failed);
    }
}

#[test]
fn a_stop_that_outlasts_held_requests_is_unhealthy() {
    let mut spec = on_demand("p", 1);
    spec.max_start_wait = Some(Duration::from_secs(20));
    spec.timeout = Duration::from_secs(300);
    let mut sim = Simulation::new(1, &[spec, on_demand("q", 1)]);
    sim.load("p", 1.0, 60);
    sim.clients("p").streams = 1;
    sim.load("q", 1.0, 10);
    assert_eq!((sim.activity("p"), sim.outage("p")), (Stopping, None));
    sim.run(15);
    assert_eq!(sim.activity("p"), Stopping);
    assert!(sim.outage("p").unwrap().contains("`max_start_wait`"));
}

#[test]
fn a_broken_deployment_does_not_crowd_other_pipelines_on_one_node() {
    for (is_drained, second) in [(false, "0/2@a"), (true, "0/2@b")] {
        let mut sim = two_nodes([2, 2], &[]);
        sim.apply(register(node_with_gpus("c", 2)));
        for (spec, fails) in [(always_on("broken", 1), true), (always_on("p", 2), false)] {
            sim.starts_fail = fails;
            sim.apply(deploy(&spec, 0));
            sim.run(15);
            sim.drain("a", is_drained);
        }
        assert_eq!(places(&sim, "p"), ["0/1@c", second]);
    }
}
