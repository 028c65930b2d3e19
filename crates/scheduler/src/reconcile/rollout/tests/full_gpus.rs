//! Tests of rollouts in place, and of the time limits that apply if the user sets none.

use super::*;

fn one_gpu_spec(in_place: bool) -> PipelineSpec {
    let mut spec = pipeline("p", vec![gpu_stage("A", 1)]);
    spec.rollout.in_place = in_place;
    spec
}

/// Returns a cluster in which `spec` serves as revision 2.
fn serving(spec: &PipelineSpec, gpus: usize) -> SimulatedCluster {
    SimulatedCluster::serving([node_with_gpus("a", gpus)], spec)
}

fn deploy_without_limit(cluster: &mut SimulatedCluster, spec: &PipelineSpec) -> u64 {
    cluster.apply(deploy(spec, 0))
}

/// Like `settle`, but permits an outage.
fn run(cluster: &mut SimulatedCluster) -> Vec<String> {
    let mut steps = Vec::new();
    for _ in 0..200 {
        match cluster.run_once() {
            None => return steps,
            Some(Command::SetPlacement { .. }) => {}
            Some(_) => steps.push(cluster.summary()),
        }
    }
    panic!("the rollout never ends: {steps:#?}");
}

#[test]
fn stages_stop_in_order_until_the_new_revision_fits() {
    let mut spec = pipeline("p", vec![stage("A", 2), gpu_stage("B", 1), stage("C", 1)]);
    let mut cluster = serving(&spec, 1);
    spec.rollout.in_place = true;
    spec.rollout.min_healthy_time = MINUTE;
    cluster.deploy(&spec);
    assert_eq!(
        run(&mut cluster),
        [
            "2 serving 100% 0,1,1 | 5 starting 0% 2,1,1",
            "2 serving 100% 0,0,1 | 5 starting 0% 2,1,1",
            "2 serving 0% 0,0,1 | 5 rolling 100% 2,1,1",
        ]
    );
    cluster.advance_time(MINUTE);
    assert_eq!(run(&mut cluster), ["5 serving 100% 2,1,1"]);
}

#[test]
fn nothing_stops_if_that_is_needless_or_useless() {
    let in_place = |stages| {
        let mut spec = pipeline("p", stages);
        spec.rollout.in_place = true;
        spec
    };
    // A spare GPU, and replicas that are replaced one by one. `settle` checks that requests are served.
    for replicas in [1, 2] {
        let spec = in_place(vec![gpu_stage("A", replicas)]);
        let mut cluster = serving(&spec, 2);
        cluster.deploy(&spec);
        assert_eq!(cluster.settle().pop(), Some(format!("5 serving 100% {replicas}")));
    }
    // The replica that makes room belongs to another stage.
    let spec = in_place(vec![gpu_stage("A", 3), gpu_stage("B", 1)]);
    let mut cluster = serving(&spec, 4);
    cluster.deploy(&spec);
    assert_eq!(cluster.settle().pop().unwrap(), "5 serving 100% 3,1");
    // The new revision would not fit on its own, or its other stage does not start.
    for (stages, broken) in [
        (vec![gpu_stage("A", 2)], vec![]),
        (vec![stage("B", 1), gpu_stage("A", 1)], vec![5]),
    ] {
        let mut cluster = serving(&one_gpu_spec(false), 1);
        cluster.broken = broken;
        cluster.deploy(&in_place(stages));
        cluster.settle();
        assert!(cluster.summary().starts_with("2 serving 100% 1 | 5 starting"));
    }
}

#[test]
fn the_old_revision_gets_its_gpu_back_before_a_pipeline_that_waits() {
    let mut cluster = SimulatedCluster::new([node_with_gpus("a", 1)]);
    let mut other = pipeline("other", vec![gpu_stage("A", 1)]);
    other.rollout.in_place = true;
    let other = cluster.deploy(&other);
    cluster.broken.push(other);
    // The older pipeline has lost its node, and now waits for a GPU.
    let mut waiting = cluster.model.rollouts.remove(&Revision(other)).unwrap();
    let old = cluster.deploy(&one_gpu_spec(false));
    cluster.settle();
    waiting.deployment.phase = Phase::Serving;
    cluster.model.rollouts.insert(Revision(other), waiting);
    let owners = |cluster: &SimulatedCluster| -> Vec<_> {
        let rollouts = cluster.model.rollouts.iter();
        let placed = rollouts.filter(|(_, rollout)| !rollout.deployment.placements.is_empty());
        placed.map(|(revision, _)| revision.0).collect()
    };
    let new = cluster.deploy(&one_gpu_spec(true));
    cluster.broken.push(new);
    run(&mut cluster);
    assert_eq!(owners(&cluster), [new]);
    cluster.advance_time(MINUTE);
    run(&mut cluster);
    assert!(cluster.failure(new).starts_with("not healthy within 60s"));
    assert_eq!(owners(&cluster), [old]);
}

#[test]
fn a_rollback_undoes_an_update_in_place() {
    let mut cluster = serving(&one_gpu_spec(false), 1);
    cluster.deploy(&one_gpu_spec(true));
    run(&mut cluster);
    let revision = cluster.apply(rollback());
    assert_eq!(
        run(&mut cluster).pop(),
        Some(format!("{revision} serving 100% 1"))
    );
}

#[test]
fn the_setting_is_proposed_at_once() {
    let mut canary = one_gpu_spec(true);
    canary.rollout.canary = spec_with_canary(false).rollout.canary;
    for (new, proposal) in [
        (one_gpu_spec(false), "add `--in-place`"),
        (canary, "without `rollout.canary`"),
    ] {
        let mut cluster = serving(&one_gpu_spec(false), 1);
        let revision = deploy_without_limit(&mut cluster, &new);
        cluster.settle();
        let reason = cluster.failure(revision);
        assert!(
            reason.starts_with("does not fit beside revision 2") && reason.contains(proposal),
            "{reason}"
        );
        // With a time limit, the rollout waits for another node.
        let revision = cluster.deploy(&new);
        cluster.settle();
        assert!(cluster.wait_text(revision).unwrap().contains(proposal));
    }
}

#[test]
fn without_a_limit_of_the_user_only_placed_replicas_get_their_start_timeout() {
    for (gpus, start_timeout, limit) in [
        (1, None, 30),
        (1, Some(45), 45),
        (1, Some(1), 2),
        (0, Some(45), 2),
    ] {
        let mut cluster = SimulatedCluster::new([node_with_gpus("a", gpus)]);
        let mut spec = one_gpu_spec(false);
        spec.stages[0].start_timeout = start_timeout.map(|minutes| MINUTE * minutes);
        let revision = deploy_without_limit(&mut cluster, &spec);
        cluster.broken.push(revision);
        run(&mut cluster);
        cluster.advance_time(MINUTE * limit - Duration::from_secs(1));
        assert_eq!(run(&mut cluster), [""; 0]);
        cluster.advance_time(Duration::from_secs(1));
        run(&mut cluster);
        let expected = format!("not healthy within {}s", limit * 60);
        assert!(cluster.failure(revision).starts_with(&expected));
    }
}

#[test]
fn stages_that_fit_and_the_model_each_get_the_whole_start_timeout() {
    let mut spec = pipeline("p", vec![stage("A", 1), gpu_stage("B", 1)]);
    let mut cluster = serving(&spec, 1);
    spec.rollout.in_place = true;
    let revision = deploy_without_limit(&mut cluster, &spec);
    cluster.broken.push(revision);
    run(&mut cluster);
    cluster.advance_time(29 * MINUTE);
    assert_eq!(run(&mut cluster), [""; 0]);
    cluster.broken.clear();
    cluster.run_once();
    cluster.broken.push(revision);
    run(&mut cluster);
    cluster.advance_time(29 * MINUTE);
    run(&mut cluster);
    assert_eq!(cluster.summary(), "2 serving 100% 0,0 | 5 starting 0% 1,1");
    cluster.advance_time(MINUTE);
    assert_eq!(run(&mut cluster), ["2 serving 100% 1,1"]);
}

#[test]
fn a_suspect_node_with_a_spare_gpu_is_awaited() {
    let mut cluster = serving(&one_gpu_spec(false), 1);
    let spare = Node {
        health: Suspect,
        ..node_with_gpus("b", 1)
    };
    cluster.model.nodes.insert(spare.id.clone(), spare);
    for in_place in [false, true] {
        deploy_without_limit(&mut cluster, &one_gpu_spec(in_place));
        assert_eq!(cluster.settle(), [""; 0]);
    }
}
