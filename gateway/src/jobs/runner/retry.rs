//! Decides whether an error ends the attempts of a job, and whether the service may have caused it. Pure.

use std::time::Duration;

use mosec_jobs::Retry;
use mosec_types::{ErrorCode, StageSpec};

use crate::http::reply::Failure;
use mosec_failures::blame::ErrorScope;

/// The pauses double, so an attempt outlasts an overload of half a minute.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSES: u32 = 6;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum JobRetry {
    /// The error is the result of the job, unless it is a [`fault`].
    Fail,
    /// The job keeps its slot meanwhile, which slows down its route.
    SendAfter(Duration),
    Requeue(Retry),
}

/// `pauses`: the number of earlier pauses in this attempt. `attempt` counts from 1.
pub(super) fn decide(failure: Failure, pauses: u32, attempt: u32, max_attempts: u32) -> JobRetry {
    let Failure::Error { code, may_have_run } = failure else {
        return JobRetry::Fail;
    };
    let next_attempt = if attempt < max_attempts {
        JobRetry::Requeue(Retry::Failed)
    } else {
        JobRetry::Fail
    };
    match code {
        _ if may_have_run && max_attempts == 1 => JobRetry::Fail,
        // All jobs of the route would get these errors, so they may wait without a limit.
        ErrorCode::NoReplica | ErrorCode::Draining | ErrorCode::UnknownStage => {
            JobRetry::Requeue(Retry::NotStarted)
        }
        ErrorCode::QueueFull if !may_have_run => JobRetry::Requeue(Retry::NotStarted),
        // The job is not at fault, but each try runs it again, so the pauses grow to eight minutes.
        ErrorCode::DiskFull if max_attempts > 1 => JobRetry::SendAfter(FIRST_PAUSE * (1 << pauses.min(10))),
        // The job itself may cause these, for example with too many calls.
        ErrorCode::QueueFull | ErrorCode::BodyMemory if pauses < MAX_PAUSES => {
            JobRetry::SendAfter(FIRST_PAUSE * (1 << pauses))
        }
        ErrorCode::QueueFull
        | ErrorCode::BodyMemory
        | ErrorCode::ArenaFull
        | ErrorCode::ReplicaLost
        | ErrorCode::WorkerCrashed => next_attempt,
        _ => JobRetry::Fail,
    }
}

/// Returns `None` if the response is final whatever other jobs get. `stages`: those of the route, and their callees.
pub(super) fn fault<'a>(
    status: u16,
    failure: Option<Failure>,
    mut stages: impl Iterator<Item = &'a StageSpec>,
) -> Option<ErrorScope> {
    let may_stop_replica = match failure {
        Some(Failure::DeadEngine) => return Some(ErrorScope::DeadEngine),
        Some(Failure::SharedStep) => return Some(ErrorScope::Spreading),
        // The job has already waited for the end of the overload.
        Some(Failure::Error {
            code: ErrorCode::QueueFull | ErrorCode::BodyMemory | ErrorCode::DiskFull,
            ..
        }) => return None,
        Some(Failure::Error { .. }) if status == 408 => true,
        _ if status < 500 => return None,
        _ => is_crash(failure),
    };
    // Agents give a repeat a batch of its own, but not a replica.
    let spreads = may_stop_replica && stages.any(|it| it.max_concurrency > Some(1));
    Some(if spreads {
        ErrorScope::Spreading
    } else {
        ErrorScope::Contained
    })
}

pub(super) fn is_crash(failure: Option<Failure>) -> bool {
    matches!(
        failure,
        Some(Failure::Error {
            code: ErrorCode::ReplicaLost | ErrorCode::WorkerCrashed,
            ..
        })
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how often a job is sent if it always gets this error, or `None` if it waits until it expires.
    fn sends(code: ErrorCode, may_have_run: bool, max_attempts: u32) -> Option<u32> {
        let (mut pauses, mut attempt) = (0, 1);
        for count in 1..100 {
            match decide(
                Failure::Error { code, may_have_run },
                pauses,
                attempt,
                max_attempts,
            ) {
                JobRetry::Fail => return Some(count),
                JobRetry::SendAfter(_) => pauses += 1,
                JobRetry::Requeue(retry) => {
                    (pauses, attempt) = (0, attempt + u32::from(retry == Retry::Failed))
                }
            }
        }
        None
    }

    #[test]
    fn only_an_unavailable_route_keeps_a_job_waiting() {
        assert_eq!(sends(ErrorCode::NoReplica, false, 1), None);
        assert_eq!(sends(ErrorCode::QueueFull, false, 3), None);
        assert_eq!(sends(ErrorCode::QueueFull, true, 3), Some(21));
        assert_eq!(sends(ErrorCode::BodyMemory, false, 3), Some(21));
        assert_eq!(sends(ErrorCode::WorkerCrashed, false, 3), Some(3));
        assert_eq!(sends(ErrorCode::ReplicaLost, false, 1), Some(1));
        assert_eq!(sends(ErrorCode::Inference, false, 3), Some(1));
        assert!(ErrorCode::all().all(|code| sends(code, true, 1) == Some(1)));
    }
}
