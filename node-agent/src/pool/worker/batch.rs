//! Hot path. Requests that wait for a worker, and batches in the rings of workers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mosec_dispatch::queue::{OpenRequests, Queued};
use mosec_dispatch::retry::FailureCause;
use mosec_dispatch::{AffinityKey, BatchOwner, JobTurn, Request};
use mosec_telemetry::GaugeGuard;
use mosec_types::{ErrorCode, Span, SpanKind, StageIndex};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::pool::Pool;
use crate::pool::credit_windows::ExtraCredit;
use crate::pool::worker::Worker;
use mosec_failures::outliers::{Access, Repeat, ResultKind};

/// Shorter times are those of a request that has found a free worker. They get no span of their own.
const MIN_WAIT: Duration = Duration::from_micros(100);

/// A [`mosec_dispatch::PartialBatch`] on the clock of this node.
#[derive(Clone, Copy)]
pub(crate) struct HeldPart {
    pub(crate) due: Instant,
    pub(crate) is_returnable: bool,
}

/// A request that waits for a worker of this node, or that a worker has.
pub(crate) struct QueuedRequest {
    pub(crate) request: Request,
    /// Takes the request back if no worker can run it.
    pub(crate) owner: Arc<dyn BatchOwner>,
    /// Whether the request must not share a batch with others, because a worker failed while it had the request.
    pub(crate) runs_alone: bool,
    /// Whether a worker of this node ran out of memory while it had the request.
    pub(crate) ran_out_of_memory: bool,
    /// When the request entered the queue of this node.
    pub(crate) queued_at: Instant,
    /// As in [`DispatchedBatch::collected`](mosec_dispatch::DispatchedBatch::collected).
    pub(crate) collected: Option<Duration>,
    /// Set if the request waits here for those of other upstreams.
    pub(crate) part: Option<HeldPart>,
}

impl Queued for QueuedRequest {
    fn request(&self) -> &Request {
        &self.request
    }

    fn request_mut(&mut self) -> &mut Request {
        &mut self.request
    }

    fn runs_alone(&self) -> bool {
        self.runs_alone
    }
}

impl QueuedRequest {
    /// Returns `None` unless this is the repeat of a job.
    pub(crate) fn repeat(&self) -> Option<Repeat> {
        self.request.class.is_repeat.then_some(Repeat {
            job: self.request.id,
            is_likely_bad: self.request.class.is_likely_bad,
        })
    }

    /// Returns a long list. Its upstream sends it again in its own batch, so that several lists can go to different nodes.
    pub(super) fn give_back(self) {
        if self.owner.link().is_some() {
            // Links join the rejected requests of a batch, except for those with this code.
            self.request
                .return_to_sender(FailureCause::Rejected, ErrorCode::QueueFull);
        } else {
            self.owner
                .return_requests(vec![self.request], FailureCause::Rejected);
        }
    }

    /// If the request is traced and has waited for a worker, adds this time. Called when the request leaves the queue.
    pub(crate) fn add_queue_span(&mut self, stage: StageIndex, now: Instant) {
        let request = &mut self.request;
        let waited = now.saturating_duration_since(request.arrived);
        if request.traced && waited >= MIN_WAIT {
            request.spans.push(Span::new(SpanKind::Queue, stage, waited));
            request.arrived = now;
        }
    }

    /// If the request is traced, adds the rest of its time in this process. Called when the request enters a ring.
    pub(crate) fn add_agent_span(&mut self, stage: StageIndex, now: Instant) {
        let request = &mut self.request;
        if request.traced {
            let waited = now.saturating_duration_since(request.arrived);
            request.spans.push(Span::new(SpanKind::Agent, stage, waited));
            // If the request has to run again, the next span begins here.
            request.arrived = now;
        }
    }

    /// Adds the time from the ring to the response, if the request is traced. `worker`: the part that the worker measured.
    /// `running`: the part since the response to the previous batch in the ring.
    pub(crate) fn add_worker_spans(
        &mut self,
        stage: StageIndex,
        mut round_trip: Duration,
        running: Duration,
        worker: Duration,
    ) {
        if self.request.traced {
            let waited = round_trip.saturating_sub(running.max(worker));
            if waited >= MIN_WAIT {
                self.request.spans.push(Span::new(SpanKind::Queue, stage, waited));
                round_trip -= waited;
            }
            let worker = worker.min(round_trip);
            let spans = [(SpanKind::Shm, round_trip - worker), (SpanKind::Worker, worker)];
            let spans = spans.map(|(kind, time)| Span::new(kind, stage, time));
            self.request.spans.extend(spans);
        }
    }
}

/// The part of one batch in the turns of its worker.
#[derive(Default, Clone, Copy)]
pub(crate) struct Turns {
    /// Whether user code may have run for the batch.
    pub(crate) has_started: bool,
    /// Whether the senders of its jobs know that.
    pub(super) is_start_reported: bool,
    /// Whether it has had only one turn, in which the worker has decoded it.
    pub(super) is_only_decoded: bool,
    /// Its number of items in the current turn.
    pub(super) items: u32,
    /// Duration of its earlier turns.
    pub(super) time: Duration,
    /// The same, but each turn is divided among its batches. The shares of all batches add up to the worker's busy time.
    pub(super) share: Duration,
}

impl Turns {
    /// Returns whether user code runs for the batch now.
    pub(crate) fn is_running(&self) -> bool {
        self.items > 0
    }

    /// Returns whether `forward` has got none of its items so far.
    pub(super) fn is_waiting(&self) -> bool {
        !self.has_started || (self.is_only_decoded && !self.is_running())
    }

    /// Returns the state after the current turn, which has this duration and this number of items from all batches.
    pub(super) fn after(mut self, duration: Duration, all_items: u32) -> Self {
        let items = std::mem::take(&mut self.items);
        if items > 0 {
            let share = if items < all_items {
                duration / all_items * items
            } else {
                duration
            };
            self.time = self.time.saturating_add(duration);
            self.share = self.share.saturating_add(share);
        }
        self
    }
}

/// A batch in the ring of a worker.
pub(crate) struct WorkerBatch {
    pub(crate) number: u64,
    /// By position. `None` if the request has a response, or has moved to another worker.
    pub(crate) requests: Vec<Option<QueuedRequest>>,
    pub(crate) place: Arc<BatchPlace>,
    pub(crate) sent: Instant,
    /// Sum of the times of its requests in the queue of this node.
    pub(super) waited: Duration,
    pub(crate) turns: Turns,
    /// That of the responses so far.
    pub(super) result_kind: ResultKind,
    /// The key of the request that has decided the kind of the result.
    pub(super) affinity: Option<AffinityKey>,
    /// Number of requests that the worker has skipped, and of lists that it has left for another one.
    pub(super) not_run: usize,
    /// Counts the batch until the worker has finished it. Its place may be in use for longer.
    pub(crate) _in_flight: GaugeGuard,
}

impl WorkerBatch {
    /// Returns the number of requests that count as work of this worker.
    pub(super) fn kept(&self) -> usize {
        self.requests.len() - self.not_run
    }

    /// Returns the batch's number and the position of each of its items.
    pub(super) fn item_ids(&self) -> impl Iterator<Item = (u64, u32)> {
        (0..).zip(&self.requests).map(|(item, _)| (self.number, item))
    }

    /// Removes the requests that have no response yet.
    pub(crate) fn take_requests(&mut self) -> Vec<QueuedRequest> {
        self.requests.iter_mut().filter_map(Option::take).collect()
    }
}

/// The place of a batch in the ring of a worker, together with the credits of its owners.
///
/// It is in use until the worker has finished the batch and the next stages have accepted the results. Dropping the last
/// reference frees the place, sends waiting requests to the worker, and then returns the credits.
pub(crate) struct BatchPlace {
    pub(crate) worker: Arc<Worker>,
    pub(crate) pool: Arc<Pool>,
    /// Empty until the batch is in the ring.
    pub(crate) owners: Vec<Arc<dyn BatchOwner>>,
    /// Only set if jobs share the batches of the stage with clients.
    pub(crate) has_jobs: bool,
    /// That of the worker when it got the batch.
    pub(crate) access: Access,
    pub(crate) job_turn: Option<JobTurn>,
    pub(crate) open_requests: OpenRequests,
    is_suspect: AtomicBool,
    /// Whether another batch may use the place until this one is finished.
    is_aside: AtomicBool,
    /// Let each owner send another batch while this one is set aside.
    extra_credits: Mutex<Vec<ExtraCredit>>,
}

impl BatchPlace {
    /// Reserves a place. `is_suspect`: whether the batch is a request that may have ended another worker.
    pub(crate) fn reserve(worker: Arc<Worker>, pool: Arc<Pool>, is_suspect: bool) -> Self {
        worker.used_places.fetch_add(1, Ordering::Relaxed);
        Self {
            access: worker.access(),
            worker,
            pool,
            owners: Vec::new(),
            has_jobs: false,
            job_turn: None,
            open_requests: OpenRequests::default(),
            is_suspect: AtomicBool::new(is_suspect),
            is_aside: AtomicBool::new(false),
            extra_credits: Mutex::default(),
        }
    }

    /// Lets another batch use the place. The owners keep their credits in use, because these show the load of the node.
    pub(super) fn set_aside(&self) {
        if self.is_aside.swap(true, Ordering::Relaxed) {
            return;
        }
        self.worker.batches_aside.fetch_add(1, Ordering::Relaxed);
        self.worker.used_places.fetch_sub(1, Ordering::Relaxed);
        let links = self.owners.iter().map(|owner| owner.link());
        let credits = links.map(|link| self.pool.windows.add_credit(self.pool.stage, link));
        *self.extra_credits.lock() = credits.collect();
    }

    pub(super) fn is_aside(&self) -> bool {
        self.is_aside.load(Ordering::Relaxed)
    }

    /// Uses a place again if the batch was set aside, so that a full queue of the next stage slows down this one.
    pub(super) fn take_back(&self) {
        if self.is_aside() {
            self.is_aside.store(false, Ordering::Relaxed);
            self.worker.used_places.fetch_add(1, Ordering::Relaxed);
            self.worker.batches_aside.fetch_sub(1, Ordering::Relaxed);
            self.extra_credits.lock().clear();
        }
    }

    /// Returns the credits before the batch is finished.
    pub(crate) fn return_credits(&self) {
        self.extra_credits.lock().clear();
        for owner in &self.owners {
            owner.return_credit();
        }
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.is_suspect.load(Ordering::Relaxed)
    }

    /// If the batch is a suspect, allows another suspect to run instead, and returns true.
    pub(crate) fn end_suspect(&self) -> bool {
        let was_suspect = self.is_suspect.swap(false, Ordering::Relaxed);
        if was_suspect {
            self.pool.finish_suspect();
        }
        was_suspect
    }
}

impl Drop for BatchPlace {
    fn drop(&mut self) {
        self.take_back();
        self.worker.used_places.fetch_sub(1, Ordering::Relaxed);
        if !self.open_requests.is_empty() {
            self.pool.state.lock().queue.record_end(&self.open_requests);
        }
        self.end_suspect();
        if self.access == Access::Trial {
            self.pool.end_trial(self.worker.replica);
        }
        let Some(owner) = self.owners.first() else {
            // The batch was not sent. `Pool::send_batches` continues with the next one. If this function sent it, the
            // stack would grow with the queue.
            return;
        };
        // Requests that already wait here come before those that the owners send when their credits return.
        self.pool.send_queue();
        // If all upstreams knew about the idle worker, all would send it a batch.
        if self.worker.used_places() == 0
            && self.worker.batches_aside() == 0
            && self.pool.has_several_upstreams()
            && !self.pool.shares_places()
        {
            owner.report_idle();
        }
    }
}
