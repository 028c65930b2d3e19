use std::time::Duration;

use mosec_types::PipelineSpec;
use mosec_types::spec::JobSpec;
use mosec_types::topology::Activity::{Active, Starting, Stopped, Stopping};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::autoscaling::autoscaled;
use super::simulation::{Simulation, on_demand};

fn with_jobs(mut spec: PipelineSpec, parallel: Option<u32>) -> PipelineSpec {
    spec.routes[0].jobs = Some(JobSpec { keep: None, parallel });
    spec
}

fn submit(sim: &mut Simulation, name: &str, count: u64, seconds: u64) {
    let clients = sim.clients(name);
    clients.queued_jobs += count;
    clients.job_time = Duration::from_secs(seconds);
}

#[test]
fn a_backlog_starts_a_pipeline_which_stops_after_the_last_job() {
    let mut sim = Simulation::new(1, &[with_jobs(on_demand("p", 1), None)]);
    submit(&mut sim, "p", 3, 100);
    sim.run(360);
    assert_eq!(
        (sim.activity("p"), sim.decisions[0].reason.as_str()),
        (Active, "a job waits")
    );
    sim.run(60);
    assert_eq!(
        Vec::from_iter(sim.decisions.iter().map(|it| it.activity)),
        [Starting, Active, Stopping, Stopped]
    );
}

#[test]
fn a_lasting_backlog_gets_a_slot_for_each_job_within_the_limits() {
    for (jobs, batch_size, parallel, expected) in [
        (3, 1, None, 3),
        (9, 1, None, 6),
        (9, 4, None, 3),
        (9, 1, Some(2), 2),
    ] {
        let mut spec = with_jobs(autoscaled(6), parallel);
        spec.stages[0].max_batch_size = batch_size;
        let mut sim = Simulation::new(8, &[spec]);
        submit(&mut sim, "p", 8, 1);
        sim.run(60);
        assert_eq!(sim.decisions, [], "a short burst");
        submit(&mut sim, "p", jobs, 300);
        sim.run(290);
        assert!(
            sim.decisions[0].reason.contains("unfinished jobs"),
            "{:?}",
            sim.decisions
        );
        assert_eq!(sim.take_sizes(), [expected]);
        sim.run(1500);
        let sizes = sim.take_sizes();
        assert!(
            sizes.is_sorted_by(|a, b| a > b) && sizes.ends_with(&[1]),
            "{sizes:?}"
        );
    }
}

#[test]
fn a_turn_waits_for_the_running_job_but_not_for_the_backlog() {
    let mut sim = Simulation::new(1, &[with_jobs(on_demand("p", 1), None), on_demand("q", 1)]);
    submit(&mut sim, "p", 5, 600);
    sim.run(60);
    sim.load("q", 1.0, 540);
    assert_eq!((sim.activity("p"), sim.activity("q")), (Stopping, Stopped));
    assert_eq!(sim.outage("p"), None, "`max_start_wait` does not apply to jobs");
    sim.run(30);
    assert_eq!((sim.activity("q"), sim.clients("p").queued_jobs), (Active, 4));
    sim.run(60);
    assert_eq!(sim.clients("p").queued_jobs, 3);
}

/// The simulation also checks that no pipeline stops during a job.
#[test]
fn random_backlogs_on_few_gpus_all_finish() {
    let names = ["p", "q", "r"];
    for seed in 0..10 {
        let mut rng = StdRng::seed_from_u64(seed);
        let pipelines = names.map(|name| {
            let mut spec = with_jobs(on_demand(name, 1), None);
            (spec.priority, spec.stages[0].max_replicas) = (rng.random_range(0..2), Some(2));
            spec
        });
        let mut sim = Simulation::new(rng.random_range(1..3), &pipelines);
        for _ in 0..6 {
            submit(
                &mut sim,
                names[rng.random_range(0..3)],
                rng.random_range(1..4),
                rng.random_range(1..60),
            );
            if rng.random_bool(0.3) {
                sim.change_leader();
            }
            sim.run(rng.random_range(1..60));
        }
        sim.run(1400);
        for name in names {
            assert_eq!(
                (sim.activity(name), sim.clients(name).queued_jobs),
                (Stopped, 0),
                "seed {seed}"
            );
        }
    }
}
