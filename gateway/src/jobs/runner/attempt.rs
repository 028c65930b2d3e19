//! Runs one attempt of a job, and stores its end.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use mosec_jobs::{Claim, Hold, Response, Retry, Store};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::retry::{self, Decision};
use super::send::send;
use crate::http::reply::{Failure, Reply};
use crate::jobs::{failure, message};
use crate::keys::Rejection;
use crate::metrics::jobs::as_attempt;
use crate::request::job::JobContext;
use crate::shared::Shared;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after an error of the store, or after a job has returned to it.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Time by which the request outlasts the job, so that the store reports the expiry.
const EXPIRY_MARGIN: Duration = Duration::from_secs(60);
/// Time within which all gateways learn of a new API key.
const KEY_DELAY: Duration = Duration::from_secs(3);

pub(super) enum End {
    Finished(Response),
    Requeued(Retry),
    /// The job was cancelled, has expired, or belongs to another gateway.
    Revoked,
}

/// `abort`: cancelled when the gateway cannot wait any longer.
pub(super) async fn run(
    shared: &Arc<Shared>,
    store: &Store,
    claim: &Claim,
    abort: &CancellationToken,
) -> End {
    let deadline = Instant::now() + claim.expires_in + EXPIRY_MARGIN;
    let context = JobContext::new(&claim.id, &claim.owner, deadline);
    let end = tokio::select! {
        // A job that was cancelled since its claim must not start, and a result counts more than the end of a drain.
        biased;
        () = claim.hold.revoked() => End::Revoked,
        end = as_attempt(send_until_end(shared, claim, &context)) => end,
        () = abort.cancelled() => End::Requeued(Retry::Stopped),
        never = copy_progress(&context, store, claim) => match never {},
    };
    if let Some(started) = context.started().filter(|_| claim.batch.is_none()) {
        claim.hold.set_started(started);
    }
    end
}

async fn send_until_end(shared: &Arc<Shared>, claim: &Claim, context: &Arc<JobContext>) -> End {
    let mut pauses = 0;
    loop {
        let Reply { response, failure } = send(shared, claim, context.clone()).await;
        if failure == Some(Failure::Key(Rejection::Unknown)) && claim.waited < KEY_DELAY {
            return End::Requeued(Retry::NotStarted);
        }
        match failure.map(|failure| retry::decide(failure, pauses, claim.attempt, claim.max_attempts)) {
            Some(Decision::SendAfter(pause)) => sleep(pause).await,
            Some(Decision::Requeue(retry)) => return End::Requeued(retry),
            Some(Decision::Fail) | None => return End::Finished(message::encode_response(response)),
        }
        pauses += 1;
    }
}

/// Stores the start, and then the progress. A job that ends within the first interval costs no write.
async fn copy_progress(context: &JobContext, store: &Store, claim: &Claim) -> Infallible {
    if claim.batch.is_some() {
        // Clients cannot ask for the status of a line.
        return std::future::pending().await;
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
            End::Finished(response) => store.finish(hold, response.clone()).await,
            End::Requeued(retry) => store.requeue(hold, *retry).await,
            End::Revoked => return,
        };
        let Err(error) = result else { return };
        failure::log(shared, &error);
        if tokio::time::timeout(RETRY_PAUSE, hold.revoked()).await.is_ok() {
            return;
        }
    }
}
