//! The handle of a gateway. It owns three tasks: a `writer` for small writes and one for large ones, and a `keeper` of
//! leases and old jobs.

mod keeper;
mod presence;
mod service;
mod shared;
mod silence;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

pub use self::shared::StoreOptions;
use self::shared::StoreShared;
use self::writer::{Write, WriteReply};
use crate::counters::{self, Counter};
use crate::error::{Error, Result};
use crate::hold::{Claim, Hold};
use crate::job::{
    Job, JobOutcome, JobResponse, NewJob, OtherRunners, Removed, Retry, RouteBacklog, Status, Submitted,
    Webhook,
};
use crate::location::Location;
use crate::sql::{Db, Tx, params};
use crate::tables::claim::{self, ClaimRequest};
use crate::tables::end::{self, Release};
use crate::tables::space::Space;
use crate::tables::submit::Submission;
use crate::tables::{PAGE_ROWS, find, webhooks};

/// All methods are cancel-safe, and fail within seconds if the database hangs. A write that failed may have been made.
#[derive(Clone)]
pub struct Store {
    shared: Arc<StoreShared>,
    writes: mpsc::Sender<Write>,
    large_writes: mpsc::Sender<Write>,
    _tasks: Arc<[AbortOnDropHandle<()>]>,
}

impl Store {
    /// Starts the tasks, which end with the last clone. It connects later, and again after each failure.
    pub fn new(location: Location, options: StoreOptions) -> Self {
        let shared = Arc::new(StoreShared::new(location, options));
        // Holds the next group. Further callers wait.
        let (writes, receiver) = mpsc::channel(PAGE_ROWS);
        let (large_writes, large_receiver) = mpsc::channel(PAGE_ROWS);
        let tasks = [
            mosec_tasks::spawn(writer::run(Arc::clone(&shared), receiver)),
            mosec_tasks::spawn(keeper::run(Arc::clone(&shared))),
            mosec_tasks::spawn(writer::run(Arc::clone(&shared), large_receiver)),
        ];
        Self {
            shared,
            writes,
            large_writes,
            _tasks: Arc::new(tasks.map(AbortOnDropHandle::new)),
        }
    }

    /// Opens the store of a service for [`Self::operate`]. Creates none, and leaves its upkeep to the gateways.
    pub async fn attach(location: Location) -> Result<Option<Self>> {
        let shared = Arc::new(StoreShared::new(location, StoreOptions::default()));
        Ok(shared.db.exists().await?.then(|| Self {
            shared,
            writes: mpsc::channel(1).0,
            large_writes: mpsc::channel(1).0,
            _tasks: Arc::new([]),
        }))
    }

    /// Returns the random ID that the store got with its tables.
    pub async fn id(&self) -> Result<String> {
        self.db().id().await
    }

    /// Returns the time of the fastest query to PostgreSQL. It is zero at first, and for SQLite.
    pub fn round_trip(&self) -> Duration {
        self.db().activity.lock().round_trip()
    }

    /// Returns when the job is on the disk.
    pub async fn submit(&self, job: NewJob) -> Result<Submitted> {
        let bytes = job.request.size();
        self.db()
            .in_time(
                bytes,
                self.write(|reply| Write::Submit(Box::new(Submission::new(job)), reply)),
            )
            .await
    }

    pub async fn job(&self, id: &str, owner: &str) -> Result<Option<Job>> {
        find::job(self.db(), id, owner).await
    }

    /// Returns the status of a job, and the size of its request or outcome.
    pub async fn status_and_size(&self, id: &str, owner: &str) -> Result<Option<(Status, u64)>> {
        find::status_and_size(self.db(), id, owner).await
    }

    /// Returns the outcome of a job that has ended, with time to read `bytes`.
    pub async fn outcome(&self, id: &str, owner: &str, bytes: u64) -> Result<Option<JobOutcome>> {
        find::outcome(self.db(), id, owner, bytes).await
    }

    /// Cancels an unfinished job, or deletes a finished one.
    pub fn remove<'a>(&'a self, id: &'a str, owner: &'a str) -> BoxFuture<'a, Result<Option<Removed>>> {
        Box::pin(async move {
            // Unknown IDs must not cost other clients the lock.
            if self.job(id, owner).await?.is_none() {
                return Ok(None);
            }
            let mut tx = self.db().write().await?;
            let Some(job) = end::select(&mut tx, find::OWNED, params![id, owner]).await?.pop() else {
                return Ok(None);
            };
            let fence = job.fence;
            let removed = if job.status.is_final() {
                end::delete(&mut tx, &[job]).await?;
                Removed::Deleted
            } else {
                end::end(&mut tx, vec![job], &JobOutcome::Cancelled).await?;
                Removed::Cancelled
            };
            tx.commit().await?;
            self.shared.holds.revoke_if(|held| *held == fence);
            Ok(Some(removed))
        })
    }

    /// Claims up to `most` jobs, of which up to `most_lines` are lines of batches. Single jobs come first. If jobs are
    /// large, it returns fewer than the queue has. All gateways together run at most `max_running` jobs of the route.
    pub async fn claim(
        &self,
        route: &str,
        most: usize,
        most_lines: usize,
        max_running: usize,
    ) -> Result<Vec<Claim>> {
        self.claim_except(Vec::new(), route, most, most_lines, max_running)
            .await
    }

    /// Like [`Self::claim`], but passes over some jobs. `paused`: IDs of batches, and owners.
    pub async fn claim_except(
        &self,
        paused: Vec<String>,
        route: &str,
        most: usize,
        most_lines: usize,
        max_running: usize,
    ) -> Result<Vec<Claim>> {
        let demand = ClaimRequest {
            route: route.to_owned(),
            most,
            most_lines,
            max_running,
            paused,
        };
        let claims = self.write(|reply| Write::Claim(demand, reply)).await?;
        let claims = claim::read_requests(self.db(), claims).await?;
        claims.iter().for_each(|claim| claim.hold.set_delivered());
        Ok(claims)
    }

    /// Stores the time of `Hold::set_started` ahead of the result. Until then, the client sees the job as queued.
    pub async fn start(&self, hold: &Hold) -> Result<()> {
        self.write(|reply| Write::Start(hold.clone(), reply)).await
    }

    /// Stores the result. Returns false if the hold has been revoked. It can be repeated after an error.
    pub async fn finish(&self, hold: &Hold, response: JobResponse) -> Result<bool> {
        self.write(|reply| Write::Release((hold.clone(), Release::Finish(response)), reply))
            .await
    }

    /// Returns a job to its place in the queue, if it may start again. Returns false if the hold has been revoked.
    pub async fn requeue(&self, hold: &Hold, retry: Retry) -> Result<bool> {
        let is_current = self
            .write(|reply| Write::Release((hold.clone(), Release::Requeue(retry)), reply))
            .await?;
        self.wake();
        Ok(is_current)
    }

    /// Ends some queued jobs of a route with this response, and returns their number.
    pub fn fail_queued<'a>(&'a self, route: &'a str, response: JobResponse) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let mut tx = self.db().write().await?;
            let jobs = claim::front(&mut tx, route, PAGE_ROWS, &[]).await?;
            let count = end::end(&mut tx, jobs, &JobOutcome::Response(response)).await?;
            tx.commit().await?;
            Ok(count as u64)
        })
    }

    /// Returns the routes that have unfinished jobs.
    pub async fn backlog(&self) -> Result<Vec<RouteBacklog>> {
        find::backlog(self.db()).await
    }

    /// Waits until this handle has queued a job since the last call. Only one task may wait.
    pub async fn has_work(&self) {
        self.shared.work.notified().await;
    }

    /// Counts for each route the other gateways that have claimed jobs of it, and these jobs.
    pub async fn other_runners(&self) -> Result<HashMap<String, OtherRunners>> {
        claim::other_runners(self.db(), self.shared.runner).await
    }

    /// Returns the size of the jobs and files of a key, or of all.
    pub async fn bytes(&self, owner: Option<&str>) -> Result<u64> {
        Ok(
            counters::read(self.db(), Counter::Bytes, owner.unwrap_or_default())
                .await?
                .max(0) as u64,
        )
    }

    /// Returns notifications to send now, and hides them from all gateways for 30 s.
    pub fn due_webhooks(&self, most: usize) -> BoxFuture<'_, Result<Vec<Webhook>>> {
        Box::pin(webhooks::take_due(self.db(), most))
    }

    /// Records a try. Failed notifications become due again, for an hour.
    pub async fn webhook_done(&self, webhook: &Webhook, delivered: bool) -> Result<()> {
        self.write(|reply| Write::Webhook((webhook.clone(), delivered), reply))
            .await
    }

    pub(crate) fn db(&self) -> &Db {
        &self.shared.db
    }

    pub(crate) fn wake(&self) {
        self.shared.work.notify_one();
    }

    /// Fails unless the owner may add `bytes`. Makes room only if they have arrived, because announced ones may never come.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub(crate) fn check_quota<'a>(
        &'a self,
        tx: &'a mut Tx,
        owner: &'a str,
        bytes: u64,
        have_arrived: bool,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut space = Space::measure(self.db(), tx, self.shared.options.max_bytes, bytes).await?;
            space.is_dry_run = !have_arrived;
            space.refusal(tx, owner, bytes).await?.map_or(Ok(()), Err)
        })
    }

    async fn write<T>(&self, write: impl FnOnce(WriteReply<T>) -> Write) -> Result<T> {
        let stopped = || Error::unavailable("the gateway is stopping");
        let (reply, answer) = oneshot::channel();
        let write = write(reply);
        let writer = if self.db().is_large(write.body().len() as u64) {
            &self.large_writes
        } else {
            &self.writes
        };
        writer.send(write).await.map_err(|_| stopped())?;
        answer.await.map_err(|_| stopped())?
    }
}
