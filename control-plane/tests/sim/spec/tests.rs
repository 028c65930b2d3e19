//! Tests the model with handwritten histories: it must detect wrong canary weights and impossible rollout
//! steps.

use super::*;

const PIPELINE: &str = "p";
/// Revision and mark of the serving revision and of the canary.
const SERVING: (u64, u64) = (2, 1);
const CANARY: (u64, u64) = (5, 2);

fn add_call(history: &mut History, action: Action, outcome: Outcome) {
    let at = history.len() as u64 * 2;
    history.push(Call {
        began: at,
        ended: (outcome != Outcome::Unknown).then_some(at + 1),
        op: Op {
            client: 1,
            action,
            outcome,
            at_ms: (at, at + 1),
        },
    });
}

fn deploy(mark: u64) -> Action {
    Action::Deploy {
        pipeline: PIPELINE.into(),
        mark,
    }
}

fn canary(based_on: u64) -> Action {
    Action::Canary {
        pipeline: PIPELINE.into(),
        revision: CANARY.0,
        based_on,
    }
}

fn set_traffic(weight: u32) -> Action {
    Action::SetTraffic {
        pipeline: PIPELINE.into(),
        weight,
    }
}

/// Returns the outcome of a read that shows the canary with this weight.
fn read_outcome(version: u64, weight: u32) -> Outcome {
    let shares = BTreeMap::from([(SERVING.1, 100 - weight), (CANARY.1, weight)]);
    Outcome::View(View {
        version,
        pipelines: BTreeMap::from([(PIPELINE.into(), vec![SERVING, CANARY])]),
        shares: BTreeMap::from([(PIPELINE.into(), shares)]),
        nodes: BTreeMap::new(),
        ..View::default()
    })
}

/// Returns a history in which one revision serves and the next one has been a canary since version 6.
fn history_with_canary() -> History {
    let serve = Action::Serve {
        pipeline: PIPELINE.into(),
        revision: SERVING.0,
    };
    let mut history = History::new();
    add_call(&mut history, deploy(SERVING.1), Outcome::Deployed(SERVING.0));
    add_call(&mut history, serve, Outcome::Done(Some(3)));
    add_call(&mut history, deploy(CANARY.1), Outcome::Deployed(CANARY.0));
    add_call(&mut history, canary(CANARY.0), Outcome::Done(Some(6)));
    history
}

/// Checks the history of [`history_with_canary`], extended by `calls`.
fn verify_with(calls: &[(Action, Outcome)]) -> Result<(), String> {
    let mut history = history_with_canary();
    for (action, outcome) in calls {
        add_call(&mut history, action.clone(), outcome.clone());
    }
    verify(&history, Rollouts::ByClients)
}

fn assert_valid(calls: &[(Action, Outcome)]) {
    assert_eq!(verify_with(calls), Ok(()), "{calls:?}");
}

fn assert_invalid(calls: &[(Action, Outcome)]) {
    let found = verify_with(calls);
    assert!(
        found.is_err_and(|text| text.contains("no order explains")),
        "{calls:?}"
    );
}

fn done(version: u64) -> Outcome {
    Outcome::Done(Some(version))
}

#[test]
fn correct_weights_are_accepted() {
    assert_valid(&[(Action::Read, read_outcome(6, CANARY_WEIGHT))]);
    assert_valid(&[(set_traffic(50), done(8)), (Action::Read, read_outcome(8, 50))]);
    // Setting the same weight again changes nothing and returns the current version.
    assert_valid(&[
        (set_traffic(50), done(8)),
        (set_traffic(50), done(8)),
        (Action::Read, read_outcome(8, 50)),
    ]);
    // A call without a response may take effect now, later or never.
    let lost = (set_traffic(50), Outcome::Unknown);
    assert_valid(&[lost.clone(), (Action::Read, read_outcome(8, 50))]);
    assert_valid(&[lost.clone(), (Action::Read, read_outcome(6, CANARY_WEIGHT))]);
    assert_valid(&[
        lost,
        (Action::Read, read_outcome(6, CANARY_WEIGHT)),
        (Action::Read, read_outcome(8, 50)),
    ]);
}

#[test]
fn a_lost_weight_is_detected() {
    assert_invalid(&[
        (set_traffic(50), done(8)),
        (Action::Read, read_outcome(8, CANARY_WEIGHT)),
    ]);
    assert_invalid(&[
        (set_traffic(50), done(8)),
        (Action::Read, read_outcome(8, 50)),
        (Action::Read, read_outcome(9, CANARY_WEIGHT)),
    ]);
}

#[test]
fn an_outdated_weight_is_detected() {
    assert_invalid(&[
        (set_traffic(50), done(8)),
        (set_traffic(60), done(9)),
        (Action::Read, read_outcome(9, 50)),
    ]);
    // A read returned an older version after a newer one had been acknowledged.
    assert_invalid(&[
        (set_traffic(50), done(8)),
        (Action::Read, read_outcome(6, CANARY_WEIGHT)),
    ]);
    // A new weight is a change with its own version, so it cannot return an older one.
    assert_invalid(&[(set_traffic(50), done(6))]);
    assert_invalid(&[(set_traffic(50), done(8)), (set_traffic(50), done(6))]);
    // This weight was never set.
    assert_invalid(&[(set_traffic(50), done(8)), (Action::Read, read_outcome(8, 70))]);
}

#[test]
fn a_weight_without_a_canary_is_detected() {
    let rejected = |rejection| (set_traffic(50), Outcome::Rejected(rejection));
    assert_invalid(&[rejected(Rejection::NotCanary)]);
    assert_invalid(&[rejected(Rejection::NoRollout)]);
    // A starting revision is not a canary, even if the previous one was.
    let deployed = (deploy(3), Outcome::Deployed(9));
    assert_valid(&[deployed.clone(), rejected(Rejection::NotCanary)]);
    assert_invalid(&[deployed, (set_traffic(50), done(10))]);
    let serve = Action::Serve {
        pipeline: PIPELINE.into(),
        revision: CANARY.0,
    };
    assert_valid(&[(serve.clone(), done(9)), rejected(Rejection::NoRollout)]);
    assert_invalid(&[(serve, done(9)), (set_traffic(50), done(10))]);
}

#[test]
fn a_canary_phase_of_a_rollback_that_skips_it_is_detected() {
    let serve = Action::Serve {
        pipeline: PIPELINE.into(),
        revision: CANARY.0,
    };
    let next = Action::Deploy {
        pipeline: PIPELINE.into(),
        mark: 3,
    };
    let rollback = |skip_canary| Action::Rollback {
        pipeline: PIPELINE.into(),
        to: SERVING.0,
        mark: 4,
        skip_canary,
    };
    let canary = |outcome| {
        let action = Action::Canary {
            pipeline: PIPELINE.into(),
            revision: 12,
            based_on: 12,
        };
        (action, outcome)
    };
    let history_with = |skip_canary, call| {
        let deployed = [
            (serve.clone(), done(9)),
            (next.clone(), Outcome::Deployed(10)),
            (rollback(skip_canary), Outcome::Deployed(12)),
        ];
        [&deployed[..], &[call]].concat()
    };
    assert_valid(&history_with(false, canary(done(13))));
    assert_valid(&history_with(true, canary(Outcome::Unchanged)));
    assert_invalid(&history_with(true, canary(done(13))));
    let set = |outcome| (set_traffic(50), outcome);
    assert_valid(&history_with(true, set(Outcome::Rejected(Rejection::NotCanary))));
    assert_invalid(&history_with(true, set(done(13))));
}

#[test]
fn a_step_based_on_an_outdated_state_is_detected() {
    // The change is based on a version that is older than an acknowledged change.
    let mut history = History::new();
    add_call(&mut history, deploy(SERVING.1), Outcome::Deployed(SERVING.0));
    let serve = |revision| Action::Serve {
        pipeline: PIPELINE.into(),
        revision,
    };
    add_call(&mut history, serve(SERVING.0), done(3));
    add_call(&mut history, deploy(CANARY.1), Outcome::Deployed(CANARY.0));
    let mut unchanged = history.clone();
    add_call(&mut unchanged, canary(4), Outcome::Unchanged);
    assert_eq!(verify(&unchanged, Rollouts::ByClients), Ok(()));
    add_call(&mut history, canary(4), done(6));
    assert!(verify(&history, Rollouts::ByClients).is_err());
    // A revision can start to serve only once.
    assert_invalid(&[(serve(CANARY.0), done(9)), (serve(CANARY.0), done(10))]);
    assert_valid(&[
        (serve(CANARY.0), done(9)),
        (
            serve(CANARY.0),
            Outcome::Rejected(Rejection::RevisionNotRollingOut),
        ),
    ]);
}

/// Checks a history in which the control loop performs the rollout. The last call is a read with this result.
fn verify_with_control_loop(
    calls: &[(Action, Outcome)],
    marks: &[(u64, u64)],
    shares: &[(u64, u32)],
) -> Result<(), String> {
    let mut history = History::new();
    add_call(&mut history, deploy(SERVING.1), Outcome::Deployed(SERVING.0));
    add_call(&mut history, deploy(CANARY.1), Outcome::Deployed(CANARY.0));
    for (action, outcome) in calls {
        add_call(&mut history, action.clone(), outcome.clone());
    }
    let read = View {
        version: 20,
        pipelines: BTreeMap::from([(PIPELINE.into(), marks.to_vec())]),
        shares: BTreeMap::from([(PIPELINE.into(), shares.iter().copied().collect())]),
        nodes: BTreeMap::new(),
        ..View::default()
    };
    add_call(&mut history, Action::Read, Outcome::View(read));
    verify(&history, Rollouts::ByControlLoop)
}

#[test]
fn steps_of_the_control_loop_are_accepted() {
    let (both, newest) = ([SERVING, CANARY], [CANARY]);
    let canary = [(SERVING.1, 100 - CANARY_WEIGHT), (CANARY.1, CANARY_WEIGHT)];
    let assert_valid = |calls: &[_], marks: &[_], shares: &[_]| {
        assert_eq!(
            verify_with_control_loop(calls, marks, shares),
            Ok(()),
            "{calls:?} {shares:?}"
        );
    };
    assert_valid(&[], &both, &[]);
    assert_valid(&[], &both, &[(SERVING.1, 100)]);
    assert_valid(&[], &both, &canary);
    // The first revision is retired.
    assert_valid(&[], &newest, &[(CANARY.1, 100)]);
    let rejected = (set_traffic(50), Outcome::Rejected(Rejection::NotCanary));
    assert_valid(&[rejected], &both, &canary);
    let set = [(set_traffic(50), done(8))];
    assert_valid(&set, &both, &[(SERVING.1, 50), (CANARY.1, 50)]);
    assert_valid(&set, &newest, &[(CANARY.1, 100)]);
}

#[test]
fn impossible_steps_of_the_control_loop_are_detected() {
    let both = [SERVING, CANARY];
    let set = [(set_traffic(50), done(8))];
    let assert_invalid = |calls: &[_], marks: &[_], shares: &[_]| {
        assert!(
            verify_with_control_loop(calls, marks, shares).is_err(),
            "{calls:?} {shares:?}"
        );
    };
    let canary = [(SERVING.1, 100 - CANARY_WEIGHT), (CANARY.1, CANARY_WEIGHT)];
    // A lost weight, a weight that was never set, and shares that do not add up to 100 %.
    assert_invalid(&set, &both, &canary);
    assert_invalid(&[], &both, &[(SERVING.1, 30), (CANARY.1, 70)]);
    assert_invalid(&set, &both, &[(SERVING.1, 100), (CANARY.1, 50)]);
    assert_invalid(&[], &both, &[(SERVING.1, 100 - CANARY_WEIGHT)]);
    // The next canary does not inherit the weight of the previous one.
    let next = (deploy(3), Outcome::Deployed(9));
    let calls = [set[0].clone(), next];
    assert_invalid(&calls, &[SERVING, (9, 3)], &[(SERVING.1, 50), (3, 50)]);
    // The newest revision is missing, or is not the last one.
    assert_invalid(&[], &[SERVING], &[(SERVING.1, 100)]);
    assert_invalid(&[], &[CANARY, SERVING], &[(SERVING.1, 100)]);
}

#[test]
fn a_revision_that_changes_its_secret_is_detected() {
    let check = |value_in_use, deletion| {
        let mut history = History::new();
        let pipeline = SECRET_USER.to_owned();
        add_call(
            &mut history,
            Action::SetSecret { mark: 1 },
            Outcome::Done(Some(0)),
        );
        add_call(
            &mut history,
            Action::Deploy {
                pipeline: pipeline.clone(),
                mark: 2,
            },
            Outcome::Deployed(5),
        );
        add_call(
            &mut history,
            Action::SetSecret { mark: 3 },
            Outcome::Done(Some(5)),
        );
        let read = View {
            version: 5,
            pipelines: [(pipeline.clone(), vec![(5, 2)])].into(),
            shares: [(pipeline, BTreeMap::new())].into(),
            secret: Secret {
                newest: Some(3),
                in_use: [(2, value_in_use)].into(),
            },
            ..View::default()
        };
        add_call(&mut history, Action::Read, Outcome::View(read));
        add_call(&mut history, Action::DeleteSecret, deletion);
        verify(&history, Rollouts::ByClients)
    };
    let in_use = Outcome::Rejected(Rejection::SecretInUse);
    check(1, in_use.clone()).unwrap();
    assert!(check(3, in_use).is_err() && check(1, Outcome::Done(Some(5))).is_err());
}

#[test]
fn a_renewal_of_a_replaced_or_revoked_certificate_is_detected() {
    let from = Certificate {
        created: 1,
        renewals: 0,
        key: 1,
    };
    let check = |between: Action, from, outcome| {
        let mut history = History::new();
        add_call(&mut history, between, Outcome::Done(Some(2)));
        add_call(&mut history, Action::Renew { from, key: 9 }, outcome);
        verify(&history, Rollouts::ByClients)
    };
    for (between, rejection) in [
        (Action::Renew { from, key: 2 }, Rejection::KeyReplaced),
        (Action::Revoke { now: 2 }, Rejection::Revoked),
    ] {
        check(between.clone(), from, Outcome::Rejected(rejection)).unwrap();
        assert!(check(between, from, Outcome::Done(Some(2))).is_err());
    }
}
