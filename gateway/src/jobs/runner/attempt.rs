//! Runs one attempt of a job, and stores its end.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::QueueClass;
use mosec_jobs::{Claim, Hold, JobResponse, Retry, Store};
use mosec_types::Revision;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::retry::{self, JobRetry};
use super::send::{RepeatRouting, send};
use crate::http::reply::{Failure, Reply};
use crate::jobs::{failure, message};
use crate::keys::Rejection;
use crate::metrics::jobs::as_attempt;
use crate::request::job::JobContext;
use crate::routing::route::Route;
use crate::shared::Shared;
use mosec_failures::blame::ErrorScope;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after an error of the store, or after a job has returned to it.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Time by which the request outlasts the job, so that the store reports the expiry.
const EXPIRY_MARGIN: Duration = Duration::from_secs(60);
/// Time within which all gateways learn of a new API key.
const KEY_DELAY: Duration = Duration::from_secs(3);

pub(super) enum End {
    /// The route is missing if the gateway has refused the job or its result.
    Finished(JobResponse, Evidence, Option<Arc<Route>>),
    Requeued(Retry),
    /// The job has not started, because its key has used its tokens.
    LacksTokens,
    /// The job was cancelled, has expired, or belongs to another gateway.
    Revoked,
}

/// The meaning of a response for [`super::blame`].
#[derive(Clone, Copy)]
pub(super) enum Evidence {
    /// For example an error of the client, or any error of a job that must not run twice.
    Neutral,
    Success(Revision),
    Failure {
        revision: Revision,
        fault: ErrorScope,
        /// The earlier attempts, if this one has ended with a crash.
        crashes: u32,
    },
}

/// `abort`: cancelled when the gateway cannot wait any longer.
pub(super) async fn run(
    shared: &Arc<Shared>,
    store: &Store,
    claim: &Claim,
    repeat: Option<RepeatRouting>,
    abort: &CancellationToken,
) -> End {
    let deadline = Instant::now() + claim.expires_in + EXPIRY_MARGIN;
    let class = QueueClass {
        is_repeat: repeat.is_some(),
        is_likely_bad: repeat.is_some_and(|it| it.is_likely_bad),
        ..QueueClass::JOB
    };
    let context = JobContext::new(&claim.id, &claim.owner, deadline, class);
    let end = tokio::select! {
        // A job that was cancelled since its claim must not start, and a result counts more than the end of a drain.
        biased;
        () = claim.hold.revoked() => End::Revoked,
        end = as_attempt(repeat.is_some(), send_until_end(shared, store, claim, &context, repeat)) => end,
        () = abort.cancelled() => End::Requeued(Retry::Stopped),
        never = copy_progress(&context, store, claim) => match never {},
    };
    if claim.batch.is_none()
        && let Some(started) = context.started()
    {
        claim.hold.set_started(started);
    }
    end
}

async fn send_until_end(
    shared: &Arc<Shared>,
    store: &Store,
    claim: &Claim,
    context: &Arc<JobContext>,
    repeat: Option<RepeatRouting>,
) -> End {
    // A suspect gets no further attempt, because it would lose its record in the store.
    let attempt = repeat.map_or(claim.attempt, |_| claim.max_attempts);
    let mut pauses = 0;
    loop {
        let (Reply { response, failure }, route) = send(shared, store, claim, context.clone(), repeat).await;
        if failure == Some(Failure::Key(Rejection::Unknown)) && claim.waited < KEY_DELAY {
            return End::Requeued(Retry::NotStarted);
        }
        if let Some(Failure::Key(Rejection::Tokens { .. })) = failure {
            if repeat.is_none() {
                return End::LacksTokens;
            }
            // A suspect would lose its record in the store.
            sleep(RETRY_PAUSE).await;
            continue;
        }
        match failure.map(|failure| retry::decide(failure, pauses, attempt, claim.max_attempts)) {
            Some(JobRetry::SendAfter(pause)) => sleep(pause).await,
            Some(JobRetry::Requeue(retry)) => return End::Requeued(retry),
            Some(JobRetry::Fail) | None => {
                let response = message::encode_response(response).with_exception(context.exception());
                let evidence = route
                    .as_ref()
                    .map_or(Evidence::Neutral, |it| weigh(it, claim, response.code, failure));
                return End::Finished(response, evidence, route);
            }
        }
        pauses += 1;
    }
}

fn weigh(route: &Route, claim: &Claim, status: u16, failure: Option<Failure>) -> Evidence {
    let revision = route.first_stage.revision;
    let stages = route
        .needed_stages
        .iter()
        .filter_map(|&stage| route.pipeline.stage(stage));
    match retry::fault(status, failure, stages) {
        Some(fault) if claim.max_attempts > 1 && !route.has_at_most_once_stage() => Evidence::Failure {
            revision,
            fault,
            crashes: if retry::is_crash(failure) {
                claim.attempt - 1
            } else {
                0
            },
        },
        _ if (200..300).contains(&status) => Evidence::Success(revision),
        _ => Evidence::Neutral,
    }
}

/// Stores the start, and then the progress. A job that ends within the first interval costs no write.
async fn copy_progress(context: &JobContext, store: &Store, claim: &Claim) -> Infallible {
    if claim.batch.is_some() {
        // Clients cannot ask for the status of a line.
        std::future::pending::<()>().await;
    }
    let mut is_running = false;
    loop {
        sleep(PROGRESS_INTERVAL).await;
        if !is_running && let Some(started) = context.started() {
            claim.hold.set_started(started);
            // The runner logs outages.
            is_running = store.start(&claim.hold).await.is_ok();
        }
        if is_running && let Some(progress) = context.progress() {
            claim.hold.set_progress(progress);
        }
    }
}

/// Tries until the store has the end, or no longer wants it.
pub(super) async fn store_end(shared: &Shared, store: &Store, hold: &Hold, end: &End) {
    loop {
        let result = match end {
            End::Finished(response, ..) => store.finish(hold, response.clone()).await,
            End::Requeued(retry) => store.requeue(hold, *retry).await,
            End::LacksTokens => store.requeue(hold, Retry::NotStarted).await,
            End::Revoked => return,
        };
        let Err(error) = result else { return };
        failure::log(shared, &error);
        if tokio::time::timeout(RETRY_PAUSE, hold.revoked()).await.is_ok() {
            return;
        }
    }
}
