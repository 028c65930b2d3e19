//! Runs the jobs in the store.
//!
//! One loop reads the backlog, publishes it, and wakes the [`queue_runner`] of each queue that has work. A queue runner is a task that
//! compares the [`capacity`] of its route with its [`claim_policy`], and owns a task for each [`attempt`].
//! After an error, [`retry`] decides about another attempt, and [`blame`](mosec_failures::blame) whether the job is at fault.

mod attempt;
mod capacity;
mod claim_policy;
mod collect;
mod queue_runner;
mod retry;
mod send;

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::StatusCode;
use mosec_jobs::{Error, RouteBacklog};
use mosec_telemetry::saturating_i64;
use mosec_types::text::with_causes;
use mosec_types::{Topology, load};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use self::queue_runner::{Common, Figures, QueueRunner};
use super::queue::JobQueue;
use super::{failure, message};
use crate::http::errors::ErrorFormat;
use crate::job_store::JobStore;
use crate::metrics::jobs::JobMetrics;
use crate::shared::Shared;

/// Maximum time until the runner notices the jobs of other gateways, unless the store is idle.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time between two reads of the backlog, which each submission would otherwise cause.
const WAKE_PAUSE: Duration = Duration::from_millis(5);
/// Time after a drain for storing the last results. If that fails, their jobs start again after the lease.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// A gateway with a longer silence of the leader may not know the newest routes. It reports each second.
const MAX_LEADER_SILENCE: Duration = Duration::from_secs(3);

/// Runs jobs until `stop` is cancelled, and then drains.
pub(super) async fn run(
    shared: &Arc<Shared>,
    job_store: &JobStore,
    topology: watch::Receiver<Arc<Topology>>,
    stop: CancellationToken,
) {
    let tasks = TaskTracker::new();
    let abort = CancellationToken::new();
    let common = Common {
        shared: shared.clone(),
        store: job_store.open().clone(),
        abort: abort.clone(),
    };
    let runner = Runner {
        common: Arc::new(common),
        job_store,
        topology,
        queues: HashMap::new(),
        tasks: &tasks,
        stop: &stop,
    };
    shared
        .metrics
        .jobs
        .store_limit
        .set(saturating_i64(job_store.max_bytes));
    let drain = async {
        stop.cancelled().await;
        tasks.close();
        let limit = shared
            .config
            .http
            .jobs
            .job_drain
            .unwrap_or(shared.config.default_job_drain);
        if timeout(limit, tasks.wait()).await.is_err() {
            tracing::info!(
                ?limit,
                "--job-drain has expired: returning the running jobs to the store"
            );
            abort.cancel();
            let _ = timeout(LAST_WRITE_TIMEOUT, tasks.wait()).await;
        }
    };
    tokio::select! {
        never = runner.follow_store() => match never {},
        () = drain => {}
    }
}

struct Runner<'a> {
    common: Arc<Common>,
    job_store: &'a JobStore,
    topology: watch::Receiver<Arc<Topology>>,
    /// The queues that have unfinished jobs, or a route with `jobs`.
    queues: HashMap<JobQueue, JobQueueState>,
    tasks: &'a TaskTracker,
    stop: &'a CancellationToken,
}

struct JobQueueState {
    wake: Arc<Notify>,
    metrics: Arc<JobMetrics>,
    figures: Arc<Figures>,
    /// When the route last existed, or may have existed.
    last_deployed: Instant,
    _stop_lane: DropGuard,
}

type Backlogs = HashMap<JobQueue, RouteBacklog>;

impl Runner<'_> {
    async fn follow_store(mut self) -> Infallible {
        let mut has_read_idle_store = false;
        loop {
            let is_idle = self.common.store.is_idle();
            let result = if is_idle && has_read_idle_store {
                self.apply(&Backlogs::new()).await
            } else {
                self.poll().await.inspect_err(|error| self.job_store.log(error))
            };
            has_read_idle_store = is_idle && result.is_ok();
            self.common
                .shared
                .metrics
                .jobs
                .store_down
                .set(result.is_err().into());
            self.job_store.report.lock().problem = result.as_ref().err().map(|error| with_causes(error));
            let next = mosec_tasks::tick(POLL_INTERVAL).deadline();
            while Instant::now() < next && timeout_at(next, self.common.store.has_work()).await.is_ok() {
                // The next poll reports errors.
                let _ = self.wake_lanes().await;
                sleep(WAKE_PAUSE).await;
            }
        }
    }

    async fn poll(&mut self) -> Result<(), Error> {
        let common = self.common.clone();
        let id = common.store.id().await?;
        if self.job_store.report.lock().store.replace(id).is_none() {
            tracing::info!(store = %self.job_store.location, "job store is open");
        }
        let others = common.store.other_runners().await?;
        for (queue, state) in &self.queues {
            *state.figures.other_runners.lock() = others.get(&queue.name()).copied().unwrap_or_default();
        }
        let backlogs = self.wake_lanes().await?;
        let applied = self.apply(&backlogs).await;
        common
            .shared
            .metrics
            .jobs
            .store_bytes
            .set(saturating_i64(common.store.bytes(None).await?));
        applied
    }

    async fn apply(&mut self, backlogs: &Backlogs) -> Result<(), Error> {
        self.follow_routes(backlogs);
        self.publish(backlogs);
        self.fail_orphans(backlogs).await
    }

    async fn wake_lanes(&mut self) -> Result<Backlogs, Error> {
        let rows = self.common.store.backlog().await?.into_iter();
        let backlogs: Backlogs = rows
            .filter_map(|row| Some((JobQueue::parse(&row.route)?, row)))
            .collect();
        for (queue, backlog) in &backlogs {
            let state = self.state_of(queue);
            if backlog.queued > 0 {
                state.wake.notify_one();
            }
        }
        Ok(backlogs)
    }

    /// Starts the queue runner of a new queue.
    fn state_of(&mut self, queue: &JobQueue) -> &mut JobQueueState {
        self.queues.entry(queue.clone()).or_insert_with(|| {
            let shared = &self.common.shared;
            let metrics = Arc::new(shared.metrics.jobs.of(queue.pipeline.as_str(), &queue.address));
            let wake = Arc::new(Notify::new());
            let stop = self.stop.child_token();
            let figures = Arc::<Figures>::default();
            if shared.config.http.jobs.runs_jobs() {
                let runner = QueueRunner::new(
                    self.common.clone(),
                    queue.clone(),
                    metrics.clone(),
                    figures.clone(),
                );
                self.tasks.spawn(runner.run(wake.clone(), stop.clone()));
            }
            JobQueueState {
                wake,
                metrics,
                figures,
                last_deployed: Instant::now(),
                _stop_lane: stop.drop_guard(),
            }
        })
    }

    fn follow_routes(&mut self, backlogs: &Backlogs) {
        let table = self.common.shared.router.routes.load_full();
        let routes = table.routes().filter(|route| route.jobs.is_some());
        let current: HashSet<_> = routes.map(|route| JobQueue::of(route)).collect();
        self.queues
            .retain(|queue, _| backlogs.contains_key(queue) || current.contains(queue));
        for queue in &current {
            self.state_of(queue);
        }
    }

    fn publish(&self, backlogs: &Backlogs) {
        // The models of a path share their labels.
        let mut by_path: HashMap<_, (u64, u64, Duration)> = HashMap::new();
        for (queue, backlog) in backlogs {
            let (queued, running, oldest) = by_path.entry((&queue.pipeline, &queue.address)).or_default();
            *queued += backlog.queued;
            *running += backlog.running;
            *oldest = backlog.oldest.max(*oldest);
        }
        for (queue, JobQueueState { metrics, .. }) in &self.queues {
            let (queued, running, oldest) = by_path
                .get(&(&queue.pipeline, &queue.address))
                .copied()
                .unwrap_or_default();
            metrics.queued.set(saturating_i64(queued));
            metrics.running.set(saturating_i64(running));
            metrics.oldest.set(saturating_i64(oldest.as_secs()));
        }
        let reported = backlogs.iter().map(|(queue, backlog)| load::Backlog {
            pipeline: queue.pipeline.clone(),
            path: queue.address.clone(),
            model: queue.model.clone(),
            queued: backlog.queued,
            running: backlog.running,
            repeating: self
                .queues
                .get(queue)
                .map_or(0, |it| it.figures.suspects.load(Ordering::Relaxed) as u64),
        });
        self.job_store.report.lock().backlogs = reported.collect();
    }

    /// Fails the queued jobs of deleted routes. It waits first, because another gateway may know a newer topology.
    async fn fail_orphans(&mut self, backlogs: &Backlogs) -> Result<(), Error> {
        let shared = &self.common.shared;
        let topology = self.topology.borrow().clone();
        let is_current = shared.config.is_script || shared.router.gates.leader_silence() < MAX_LEADER_SILENCE;
        for (queue, state) in &mut self.queues {
            let is_waiting = backlogs.get(queue).is_some_and(|backlog| backlog.queued > 0);
            if !is_current || !is_waiting || queue.is_deployed(&topology) {
                state.last_deployed = Instant::now();
            } else if state.last_deployed.elapsed() >= self.job_store.lease / 6 {
                let text = format!("the route {} was deleted before the job started", queue.address);
                let response =
                    failure::respond(StatusCode::NOT_FOUND, "unknown_route", text, ErrorFormat::Text);
                let count = self
                    .common
                    .store
                    .fail_queued(&queue.name(), message::encode_response(response))
                    .await?;
                state.metrics.failed.inc_by(count);
            }
        }
        Ok(())
    }
}
