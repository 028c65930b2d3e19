//! Tests of the shares of the requests that both revisions get, and of the replicas for these shares.

use super::*;

fn on_four_gpus() -> (SimulatedCluster, PipelineSpec) {
    let spec = pipeline("p", vec![gpu_stage("A", 4)]);
    (SimulatedCluster::serving([node_with_gpus("a", 4)], &spec), spec)
}

#[test]
fn requests_follow_the_ready_replicas_in_updates_and_rollbacks() {
    let (mut cluster, mut spec) = on_four_gpus();
    spec.timeout *= 2;
    for command in [deploy(&spec, 60_000), rollback()] {
        let old = cluster.model.serving(&spec.name).unwrap().deployment.revision;
        let new = cluster.apply(command);
        for (starting, expected) in [
            (2, format!("{old} serving 67% 2 | {new} rolling 33% 2")),
            (3, format!("{old} serving 34% 1 | {new} rolling 66% 3")),
            (4, format!("{new} serving 100% 4")),
        ] {
            cluster.unready = vec![(new, starting)];
            cluster.settle();
            assert_eq!(cluster.summary(), expected);
        }
        cluster.unready.clear();
        // The replaced revision has finished its requests.
        cluster.model.rollouts.remove(&old);
        cluster.settle();
    }
}

#[test]
fn requests_follow_replicas_that_are_lost_between_two_steps() {
    let mut spec = pipeline("p", vec![stage("A", 4), stage("B", 4)]);
    spec.rollout.max_parallel = 2;
    let mut cluster = SimulatedCluster::serving(two_nodes(), &spec);
    let new = cluster.deploy(&spec);
    for (lost, weight) in [(None, 50), (Some((2, 1)), 66), (Some((new, 1)), 33), (None, 50)] {
        cluster.unready = [(new, 3), (new, 4)].into_iter().chain(lost).collect();
        cluster.settle();
        assert_eq!(cluster.deployment(new).weight, weight, "{lost:?}");
    }

    // A new leader has no reports, and must not take the replicas for lost.
    let leases = new_leases(&cluster.model, cluster.now);
    let mut tracker = RolloutTracker::default();
    tracker.observe(&cluster.model, &leases, cluster.now);
    let steps = next_steps(&cluster.model, &leases, &cluster.traffic, &tracker, cluster.now);
    assert_eq!(steps, []);
}

#[test]
fn the_stages_of_a_chain_are_replaced_in_proportion() {
    let mut spec = pipeline("p", vec![stage("A", 8), gpu_stage("B", 4)]);
    spec.rollout.max_parallel = 1;
    let mut cluster = SimulatedCluster::serving([node_with_gpus("a", 4)], &spec);
    let new = cluster.deploy(&spec);
    cluster.unready = vec![(new, 3)];
    cluster.settle();
    // Two ready replicas of stage A need only one of stage B, so the serving revision keeps the other GPUs.
    assert_eq!(cluster.summary(), "2 serving 75% 6,3 | 5 rolling 25% 3,1");
}

#[test]
fn a_canary_on_full_gpus_keeps_its_weight_and_gets_the_replicas_for_it() {
    for (replicas, weight, expected) in [
        (0, 10, "2 serving 90% 3 | 5 canary 10% 1"),
        (0, 50, "2 serving 50% 2 | 5 canary 50% 2"),
        (2, 75, "2 serving 25% 2 | 5 canary 75% 2"),
        (0, 100, "2 serving 0% 1 | 5 canary 100% 3"),
    ] {
        let (mut cluster, spec) = on_four_gpus();
        let mut spec = with_canary(spec);
        let canary = spec.rollout.canary.as_mut().unwrap();
        (canary.replicas, canary.weight) = (replicas, weight);
        cluster.deploy(&spec);
        cluster.settle();
        assert_eq!(cluster.summary(), expected);
    }
}

#[test]
fn the_gpus_follow_the_weight_of_a_canary_in_both_directions() {
    let (mut cluster, spec) = on_four_gpus();
    let mut spec = with_canary(spec);
    spec.rollout.canary.as_mut().unwrap().replicas = 0;
    spec.rollout.min_healthy_time = Duration::from_secs(10);
    cluster.deploy(&spec);
    cluster.settle();
    cluster.now += spec.rollout.min_healthy_time;
    cluster.settle();
    for (weight, expected) in [
        (75, "2 serving 25% 1 | 5 canary 75% 3"),
        (50, "2 serving 50% 2 | 5 canary 50% 2"),
        (100, "2 serving 0% 1 | 5 canary 100% 3"),
        (0, "2 serving 100% 3 | 5 canary 0% 1"),
    ] {
        cluster.apply(Command::SetTraffic {
            pipeline: spec.name.clone(),
            revision: None,
            weight,
            origin: Default::default(),
        });
        cluster.settle();
        assert_eq!(cluster.summary(), expected);
    }
}

#[test]
fn a_renamed_stage_takes_over_the_gpus_one_by_one() {
    let (mut cluster, _) = on_four_gpus();
    let new = cluster.deploy(&pipeline("p", vec![gpu_stage("B", 4)]));
    for (starting, expected) in [
        (2, "2 serving 67% 2 | 5 rolling 33% 2"),
        (3, "2 serving 34% 1 | 5 rolling 66% 3"),
        (4, "5 serving 100% 4"),
    ] {
        cluster.unready = vec![(new, starting)];
        cluster.settle();
        assert_eq!(cluster.summary(), expected);
    }
}
