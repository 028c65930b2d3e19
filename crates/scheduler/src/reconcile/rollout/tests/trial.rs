//! Tests of the trial with which an update of an engine begins.

use mosec_types::spec::EngineSpec;
use mosec_types::traffic::Counts;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const IN_TRIAL: &str = "2 serving 75% 2 | 5 rolling 25% 2";
const UPDATED: &str = "5 serving 100% 2";

fn engine_spec() -> PipelineSpec {
    let engine = StageSpec {
        replicas: 2,
        ..StageSpec::with_engine("A", EngineSpec::new("serve {port}"))
    };
    pipeline("p", vec![engine])
}

/// Lets `time` pass, reports the total successes and errors of both revisions, and returns the resulting summary.
fn report(cluster: &mut SimulatedCluster, time: Duration, old: [u64; 2], new: [u64; 2]) -> String {
    cluster.advance_time(time);
    let counts = |[successes, errors]: [u64; 2]| Counts {
        requests: successes + errors,
        errors,
        ..Counts::default()
    };
    let counts = [(Revision(2), counts(old)), (Revision(5), counts(new))];
    cluster.traffic.record_report("g", counts.into(), cluster.now);
    cluster.settle();
    cluster.summary()
}

/// Deploys `spec` as revision 5, with a time limit of one minute, right after a request has succeeded.
fn update_to(spec: &PipelineSpec) -> SimulatedCluster {
    let mut cluster = SimulatedCluster::serving(two_nodes(), &engine_spec());
    cluster.deploy(spec);
    report(&mut cluster, SECOND, [1, 0], [0, 0]);
    cluster
}

#[test]
fn the_weight_falls_until_a_request_succeeds() {
    let mut cluster = update_to(&engine_spec());
    assert_eq!(cluster.summary(), IN_TRIAL);
    let summary = report(&mut cluster, SECOND, [9, 0], [0, 4]);
    assert_eq!(summary, "2 serving 95% 2 | 5 rolling 5% 2");
    assert_eq!(
        cluster.wait_reason(5),
        Some(WaitReason::FirstSuccess { has_errors: true })
    );
    let summary = report(&mut cluster, 30 * SECOND, [900, 0], [0, 50]);
    assert_eq!(summary, "2 serving 99% 2 | 5 rolling 1% 2");
    assert_eq!(report(&mut cluster, SECOND, [999, 0], [1, 50]), UPDATED);
}

#[test]
fn only_several_errors_beside_a_working_revision_fail_the_update() {
    for (old, new, expected) in [
        ([99, 0], [0, 3], "2 serving 100% 2"),
        ([99, 0], [0, 2], UPDATED),
        ([99, 0], [0, 0], UPDATED),
        ([99, 99], [1, 99], UPDATED),
        ([1, 99], [0, 99], UPDATED),
        ([1, 0], [0, 2], UPDATED),
        ([1, 0], [0, 99], "2 serving 100% 2"),
    ] {
        let mut cluster = update_to(&engine_spec());
        assert_eq!(
            report(&mut cluster, MINUTE, old, new),
            expected,
            "{old:?} {new:?}"
        );
    }
}

#[test]
fn there_is_no_trial_without_requests_or_engines_or_with_thresholds() {
    let mut idle = SimulatedCluster::serving(two_nodes(), &engine_spec());
    idle.deploy(&engine_spec());
    assert_eq!(idle.settle(), [UPDATED]);
    assert_eq!(update_to(&pipeline("p", vec![stage("A", 2)])).summary(), UPDATED);
    let mut spec = engine_spec();
    spec.rollout.thresholds.max_errors = Some(100);
    assert_eq!(update_to(&spec).summary(), UPDATED);
}

#[test]
fn steps_wait_for_the_trial() {
    let mut spec = engine_spec();
    spec.rollout.max_parallel = 1;
    let mut cluster = update_to(&spec);
    let summary = report(&mut cluster, SECOND, [9, 0], [0, 4]);
    assert_eq!(summary, "2 serving 95% 2 | 5 rolling 5% 1");
    assert_eq!(report(&mut cluster, SECOND, [19, 0], [1, 4]), UPDATED);
}

#[test]
fn a_failing_revision_gets_few_requests_although_it_has_taken_gpus() {
    let mut spec = engine_spec();
    spec.stages[0].needs = gpu_stage("A", 2).needs;
    let mut cluster = SimulatedCluster::serving([node_with_gpus("a", 2)], &spec);
    cluster.deploy(&spec);
    report(&mut cluster, SECOND, [1, 0], [0, 0]);
    let summary = report(&mut cluster, SECOND, [9, 0], [0, 4]);
    assert_eq!(summary, "2 serving 95% 1 | 5 rolling 5% 1");
    assert_eq!(report(&mut cluster, MINUTE, [99, 0], [0, 9]), "2 serving 100% 2");
    assert!(cluster.failure(5).starts_with("all its 9 requests failed"));
}
