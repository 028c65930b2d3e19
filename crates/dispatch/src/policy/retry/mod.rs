//! Decides whether requests that were returned without a response run again. Pure.
//!
//! Node agents know how a worker process ended, and find the cause with [`blame`]. All queues use [`decide`].

use mosec_types::spec::{Delivery, RouteIndex};
use mosec_types::{ErrorCode, PipelineSpec, StageIndex};
use tokio::time::Instant;

pub use crate::request::FailureCause;
use crate::request::Request;

/// Ends of the paths of OpenAI's API that only run a model. Those with common words include `/v1`, because the paths of
/// other apps may end in the same way.
const INFERENCE_PATHS: [&str; 11] = [
    "/chat/completions",
    "/v1/completions",
    "/v1/responses",
    "/v1/embeddings",
    "/v1/moderations",
    "/v1/audio/speech",
    "/v1/audio/transcriptions",
    "/v1/audio/translations",
    "/v1/images/generations",
    "/v1/images/edits",
    "/v1/images/variations",
];

/// How a worker process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerEnd {
    /// It exited, or was ended by a signal such as SIGSEGV or SIGABRT.
    Crashed,
    /// The kernel killed it because memory ran out. Another process may have used that memory.
    OutOfMemory,
    /// Its agent killed it because a `forward` did not end.
    Hung,
    /// Another process killed it, for a reason that has nothing to do with its requests.
    Killed,
}

/// Responsibility of a batch for the end of the worker that ran it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blame {
    /// No request is responsible. All are retried.
    Nobody,
    /// One of the requests may have ended the worker. They are retried one at a time.
    Suspects,
    /// The batch has ended the worker. Its requests fail with this code and text.
    Culprit(ErrorCode, &'static str),
}

/// Decides whether a batch has ended the worker that ran it.
///
/// `is_alone`: whether the batch had one request. `is_suspect`: whether that request ran alone because another worker had
/// ended before.
pub fn blame(end: WorkerEnd, is_alone: bool, is_suspect: bool) -> Blame {
    match end {
        WorkerEnd::Crashed if is_alone => {
            Blame::Culprit(ErrorCode::WorkerCrashed, ErrorCode::WorkerCrashed.text())
        }
        WorkerEnd::OutOfMemory if is_alone && is_suspect => Blame::Culprit(
            ErrorCode::WorkerCrashed,
            "the worker process ran out of memory while handling this request",
        ),
        // The result is the same as if the worker had interrupted the `forward` in time, which fails all of its requests.
        WorkerEnd::Hung => Blame::Culprit(ErrorCode::ForwardTimeout, ErrorCode::ForwardTimeout.text()),
        WorkerEnd::Crashed | WorkerEnd::OutOfMemory => Blame::Suspects,
        WorkerEnd::Killed if is_suspect => Blame::Suspects,
        WorkerEnd::Killed => Blame::Nobody,
    }
}

/// Returns whether another suspect may run, if `running` suspects already run and `ready` of the node's `replicas` are
/// ready.
///
/// Each suspect may end its worker. One worker is therefore kept for other requests, unless the node has only one.
pub fn may_run_suspect(ready: usize, replicas: usize, running: usize) -> bool {
    ready > running + 1 || (ready == 1 && replicas <= 1 && running == 0)
}

/// Returns whether a `POST` to this path of an engine has the same effect if it runs twice.
pub fn only_runs_model(path: &str) -> bool {
    INFERENCE_PATHS.iter().any(|end| path.ends_with(end))
}

/// Limits for the retries of a stage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryPolicy {
    pub delivery: Delivery,
    /// Maximum number of replicas that may fail while they have the same request.
    pub attempts: u32,
    /// By route: whether a later stage is `at_most_once`. If the link to this stage fails, its requests may already
    /// have reached that later stage.
    pub once_later: Vec<bool>,
}

impl RetryPolicy {
    /// Returns the policy of one stage of a pipeline, or `None` if the pipeline has no such stage.
    pub fn of(spec: &PipelineSpec, stage: StageIndex) -> Option<Self> {
        let stage_spec = spec.stage(stage)?;
        let is_once = |index: &StageIndex| {
            spec.stage(*index)
                .is_some_and(|stage| stage.delivery == Delivery::AtMostOnce)
        };
        let routes = spec.routes.iter().map(|route| {
            let mut later = route.stages.iter().skip_while(|&&index| index != stage).skip(1);
            later.any(is_once)
        });
        Some(Self {
            delivery: stage_spec.delivery,
            attempts: stage_spec.attempts,
            once_later: routes.collect(),
        })
    }

    /// Returns whether a request fails if another replica fails while it has the request.
    pub fn is_last_attempt(&self, request: &Request) -> bool {
        u32::from(request.losses) + 1 >= self.attempts
    }

    /// Returns whether a request can be taken from a silent node without being lost.
    pub(crate) fn permits_recall(&self, request: &Request) -> bool {
        !request.stream.is_bound_to_replica()
            && !self.is_last_attempt(request)
            && self.permits_retry(FailureCause::Link, request.route)
    }

    /// Returns whether `delivery` permits another attempt on this route.
    fn permits_retry(&self, cause: FailureCause, route: RouteIndex) -> bool {
        let is_once_later = || self.once_later.get(usize::from(route.0)) == Some(&true);
        match cause {
            FailureCause::Rejected | FailureCause::NoPlace => true,
            FailureCause::Worker => self.delivery == Delivery::Retry,
            FailureCause::Link => self.delivery == Delivery::Retry && !is_once_later(),
        }
    }
}

/// Result of [`decide`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryDecision {
    /// The request runs again, together with other requests.
    Retry,
    /// The request runs again in a batch of its own. If another worker ends, this shows which request is the cause.
    RetryAlone,
    /// The request fails with this code.
    Fail(ErrorCode),
}

/// Decides what happens to a request that was returned without a response, and counts the failure.
pub fn decide(
    request: &mut Request,
    cause: FailureCause,
    policy: &RetryPolicy,
    now: Instant,
) -> RetryDecision {
    if matches!(cause, FailureCause::Worker | FailureCause::Link) {
        request.losses = request.losses.saturating_add(1);
    }
    match final_error(request, cause, policy, now) {
        Some(code) => RetryDecision::Fail(code),
        None if cause == FailureCause::Worker => RetryDecision::RetryAlone,
        None => RetryDecision::Retry,
    }
}

/// Returns the error of a request that must not run again.
fn final_error(
    request: &Request,
    cause: FailureCause,
    policy: &RetryPolicy,
    now: Instant,
) -> Option<ErrorCode> {
    if !request.responder.is_wanted() {
        return Some(ErrorCode::Cancelled);
    }
    if request.deadline <= now {
        return Some(ErrorCode::DeadlineExceeded);
    }
    // The client has received parts of the response, and another attempt would repeat them.
    let has_started = request.stream.has_started();
    let code = match cause {
        FailureCause::Rejected | FailureCause::NoPlace if !has_started => return None,
        FailureCause::Rejected | FailureCause::NoPlace | FailureCause::Worker => ErrorCode::WorkerCrashed,
        FailureCause::Link => ErrorCode::ReplicaLost,
    };
    let was_last_attempt = has_started || u32::from(request.losses) >= policy.attempts;
    (was_last_attempt || !policy.permits_retry(cause, request.route)).then_some(code)
}

#[cfg(test)]
mod tests;
