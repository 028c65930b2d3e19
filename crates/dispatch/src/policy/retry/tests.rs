//! Decisions about requests that were returned without a response.

use mosec_types::spec::Delivery;
use mosec_types::{ErrorCode, RouteIndex, StageIndex};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::dispatcher::tests::{request, spec};
use crate::policy::retry::{self, Blame, FailureCause, RetryDecision, RetryPolicy, WorkerEnd};
use crate::request::Request;

/// Decides about a request that `losses` replicas had before.
fn decide(losses: u8, route: u16, cause: FailureCause, policy: &RetryPolicy) -> RetryDecision {
    let (responder, _outcome) = oneshot::channel();
    let mut request = Request {
        losses,
        route: RouteIndex(route),
        ..request(1, responder)
    };
    let decision = retry::decide(&mut request, cause, policy, Instant::now());
    let counted = u8::from(cause != FailureCause::Rejected);
    assert_eq!(request.losses, losses + counted, "rejections are not counted");
    request.fail(ErrorCode::Internal);
    decision
}

#[tokio::test(start_paused = true)]
async fn attempts_and_delivery_limit_retries() {
    use FailureCause::{Link, Rejected, Worker};
    use RetryDecision::{Fail, Retry, RetryAlone};
    let (crashed, lost) = (Fail(ErrorCode::WorkerCrashed), Fail(ErrorCode::ReplicaLost));
    for (losses, cause, delivery, expected) in [
        (0, Worker, Delivery::Retry, RetryAlone),
        (1, Link, Delivery::Retry, Retry),
        (2, Worker, Delivery::Retry, crashed),
        (2, Link, Delivery::Retry, lost),
        (2, Rejected, Delivery::Retry, Retry),
        (0, Worker, Delivery::AtMostOnce, crashed),
        (0, Link, Delivery::AtMostOnce, lost),
        (0, Rejected, Delivery::AtMostOnce, Retry),
    ] {
        let policy = RetryPolicy {
            delivery,
            attempts: 3,
            once_later: Vec::new(),
        };
        assert_eq!(
            decide(losses, 0, cause, &policy),
            expected,
            "{losses} {cause:?} {delivery:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_link_failure_requests_on_the_way_to_an_at_most_once_stage_fail() {
    let policy = RetryPolicy {
        delivery: Delivery::Retry,
        attempts: 3,
        once_later: vec![false, true],
    };
    for (cause, route, expected) in [
        (FailureCause::Link, 0, RetryDecision::Retry),
        (FailureCause::Link, 1, RetryDecision::Fail(ErrorCode::ReplicaLost)),
        (FailureCause::Worker, 1, RetryDecision::RetryAlone),
        (FailureCause::Rejected, 1, RetryDecision::Retry),
    ] {
        assert_eq!(
            decide(0, route, cause, &policy),
            expected,
            "{cause:?} on route {route}"
        );
    }
}

#[test]
fn the_policy_of_a_stage_knows_which_routes_lead_to_at_most_once_stages() {
    // Stage 1 is `at_most_once`.
    let spec = spec(3, &[1], &[&[0, 1], &[0, 2], &[1, 0], &[2, 0, 1]]);
    for (stage, expected) in [
        (0, [true, false, false, true]),
        (1, [false, false, false, false]),
        (2, [false, false, false, true]),
    ] {
        let policy = RetryPolicy::of(&spec, StageIndex(stage)).unwrap();
        assert_eq!(policy.once_later, expected, "stage {stage}");
    }
    assert_eq!(RetryPolicy::of(&spec, StageIndex(3)), None);
}

#[test]
fn only_a_request_that_ran_alone_is_responsible_for_a_crash() {
    let is_culprit = |blame| matches!(blame, Blame::Culprit(..));
    // How the worker ended, whether the request was alone, whether it was a suspect, and the blame, `None` for a culprit.
    for (end, is_alone, is_suspect, expected) in [
        (WorkerEnd::Crashed, true, false, None),
        (WorkerEnd::Crashed, true, true, None),
        (WorkerEnd::Crashed, false, false, Some(Blame::Suspects)),
        (WorkerEnd::OutOfMemory, true, false, Some(Blame::Suspects)),
        (WorkerEnd::OutOfMemory, true, true, None),
        (WorkerEnd::OutOfMemory, false, false, Some(Blame::Suspects)),
        (WorkerEnd::Hung, false, false, None),
        (WorkerEnd::Killed, true, false, Some(Blame::Nobody)),
        (WorkerEnd::Killed, false, false, Some(Blame::Nobody)),
        (WorkerEnd::Killed, true, true, Some(Blame::Suspects)),
    ] {
        let blame = retry::blame(end, is_alone, is_suspect);
        assert_eq!(
            Some(blame).filter(|&blame| !is_culprit(blame)),
            expected,
            "{end:?} {is_alone} {is_suspect}"
        );
    }
}

#[test]
fn a_suspect_never_runs_on_the_last_ready_worker_while_others_restart() {
    for (ready, replicas, running, expected) in [
        (0, 1, 0, false),
        (1, 1, 0, true),
        (1, 1, 1, false),
        (1, 2, 0, false),
        (2, 2, 0, true),
        (2, 3, 0, true),
        (2, 3, 1, false),
        (8, 8, 6, true),
        (8, 8, 7, false),
    ] {
        assert_eq!(
            retry::may_run_suspect(ready, replicas, running),
            expected,
            "{ready} of {replicas} are ready, {running} suspects run"
        );
    }
}
