//! Simulates minutes of traffic for each of many seeds.

use super::*;

fn ejection(stage: &Stage) -> Option<Ejection> {
    stage.nodes[0].outliers.replicas[&ReplicaId(0)].ejection()
}

/// Prints the worst figures of all seeds with `--nocapture`.
#[test]
fn a_flaky_replica_is_avoided_and_named_until_it_recovers() {
    for (result_kind, rate) in [(FAILURE, 0.1), (FAILURE, 0.3), (FAILURE, 0.6), (MIXED, 0.3)] {
        let (mut worst_share, mut latest) = (0.0_f64, 0_usize);
        for seed in 0..SEEDS {
            let (mut stage, mut rng) = three(seed);
            let mut respond = |replica| result_if(replica == 0 && rng.random_bool(rate), result_kind);
            stage.run(4, &mut respond);
            let runs = [(); 30].map(|()| stage.run(1, &mut respond));
            let requests: u32 = runs.iter().flat_map(|it| it.requests).sum();
            let failures: u32 = runs.iter().map(|it| it.failures).sum();
            worst_share = worst_share.max(f64::from(failures) / f64::from(requests));
            let named = runs.iter().position(|it| it.was_ejected[0]).expect("never named");
            latest = latest.max(5 + named);
            assert!(runs.iter().all(|it| it.was_ejected[1..] == [false; 3]));

            stage.prefers_first = false;
            stage.run(20, |_| ResultKind::Success);
            let run = stage.run(4, |_| ResultKind::Success);
            assert!(
                !run.was_ejected[0] && !run.was_flaky[0] && run.share(run.requests[0]) > 0.2,
                "{run:?}"
            );
        }
        println!(
            "{result_kind:?} at {rate}: {:.2} % fail, named within {latest} s",
            100.0 * worst_share
        );
        assert!(worst_share < 0.02, "{result_kind:?} at {rate}");
    }
}

/// Prints the worst figures of all seeds with `--nocapture`.
#[test]
fn replicas_that_are_equally_flaky_do_not_hide_each_other() {
    for (replicas, flaky, rate) in [(3, 2, 0.3), (3, 2, 0.15), (4, 2, 0.3), (4, 3, 0.3)] {
        let (mut worst_share, mut latest) = (0.0_f64, 0_usize);
        for seed in 0..SEEDS {
            let mut stage = Stage::with_layout(seed, replicas, 1 + seed as usize % replicas);
            stage.rate = 100.0;
            stage.has_one_preference = true;
            let mut rng = StdRng::seed_from_u64(!seed);
            let mut respond = |replica| fails_if(replica < flaky && rng.random_bool(rate));
            let runs = [(); 90].map(|()| stage.run(1, &mut respond));
            let requests: u32 = runs[45..].iter().flat_map(|it| it.requests).sum();
            let failures: u32 = runs[45..].iter().map(|it| it.failures).sum();
            worst_share = worst_share.max(f64::from(failures) / f64::from(requests));
            let named = runs
                .iter()
                .position(|it| !it.was_ejected[..flaky].contains(&false));
            latest = latest.max(1 + named.expect("never named"));
            assert!(runs.iter().all(|it| !it.was_ejected[flaky..].contains(&true)));
        }
        println!(
            "{flaky} of {replicas} at {rate}: {:.2} % fail, named within {latest} s",
            100.0 * worst_share
        );
        assert!(worst_share < 0.02, "{flaky} of {replicas} at {rate}");
    }
}

#[test]
fn a_flaky_replica_is_found_among_a_few_bad_inputs_and_restarted() {
    for seed in 0..SEEDS {
        let (mut stage, mut rng) = three(seed);
        let run = stage.run(60, |replica| {
            fails_if(rng.random_bool([0.3, 0.02, 0.02][replica]))
        });
        assert_eq!(run.was_ejected, [true, false, false, false]);
        assert!(ejection(&stage).unwrap().restarts > 0);
    }
}

#[test]
fn a_flaky_replica_is_avoided_and_shown_among_many_bad_inputs() {
    for seed in 0..SEEDS {
        let (mut stage, mut rng) = three(seed);
        let mut lost = 0;
        let run = stage.run(90, |replica| {
            let is_bad = rng.random_bool(0.1);
            let is_lost = !is_bad && replica == 0 && rng.random_bool(0.3);
            lost += u32::from(is_lost);
            fails_if(is_bad || is_lost)
        });
        assert!(run.share(lost) < 0.02, "{lost} {run:?}");
        assert_eq!(run.was_flaky, [true, false, false, false]);
    }
}

/// Prints the worst figures of all seeds with `--nocapture`.
#[test]
fn a_flaky_node_is_avoided_and_shown_among_many_bad_inputs() {
    let (mut worst_share, mut latest) = (0.0_f64, 0_usize);
    for seed in 0..SEEDS {
        let mut stage = Stage::with_layout(seed, 4, 2);
        stage.rate = 20.0;
        let (mut rng, mut lost) = (StdRng::seed_from_u64(!seed), 0);
        let mut respond = |replica| {
            let is_bad = rng.random_bool(0.1);
            let is_lost = !is_bad && replica < 2 && rng.random_bool(0.3);
            lost += u32::from(is_lost);
            fails_if(is_bad || is_lost)
        };
        let runs = [(); 20].map(|()| stage.run(25, &mut respond));
        let requests: u32 = runs.iter().flat_map(|it| it.requests).sum();
        worst_share = worst_share.max(f64::from(lost) / f64::from(requests));
        let shown = runs.iter().position(|it| it.was_flaky[..2].contains(&true));
        latest = latest.max(1 + shown.expect("never shown"));
        assert!(
            runs.iter()
                .all(|it| it.was_flaky[2..] == [false; 2] && it.was_ejected[2..] == [false; 2])
        );
    }
    println!(
        "{:.2} % are lost, shown within {} requests",
        100.0 * worst_share,
        500 * latest
    );
    assert!(worst_share < 0.025);
}

#[test]
fn bad_inputs_leave_all_replicas_in_use() {
    for rate in [0.01, 0.05, 0.3, 0.6] {
        for seed in 0..SEEDS {
            let (mut stage, mut rng) = three(seed);
            stage.affinity = (seed % 3 == 0).then(|| mosec_types::AffinityKey::of(b"tenant"));
            let run = stage.run(40, |_| fails_if(rng.random_bool(rate)));
            assert_eq!([run.was_ejected, run.was_flaky], [[false; 4]; 2], "{rate}");
            let is_even = run.requests[..3].iter().all(|&count| run.share(count) > 0.25);
            assert!(is_even || stage.prefers_first, "{rate} {run:?}");
        }
    }
}

#[test]
fn bad_inputs_eject_no_replica_of_a_preferred_node() {
    for rate in [0.05, 0.3] {
        for seed in 0..SEEDS {
            let mut stage = Stage::with_layout(seed, 4, 1 + seed as usize % 3);
            (stage.rate, stage.prefers_first) = (100.0, true);
            stage.has_one_preference = seed % 2 == 0;
            let mut rng = StdRng::seed_from_u64(!seed);
            let run = stage.run(90, |_| fails_if(rng.random_bool(rate)));
            assert_eq!([run.was_ejected, run.was_flaky], [[false; 4]; 2], "{rate}");
            assert!(run.share(run.requests[0]) > 0.2, "{rate} {run:?}");
        }
    }
}

#[test]
fn a_flaky_replica_takes_over_from_a_broken_one() {
    for seed in 0..SEEDS {
        let (mut stage, mut rng) = (Stage::with_layout(seed, 2, 1 + seed as usize % 2), three(seed).1);
        stage.rate = 100.0;
        stage.run(20, |replica| fails_if(replica == 0 && rng.random_bool(0.2)));
        let mut respond = |replica| fails_if(replica == 1 || rng.random_bool(0.2));
        stage.run(5, &mut respond);
        let run = stage.run(30, &mut respond);
        assert!(run.share(run.requests[1]) < 0.1, "{run:?}");
    }
}

#[test]
fn a_busy_stage_keeps_using_its_flaky_replicas_after_an_overload_and_shows_them() {
    // Two replicas need two of the three seconds for these.
    let long_queue = Pressure {
        queued: 40.0,
        expired: 0.0,
    };
    for (flaky, rate) in [(1, 24.0), (2, 18.0)] {
        for seed in 0..SEEDS {
            let (mut stage, mut rng) = three(seed);
            (stage.rate, stage.prefers_first) = (rate, false);
            stage.times = [Duration::from_millis(100); 4];
            let mut respond = |replica| fails_if(replica < flaky && rng.random_bool(0.2));
            for _ in 0..30 {
                stage.run(1, &mut respond);
                for node in &mut stage.nodes {
                    node.outliers.record_pressure(long_queue, LIMITS, stage.now);
                }
            }
            stage.run(40, &mut respond);
            let run = stage.run(120, &mut respond);
            // Each replica can serve ten requests per second.
            assert!(run.requests.iter().all(|&count| count < 120 * 10), "{run:?}");
            assert_eq!(run.was_flaky, [true, flaky == 2, false, false]);

            stage.rate = 5.0;
            stage.run(200, &mut respond);
            let run = stage.run(200, &mut respond);
            assert!(run.share(run.requests[0]) < 0.15, "{run:?}");
        }
    }
}

/// Prints the latest times with `--nocapture`.
#[test]
fn flaky_replicas_are_shown_within_three_thousand_requests() {
    for (flaky, rate) in [(1, 0.1), (2, 0.1), (2, 0.3)] {
        let mut latest = 0;
        for seed in 0..SEEDS {
            let (mut stage, mut rng) = three(seed);
            (stage.rate, stage.prefers_first) = (10.0, false);
            let mut respond = |replica| fails_if(replica < flaky && rng.random_bool(rate));
            let runs = [(); 30].map(|()| stage.run(10, &mut respond));
            let is_shown = |run: &Run| (0..flaky).all(|it| run.was_flaky[it] || run.was_ejected[it]);
            latest = latest.max(1 + runs.iter().position(is_shown).expect("never shown"));
            assert!(runs.iter().all(|it| !it.was_flaky[2]));
        }
        println!("{flaky} of 3 at {rate}: shown within {} s", 10 * latest);
    }
}

#[test]
fn bad_inputs_that_begin_suddenly_leave_two_replicas_in_use_and_unnamed() {
    for rate in [0.02, 0.1, 0.3] {
        for seed in 0..2 * SEEDS {
            let mut stage = Stage::with_layout(seed, 2, 1 + seed as usize / 4 % 2);
            stage.prefers_first = false;
            let mut rng = StdRng::seed_from_u64(!seed);
            stage.run(20, |_| ResultKind::Success);
            let run = stage.run(60, |_| fails_if(rng.random_bool(rate)));
            assert_eq!([run.was_ejected, run.was_flaky], [[false; 4]; 2], "{rate}");
            assert!(
                run.requests[..2].iter().all(|&count| run.share(count) > 0.3),
                "{rate} {run:?}"
            );
        }
    }
}

#[test]
fn an_engine_that_refuses_is_avoided_and_named_only_after_a_minute_without_a_success() {
    for rate in [0.5, 1.0] {
        for seed in 0..SEEDS / 2 {
            let (mut stage, mut rng) = three(seed);
            let mut respond = |replica| result_if(replica == 0 && rng.random_bool(rate), ResultKind::Refusal);
            stage.run(4, &mut respond);
            let run = stage.run(50, &mut respond);
            assert!(
                run.share(run.failures) < 0.02 && !run.was_ejected[0] && !run.was_flaky[0],
                "{run:?}"
            );
            stage.run(50, &mut respond);
            assert_eq!(ejection(&stage).map(|it| it.restarts), (rate == 1.0).then_some(0));
        }
    }
}

#[test]
fn if_all_engines_refuse_all_keep_their_requests() {
    for rates in [[1.0; 3], [0.5; 3], [0.6, 0.4, 0.4]] {
        for seed in 0..SEEDS / 2 {
            let (mut stage, mut rng) = three(seed);
            stage.prefers_first = false;
            let run = stage.run(70, |replica| {
                result_if(rng.random_bool(rates[replica]), ResultKind::Refusal)
            });
            assert_eq!(run.was_ejected, [false; 4]);
            assert!(
                run.requests[..3].iter().all(|&count| run.share(count) > 0.25),
                "{run:?}"
            );
        }
    }
}
