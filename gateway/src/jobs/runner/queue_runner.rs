//! The task that runs the jobs of one queue. It carries out the plans of [`ClaimPolicy`] and [`JobBlame`].

use std::collections::{BTreeSet, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use mosec_dispatch::sharing::SHORT;
use mosec_jobs::{Claim, Error, OtherRunners, Retry, Store};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::attempt::{self, End, Evidence, RETRY_PAUSE};
use super::capacity;
use super::claim_policy::{ClaimPolicy, ClaimedJobs, JobCounts, RouteCapacity};
use super::send::RepeatRouting;
use crate::jobs::failure;
use crate::jobs::queue::JobQueue;
use crate::metrics::jobs::JobMetrics;
use crate::shared::Shared;
use mosec_failures::blame::{ClientResults, ErrorScope, JobBlame, JobLoad, JobRun, Suspect};

/// Interval of the check whether clients still wait, or a replica has become ready.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Time after which a job that has not started returns to the store, for other gateways.
const MAX_READY_TIME: Duration = SHORT.saturating_mul(2);
/// A queue runner that was not woken for this long has no queued jobs. The runner reads the backlog four times meanwhile.
const BACKLOG_MEMORY: Duration = Duration::from_secs(1);
/// Minimum time between two questions whether a batch has succeeded at another gateway, or before a restart.
const LOOKUP_PAUSE: Duration = Duration::from_millis(500);

/// The parts that all queue runners share.
pub(super) struct Common {
    pub(super) shared: Arc<Shared>,
    pub(super) store: Store,
    /// Cancelled at the end of a drain.
    pub(super) abort: CancellationToken,
}

/// The counts that a queue runner and the runner exchange.
#[derive(Default)]
pub(super) struct Figures {
    pub(super) other_runners: Mutex<OtherRunners>,
    /// Number of jobs that this gateway repeats after an error.
    pub(super) suspects: AtomicUsize,
}

/// A job that has left the queue runner for its pipeline.
struct Started {
    claim: Claim,
    /// Set for a repeat.
    record: Option<Suspect>,
    at: Instant,
    has_batch_succeeded: bool,
}

pub(super) struct QueueRunner {
    common: Arc<Common>,
    queue: JobQueue,
    metrics: Arc<JobMetrics>,
    figures: Arc<Figures>,
    claim_policy: ClaimPolicy,
    blame: JobBlame<Claim>,
    /// Claimed jobs that have not started, with the time of their claim.
    singles: VecDeque<(Claim, Instant)>,
    lines: VecDeque<(Claim, Instant)>,
    running: JobCounts,
    /// Size of the bodies of the claimed jobs, and of the results that wait for the store.
    bytes: usize,
    may_have_work: bool,
    woken_at: Instant,
    paused_until: Instant,
    /// Their jobs stay in the store, so that they take no slots from those of other keys.
    owners_without_tokens: BTreeSet<String>,
    next_lookup: Instant,
    /// Has at most one task.
    claims: JoinSet<Result<Vec<Claim>, Error>>,
    attempts: JoinSet<(Started, End, Duration)>,
    /// Each task returns the size of its result.
    writes: JoinSet<usize>,
}

impl QueueRunner {
    pub(super) fn new(
        common: Arc<Common>,
        queue: JobQueue,
        metrics: Arc<JobMetrics>,
        figures: Arc<Figures>,
    ) -> Self {
        Self {
            common,
            queue,
            metrics,
            figures,
            claim_policy: ClaimPolicy::default(),
            blame: JobBlame::default(),
            singles: VecDeque::new(),
            lines: VecDeque::new(),
            running: JobCounts::default(),
            bytes: 0,
            may_have_work: false,
            woken_at: Instant::now(),
            paused_until: Instant::now(),
            owners_without_tokens: BTreeSet::new(),
            next_lookup: Instant::now(),
            claims: JoinSet::new(),
            attempts: JoinSet::new(),
            writes: JoinSet::new(),
        }
    }

    /// Runs until `stop` is cancelled and no job is left here. `wake`: notified while the store has queued jobs.
    pub(super) async fn run(mut self, wake: Arc<Notify>, stop: CancellationToken) {
        loop {
            let is_stopping = stop.is_cancelled();
            self.collect_finished_tasks();
            self.return_unstarted(if is_stopping {
                Duration::ZERO
            } else {
                MAX_READY_TIME
            });
            self.release_suspects(is_stopping);
            self.figures
                .suspects
                .store(self.blame.waiting() + self.blame.repeating(), Ordering::Relaxed);
            if !is_stopping {
                self.advance();
            } else if self.claims.is_empty() && self.attempts.is_empty() && self.writes.is_empty() {
                return;
            }
            let is_waiting = self.may_have_work || self.held().ready.total() + self.blame.waiting() > 0;
            tokio::select! {
                Some(ended) = self.attempts.join_next() => ended.into_iter().for_each(|it| self.handle_end(it)),
                Some(claimed) = self.claims.join_next() => claimed.into_iter().for_each(|it| self.handle_claims(it)),
                Some(bytes) = self.writes.join_next() => self.handle_write(bytes.unwrap_or(0)),
                () = wake.notified() => {
                    self.may_have_work = true;
                    self.woken_at = Instant::now();
                }
                () = sleep(CHECK_INTERVAL), if is_waiting => {}
                () = stop.cancelled(), if !is_stopping => {}
            }
        }
    }

    /// The jobs of a batch or a commit end together, and need only one plan.
    fn collect_finished_tasks(&mut self) {
        while let Some(Ok(ended)) = self.attempts.try_join_next() {
            self.handle_end(ended);
        }
        while let Some(Ok(bytes)) = self.writes.try_join_next() {
            self.handle_write(bytes);
        }
    }

    fn held(&self) -> ClaimedJobs {
        let ready = JobCounts {
            singles: self.singles.len(),
            lines: self.lines.len(),
        };
        ClaimedJobs {
            ready,
            running: self.running,
            ended: self.writes.len(),
        }
    }

    fn capacity(&mut self, now: Instant) -> Option<RouteCapacity> {
        let router = &self.common.shared.router;
        if now < self.paused_until {
            return None;
        }
        let route = self.queue.route(&router.routes.load())?;
        self.claim_policy
            .record_responses(route.metrics.responses_to_clients(), now);
        self.claim_policy
            .record_round_trip(self.common.store.round_trip());
        let others = *self.figures.other_runners.lock();
        capacity::of(router, &route, others)
    }

    fn advance(&mut self) {
        let now = Instant::now();
        let Some(capacity) = self.capacity(now) else {
            // The next `wake` checks again.
            self.may_have_work = false;
            return;
        };
        // The store may have given the place of a suspect to a job that has not started yet.
        if capacity.parallel.is_none() || self.claims.is_empty() && self.held().ready.total() == 0 {
            self.start_repeats(&capacity, now);
        }
        if !self.blame.admits_jobs(capacity.slots) {
            return;
        }
        let plan = self.claim_policy.decide(&capacity, self.held(), now);
        let singles = self.singles.drain(..plan.start.singles);
        for (claim, _) in Vec::from_iter(singles.chain(self.lines.drain(..plan.start.lines))) {
            self.start(claim, None, now);
        }
        let has_memory = self.bytes as u64 <= self.common.shared.config.max_body_bytes / 4;
        if plan.claim > 0 && has_memory && self.claims.is_empty() && std::mem::take(&mut self.may_have_work) {
            let store = self.common.store.clone();
            let name = self.queue.name();
            // The store counts the suspects of all gateways as running, but they must not keep out the jobs whose success they wait for.
            let suspects = self.blame.waiting();
            let max_claimed = match plan.max_claimed {
                Some(limit) if suspects == 0 || capacity.parallel.is_some() => limit + suspects,
                _ => usize::MAX,
            };
            let paused = self
                .blame
                .paused_batches(capacity.slots, |it| it.batch.as_deref());
            let (lines, mut paused) = paused.map_or((0, Vec::new()), |it| (plan.claim_lines, it));
            self.forget_owners_with_tokens();
            paused.extend(self.owners_without_tokens.iter().cloned());
            self.claims.spawn(async move {
                store
                    .claim_except(paused, &name, plan.claim, lines, max_claimed)
                    .await
            });
        }
    }

    fn wait_for_tokens(&mut self, owner: &str) {
        self.owners_without_tokens.insert(owner.to_owned());
        let shared = &self.common.shared;
        if let Ok(key) = shared.keys.find_stored(owner, Some(&self.queue.pipeline))
            && let Some(route) = self.queue.route(&shared.router.routes.load())
        {
            let hint = format!("wait, or give the key {} a higher limit in tokens", key.name());
            let problem = "jobs stay queued, because their API key has used its tokens";
            shared.failure_log.write_hint(problem, &route.path, &hint);
        }
    }

    fn forget_owners_with_tokens(&mut self) {
        let keys = &self.common.shared.keys;
        self.owners_without_tokens.retain(|owner| {
            let key = keys.find_stored(owner, Some(&self.queue.pipeline));
            key.is_ok_and(|key| keys.lacks_tokens(&key))
        });
    }

    fn start_repeats(&mut self, capacity: &RouteCapacity, now: Instant) {
        let route = self.queue.route(&self.common.shared.router.routes.load());
        let load = JobLoad {
            running: self.running.total(),
            max_running: self
                .claim_policy
                .limit_for_repeats(capacity, self.running.total(), now),
            clients: route.as_ref().map_or_else(ClientResults::default, |it| {
                let own = it.metrics.clients();
                let others = *it.metrics.traffic.other_clients.lock();
                let failures = own.errors + others.errors;
                ClientResults {
                    successes: (own.requests + others.requests).saturating_sub(failures),
                    failures,
                    are_like_jobs: it.pipeline.routes.len() == 1 && !it.is_engine(),
                }
            }),
            has_backlog: self.held().ready.total() > 0 || now < self.woken_at + BACKLOG_MEMORY,
            is_cluster: !self.common.shared.config.is_script,
            revision: route
                .filter(|it| !it.has_rollout)
                .map(|it| it.first_stage.revision),
        };
        for (claim, record) in self.blame.next_repeats(load, now) {
            self.start(claim, Some(record), now);
        }
    }

    fn start(&mut self, claim: Claim, record: Option<Suspect>, at: Instant) {
        *self.running_like(&claim) += 1;
        let common = self.common.clone();
        let repeat = record.map(|record| RepeatRouting {
            failed: record.revision,
            working: self.blame.working_revision(),
            is_likely_bad: self.blame.is_likely_bad(&record, at),
        });
        let looks_up = repeat.is_some_and(|it| it.working.is_none()) && at >= self.next_lookup;
        if looks_up {
            self.next_lookup = at + LOOKUP_PAUSE;
        }
        self.attempts.spawn(async move {
            let has_batch_succeeded = looks_up && has_batch_succeeded(&common.store, &claim).await;
            let run = attempt::run(&common.shared, &common.store, &claim, repeat, &common.abort);
            // A defect must not cost the queue runner a slot.
            let end = AssertUnwindSafe(run).catch_unwind().await;
            let end = end.unwrap_or(End::Requeued(Retry::Failed));
            (
                Started {
                    claim,
                    record,
                    at,
                    has_batch_succeeded,
                },
                end,
                at.elapsed(),
            )
        });
    }

    fn running_like(&mut self, claim: &Claim) -> &mut usize {
        match claim.batch {
            Some(_) => &mut self.running.lines,
            None => &mut self.running.singles,
        }
    }

    fn handle_claims(&mut self, result: Result<Vec<Claim>, Error>) {
        let now = Instant::now();
        if let Err(error) = &result {
            failure::log(&self.common.shared, error);
            self.paused_until = now + RETRY_PAUSE;
        }
        let has_repetition = result.iter().flatten().any(|claim| claim.attempt > 1);
        for claim in result.unwrap_or_default() {
            self.may_have_work = true;
            self.bytes += claim.request.body.len();
            match claim.batch {
                Some(_) => self.lines.push_back((claim, now)),
                None => self.singles.push_back((claim, now)),
            }
        }
        if has_repetition && self.claim_policy.record_repetition(now) {
            self.return_unstarted(Duration::ZERO);
        }
    }

    fn handle_end(&mut self, (job, end, time): (Started, End, Duration)) {
        *self.running_like(&job.claim) -= 1;
        if let End::Requeued(_)
        | End::Finished(
            _,
            Evidence::Failure {
                fault: ErrorScope::DeadEngine,
                ..
            },
            _,
        ) = end
        {
            self.paused_until = Instant::now() + RETRY_PAUSE;
        }
        if let End::LacksTokens = end {
            self.wait_for_tokens(&job.claim.owner);
        }
        let record = self.judge(&job, &end);
        let claim = job.claim;
        if let Some(record) = record {
            self.metrics.retried.inc();
            self.may_have_work = true;
            return self.blame.keep(claim, record);
        }
        if let End::Finished(..) = end {
            self.claim_policy.record_attempt(time, Instant::now());
            self.metrics.wait.observe(claim.waited.as_secs_f64());
            self.metrics.run.observe(time.as_secs_f64());
        }
        count(&self.metrics, &end);
        self.write(claim, end);
    }

    /// Returns the record of a job that stays here as a suspect.
    fn judge(&mut self, job: &Started, end: &End) -> Option<Suspect> {
        if let Some(record) = &job.record {
            self.blame.end_repeat(record);
        }
        let run = |revision| JobRun {
            started: job.at,
            revision,
            batch: job.claim.batch.as_deref(),
            waited: job.claim.waited,
            has_batch_succeeded: job.has_batch_succeeded,
        };
        match *end {
            End::Finished(_, Evidence::Success(revision), _) => {
                self.blame
                    .record_success(run(revision), job.record, Instant::now());
                None
            }
            End::Finished(
                _,
                Evidence::Failure {
                    revision,
                    fault,
                    crashes,
                },
                _,
            ) => self
                .blame
                .judge(run(revision), fault, job.record, crashes, Instant::now()),
            End::Requeued(Retry::NotStarted) => job.record,
            _ => None,
        }
    }

    /// Drops cancelled suspects, and returns the others to the store if this gateway cannot repeat them.
    fn release_suspects(&mut self, is_stopping: bool) {
        if self.blame.waiting() == 0 {
            return;
        }
        for claim in self
            .blame
            .release(|claim| claim.hold.revoked().now_or_never().is_some())
        {
            self.metrics.cancelled.inc();
            self.write(claim, End::Revoked);
        }
        if is_stopping
            || self
                .queue
                .route(&self.common.shared.router.routes.load())
                .is_none()
        {
            for claim in self.blame.release(|_| true) {
                self.write(claim, End::Requeued(Retry::Stopped));
            }
        }
    }

    fn return_unstarted(&mut self, max_time: Duration) {
        let is_late = |ready: &VecDeque<(Claim, Instant)>| {
            ready.front().is_some_and(|(_, at)| at.elapsed() >= max_time)
        };
        if is_late(&self.singles) || is_late(&self.lines) {
            for (claim, _) in std::mem::take(&mut self.singles)
                .into_iter()
                .chain(std::mem::take(&mut self.lines))
            {
                self.write(claim, End::Requeued(Retry::NotStarted));
            }
        }
    }

    fn write(&mut self, claim: Claim, end: End) {
        let bytes = match &end {
            End::Finished(response, ..) => response.message.body.len(),
            _ => 0,
        };
        self.bytes = self.bytes + bytes - claim.request.body.len();
        let common = self.common.clone();
        let hold = claim.hold;
        self.writes.spawn(async move {
            attempt::store_end(&common.shared, &common.store, &hold, &end).await;
            bytes
        });
    }

    fn handle_write(&mut self, bytes: usize) {
        self.bytes -= bytes;
        // The store may have refused a claim because this job still counted as running.
        self.may_have_work |= self.woken_at.elapsed() < BACKLOG_MEMORY;
    }
}

async fn has_batch_succeeded(store: &Store, claim: &Claim) -> bool {
    let Some(id) = &claim.batch else { return false };
    matches!(store.batch(id, &claim.owner).await, Ok(Some(batch)) if batch.succeeded > 0)
}

fn count(metrics: &JobMetrics, end: &End) {
    if let End::Finished(response, _, Some(route)) = end {
        route.metrics.count_finished_job(route.index, response.code);
    }
    let counter = match end {
        End::Finished(response, ..) if (200..300).contains(&response.code) => &metrics.succeeded,
        End::Finished(..) => &metrics.failed,
        End::Requeued(Retry::Failed) => &metrics.retried,
        End::Requeued(_) | End::LacksTokens => &metrics.returned,
        End::Revoked => &metrics.cancelled,
    };
    counter.inc();
}
