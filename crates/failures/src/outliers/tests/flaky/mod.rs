//! Replicas that fail or refuse only some of their requests.

mod slow;

use super::*;
use crate::outliers::review::Review;

const MIXED: ResultKind = ResultKind::Mixed(FailureKind::Status(500));
const LIMITS: QueueLimits = QueueLimits {
    capacity: 1024,
    timeout: Duration::from_secs(3),
    batch_size: 1,
};

/// Three replicas on one or three nodes, with 100 requests per second.
fn three(seed: u64) -> (Stage, StdRng) {
    let mut stage = Stage::with_layout(seed, 3, [1, 3][seed as usize % 2]);
    stage.rate = 100.0;
    (stage, StdRng::seed_from_u64(!seed))
}

fn result_if(is_bad: bool, result_kind: ResultKind) -> ResultKind {
    if is_bad { result_kind } else { ResultKind::Success }
}

#[test]
fn bad_inputs_that_follow_one_replica_do_not_eject_it() {
    // Each third request is bad, and goes to the first replica unless that is closed.
    let all = [0, 1, 2].map(|id| (ReplicaId(id), 1));
    let (mut outliers, mut now) = (Outliers::default(), Instant::now());
    for number in 0..10_000_usize {
        now += Duration::from_millis(10);
        let reviews = outliers.review(&all, now);
        let mut choices = (0..3).map(|step| (number + step) % 3);
        let index = choices.find(|&it| reviews[it].access != Access::Closed).unwrap();
        let result_kind = result_if(number % 3 == 0, MIXED);
        outliers.record(all[index].0, attempt(result_kind, reviews[index].access, 0), now);
        assert_eq!(outliers.ejected(), 0);
    }
}

#[test]
fn an_overloaded_stage_uses_a_replica_that_mostly_succeeds() {
    let expiring = Pressure {
        queued: 0.0,
        expired: 10.0,
    };
    let waiting = |queued| Pressure { queued, expired: 0.0 };
    for (rate, pressure, is_used) in [
        (0.1, expiring, true),
        (0.1, waiting(1000.0), true),
        (0.1, waiting(100.0), false),
        (0.9, expiring, false),
    ] {
        let (mut stage, mut rng) = three(1);
        let mut respond = |replica| result_if(replica == 0 && rng.random_bool(rate), MIXED);
        assert!(stage.run(30, &mut respond).was_ejected[0]);
        stage.nodes[0]
            .outliers
            .record_pressure(pressure, LIMITS, stage.now);
        let run = stage.run(20, &mut respond);
        assert_eq!(run.share(run.requests[0]) > 0.3, is_used, "{rate} {pressure:?}");
        stage.run(15, &mut respond);
        let run = stage.run(20, &mut respond);
        assert!(run.share(run.failures) < 0.02, "{run:?}");
    }
}

#[test]
fn each_failure_of_a_replica_with_many_connections_lengthens_its_rest() {
    let (mut outliers, mut now) = (Outliers::default(), Instant::now());
    let (mut requests, mut failures) = (0_u32, 0);
    for _ in 0..1000 {
        now += Duration::from_millis(100);
        let reviews = outliers.review(&PAIR, now);
        for (index, Review { access, .. }) in reviews.into_iter().enumerate() {
            let count = match access {
                Access::Trial => 1,
                Access::Full | Access::LastChoice => 32,
                Access::Closed => 0,
            };
            for _ in 0..count {
                requests += 1;
                let is_bad = index == 0 && requests.is_multiple_of(3);
                failures += u32::from(is_bad);
                outliers.record(PAIR[index].0, attempt(fails_if(is_bad), access, requests), now);
            }
        }
    }
    assert!(failures * 50 < requests, "{failures} of {requests}");
    assert_eq!(outliers.ejected(), 1);
}

#[test]
fn a_replica_does_not_rest_for_nodes_whose_results_are_unknown() {
    for is_current in [true, false] {
        let (mut outliers, now) = (Outliers::default(), Instant::now());
        outliers.review(&PAIR[..1], now);
        for _ in 0..4 {
            outliers.record(PAIR[0].0, attempt(ResultKind::Refusal, Access::Full, 0), now);
        }
        let peers = Peers {
            tally: Tally::SUCCESS,
            strict_tally: if is_current {
                StrictTally {
                    all: Tally::SUCCESS,
                    reference: Tally::SUCCESS,
                }
            } else {
                StrictTally::default()
            },
            can_take_over: true,
            ..Peers::default()
        };
        outliers.set_peers(peers, now);
        assert_eq!(
            outliers.review(&PAIR[..1], now)[0].access == Access::Closed,
            is_current
        );
    }
}

#[test]
fn nodes_whose_results_are_unknown_do_not_make_bad_inputs_look_unusual() {
    let rests = [false, true].map(|has_other_offer| {
        let (mut outliers, mut now) = (Outliers::default(), Instant::now());
        let (mut rng, mut rests) = (StdRng::seed_from_u64(1), 0);
        let peers = Peers {
            tally: Tally::SUCCESS,
            has_other_offer,
            ..Peers::default()
        };
        for number in 0..10_000_usize {
            now += Duration::from_millis(10);
            if number % 100 == 0 {
                outliers.set_peers(peers, now);
            }
            let reviews = outliers.review(&PAIR, now);
            let is_closed = reviews[number % 2].access == Access::Closed;
            rests += u32::from(is_closed);
            let index = (number + usize::from(is_closed)) % 2;
            let result_kind = result_if(rng.random_bool(0.2), MIXED);
            outliers.record(PAIR[index].0, attempt(result_kind, reviews[index].access, 0), now);
        }
        rests
    });
    assert_eq!(rests[0], rests[1]);
}
