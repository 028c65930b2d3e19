//! Hot path. The queue of one stage, and the targets of its batches.
//!
//! Requests do not wait for a background task. Each change, such as a new request or a finished batch, takes the lock, asks
//! the batching policy, releases the lock, and sends the batches. One timer task per dispatcher handles what only depends on
//! time: the waiting time of batches, deadlines, and pauses of targets.

pub(crate) mod backlog;
pub(crate) mod config;
mod demands;
mod homes;
mod overload_log;
mod parts;
mod scaling;
mod sent_batch;
pub(crate) mod sessions;
mod state;

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mosec_link::Window;
use mosec_types::{ErrorCode, RequestId, Span, SpanKind};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::backlog::UpstreamCredit;
use self::config::StageConfig;
use self::state::{DeferredActions, DispatcherState};
use crate::metrics::stage::{StageMetrics, StageSnapshot};
use crate::metrics::{DispatchMetrics, Snapshot};
use crate::policy::batch::{self, Availability, BatchDecision, BatchLimits};
use crate::policy::queue::{EXPIRY_CHECK_INTERVAL, QueueTimeout};
use crate::policy::targets::TargetId;
use crate::request::Request;
use crate::request::class::QueueClass;
use crate::target::{DispatchedBatch, Target};

/// Queues the requests of one stage, and sends them to targets in batches.
pub struct Dispatcher {
    config: StageConfig,
    metrics: StageMetrics,
    state: Mutex<DispatcherState>,
    timer: Notify,
    /// Number of batches that may still return requests. In contrast to batches in flight, this includes batches whose
    /// requests are at later stages.
    open_batches: AtomicUsize,
    this: Weak<Dispatcher>,
}

impl Dispatcher {
    /// Creates a dispatcher without targets, and starts its timer task.
    pub(crate) fn new(config: StageConfig, metrics: &DispatchMetrics) -> Arc<Self> {
        let labels = [config.pipeline.to_string(), config.name.clone()];
        let dispatcher = Arc::new_cyclic(|this: &Weak<Self>| Self {
            metrics: metrics.stages.add(labels, this.clone()),
            state: Mutex::new(DispatcherState::new(&config)),
            timer: Notify::new(),
            open_batches: AtomicUsize::new(0),
            this: this.clone(),
            config,
        });
        tokio::spawn(run_timer(Arc::downgrade(&dispatcher)));
        dispatcher
    }

    pub fn config(&self) -> &StageConfig {
        &self.config
    }

    /// Queues a new request. If it is rejected, it fails immediately.
    pub fn submit(&self, request: Request) {
        if let Some((request, code)) = self.try_submit(request) {
            request.fail(code);
        }
    }

    /// Queues a new request. If it is rejected, it is returned with the reason.
    pub fn try_submit(&self, request: Request) -> Option<(Request, ErrorCode)> {
        self.push_unless(request, |state, class, now| {
            state.load.count_arrivals(1);
            state.rejection(class, self.config.grace, now)
        })
    }

    /// Queues a request that another dispatcher has accepted and returned. If this dispatcher is closed or replaced, the
    /// request is returned with the reason.
    ///
    /// The capacity does not matter, because the capacity of the other queue limits the number of these requests.
    pub fn resubmit(&self, request: Request) -> Option<(Request, ErrorCode)> {
        self.push_unless(request, |state, _, _| {
            state.is_draining().then_some(ErrorCode::Draining)
        })
    }

    /// Queues a request, or returns it if `rejection` returns an error.
    fn push_unless(
        &self,
        request: Request,
        rejection: impl FnOnce(&mut DispatcherState, &QueueClass, Instant) -> Option<ErrorCode>,
    ) -> Option<(Request, ErrorCode)> {
        let mut rejected = None;
        self.update(|state, _, now| match rejection(state, &request.class, now) {
            Some(code) => {
                self.metrics.count_rejection(code);
                rejected = Some((request, code));
            }
            None if self.config.has_homes => {
                state.push_by_affinity(request, self.config.limits.max_requests, now)
            }
            None => state.queue.push(request, now),
        });
        rejected
    }

    /// Queues requests that an earlier stage has processed. They stay together, so a finished batch is not split.
    ///
    /// `credit`: the credit of their batch at the earlier stage. Requests beyond the capacity are not rejected, but keep the
    /// credit until the queue is shorter. This slows down the earlier stages, until the first one rejects clients.
    ///
    /// Stages that may wait for each other pass `None`, because otherwise both could stop. Calls have no credit either. In
    /// this case, requests beyond twice the capacity are rejected.
    pub fn submit_processed(&self, requests: Vec<Request>, credit: Option<&UpstreamCredit>) {
        self.update(|state, actions, now| {
            state.load.count_arrivals(requests.len());
            let sent_ahead = state.targets.total().sent_ahead;
            for request in requests {
                let code = if state.is_closed {
                    ErrorCode::Draining
                } else if credit.is_none() && !state.queue.admits_processed(&request.class) {
                    state.overload_log.has_loss |= !request.class.is_job;
                    ErrorCode::QueueFull
                } else {
                    state.queue.push(request, now);
                    if let Some(credit) = credit {
                        state.queue.keep_credit(credit, sent_ahead);
                    }
                    continue;
                };
                self.metrics.count_rejection(code);
                actions.failed.push((request, code));
            }
        });
    }

    /// Returns the error that [`try_submit`](Self::try_submit) would return, so that callers can reject a request before they
    /// read its body.
    pub fn check_admission(&self, class: &QueueClass) -> Option<ErrorCode> {
        let mut state = self.state.lock();
        let code = state.rejection(class, self.config.grace, Instant::now())?;
        // Draining is not counted yet, because another revision may accept the request when its body has arrived.
        if code != ErrorCode::Draining {
            state.load.count_arrivals(1);
            self.metrics.count_rejection(code);
        }
        Some(code)
    }

    /// Stops accepting requests, because another revision has replaced this one.
    ///
    /// Queued requests, and requests that targets return later, go back to their senders if these can send them to the other
    /// revision. All other requests are finished here.
    pub(crate) fn migrate_queued(&self) {
        self.update(|state, actions, now| {
            state.is_replaced = true;
            state.migrate_queued(now, actions);
        });
    }

    /// Accepts requests again after [`migrate_queued`](Self::migrate_queued).
    pub(crate) fn reinstate(&self) {
        let mut state = self.state.lock();
        state.is_replaced = false;
        state.has_fallback = false;
    }

    /// Returns whether a target has a ready replica and is not silent.
    pub fn has_open_window(&self) -> bool {
        self.state.lock().targets.has_open_window()
    }

    /// Sets whether another revision takes the requests for now. If so, the queued ones go back to their senders.
    pub fn set_fallback(&self, has_fallback: bool) {
        self.update(|state, actions, now| {
            state.has_fallback = has_fallback;
            if has_fallback {
                state.migrate_queued(now, actions);
            }
        });
    }

    /// Adds a target or changes its window. A window without replicas does not affect the batches in flight.
    pub(crate) fn set_target(&self, id: TargetId, target: &Arc<dyn Target>, window: Window) {
        self.change_targets(|state| {
            state.targets.set(id, target.clone(), target.is_local(), window);
            state.targets.update_offer(id, target.name(), self.config.key);
        });
    }

    /// Sends no further batches to a target.
    pub(crate) fn close_window(&self, id: TargetId) {
        self.change_targets(|state| state.targets.close(id));
    }

    /// Removes a target. It still has to respond to the requests that it has, or return them.
    pub(crate) fn remove_target(&self, id: TargetId) {
        self.change_targets(|state| state.targets.remove(id));
    }

    fn change_targets(&self, change: impl FnOnce(&mut DispatcherState)) {
        self.update(|state, _, now| {
            let was_ready = state.targets.total().replicas > 0;
            change(state);
            if !state.is_stopped && (was_ready || state.targets.total().replicas > 0) {
                state.last_ready = Some(now);
                state.was_ever_ready = true;
            }
        });
    }

    /// Records that a replica of the target has become idle.
    pub(crate) fn report_idle(&self, id: TargetId) {
        self.update(|state, _, _| state.targets.report_idle(id));
    }

    /// Returns whether the target has batches, or may receive requests that are already queued.
    pub(crate) fn is_busy_with(&self, id: TargetId) -> bool {
        let state = self.state.lock();
        let load = state.targets.load(id);
        load.in_flight > 0 || (load.replicas > 0 && !state.queue.is_empty())
    }

    /// Returns whether a replica is ready, or was ready until recently.
    pub fn has_replica(&self) -> bool {
        let state = self.state.lock();
        state.has_replica(self.config.grace, Instant::now())
    }

    /// Returns whether the stage should be running, but this process has never seen a ready replica.
    pub fn lacks_first_replica(&self) -> bool {
        let state = self.state.lock();
        !state.was_ever_ready && !state.awaits_start
    }

    /// Returns whether a request waits here.
    pub fn is_queued(&self, id: RequestId) -> bool {
        self.state.lock().queue.contains(id)
    }

    /// Returns the number of requests that wait here.
    pub fn queued(&self) -> usize {
        self.state.lock().queue.len()
    }

    /// Returns the number of batches in flight: batches that the stage has not finished.
    #[cfg(test)]
    pub(crate) fn in_flight(&self) -> usize {
        self.state.lock().targets.total().in_flight
    }

    /// Returns the number of requests that wait here, plus that of the batches that have requests without a response.
    pub fn unfinished(&self) -> usize {
        // `in_flight` would miss batches whose requests are at later stages.
        self.queued() + self.open_batches.load(Ordering::Relaxed)
    }

    /// Returns whether requests wait here or may still be returned, for example from later stages on other nodes.
    pub(crate) fn has_requests(&self) -> bool {
        self.unfinished() > 0
    }

    /// Fails all queued requests with `code`, and rejects new ones with `Draining`. If `code` is `Draining`, requests that
    /// can be sent to another revision go back to their senders instead.
    pub(crate) fn close(&self, code: ErrorCode) {
        self.update(|state, actions, now| {
            state.is_closed = true;
            if code == ErrorCode::Draining {
                state.migrate_queued(now, actions);
            }
            actions.fail(state.queue.extract(|_| true), code);
        });
    }

    /// Changes the state, and runs the actions that follow from the change.
    fn update(&self, change: impl FnOnce(&mut DispatcherState, &mut DeferredActions, Instant)) {
        let now = Instant::now();
        let mut actions = DeferredActions::default();
        {
            let mut state = self.state.lock();
            state.targets.resume(now);
            change(&mut state, &mut actions, now);
            self.form_batches(&mut state, &mut actions, now);
            if state.targets.has_shared() {
                self.report_demands(&mut state, &mut actions, now);
            }
            let sent_ahead = state.targets.total().sent_ahead;
            state.queue.release_credits(sent_ahead, &mut actions.credits);
            self.metrics.migrated.inc_by(actions.migrated.len() as u64);
            for _ in actions
                .failed
                .iter()
                .filter(|it| it.1 == ErrorCode::DeadlineExceeded)
            {
                state.recent.totals.expired += 1.0;
                state.overload_log.has_loss |= state.queue.was_overloaded();
                self.metrics.expired.inc();
            }
        }
        actions.run();
    }

    /// Forms all batches that can be sent now, and sets the timer for the other requests.
    fn form_batches(&self, state: &mut DispatcherState, actions: &mut DeferredActions, now: Instant) {
        if state.queue.used() == 0 {
            // No request waits for others, so the waiting time of the next batch has not started.
            state.collecting_since = None;
        }
        let mut due = None;
        while !state.queue.is_empty() {
            if state.targets.has_offers() && self.form_part(state, actions, now) {
                continue;
            }
            let availability = state.targets.availability();
            if availability != Availability::Idle {
                // From now on, the batch waits for a replica. Further requests may join it, but do not delay it.
                state.collecting_since = None;
            }
            let for_list = state.queue.lists.front();
            let for_list = for_list.and_then(|&(giver, _)| state.targets.pick_for_list(giver));
            let is_retry = for_list.is_some() || !state.queue.retries.is_empty();
            let mut home = None;
            let mut with_room = None;
            let mut requests = if for_list.is_some() {
                Vec::from_iter(state.queue.lists.pop_front().map(|(_, request)| request))
            } else if is_retry {
                if availability == Availability::Full {
                    break;
                }
                state.queue.retries.pop_front().unwrap_or_default()
            } else if self.config.has_homes {
                match state.plan_by_affinity(&self.config, now) {
                    ControlFlow::Continue((id, first)) => {
                        home = Some(id);
                        state
                            .queue
                            .take_batch_for(id, first, self.config.limits, now, &mut actions.credits)
                    }
                    ControlFlow::Break(at) => {
                        due = at;
                        break;
                    }
                }
            } else {
                let limits = self.config.limits;
                let view = state.queue.view(limits, state.batch_time.mean());
                match batch::decide(view, limits, availability, now) {
                    BatchDecision::Send => {
                        // The room of the target may be the rest of a batch that other upstreams have begun.
                        let may_be_cut = limits.max_requests > 1 && state.targets.has_shared();
                        with_room = may_be_cut.then(|| state.targets.pick(rand::random())).flatten();
                        let room = with_room.and_then(|id| state.targets.room(id));
                        let fitting = BatchLimits {
                            max_requests: limits.max_requests.min(room.unwrap_or(usize::MAX)),
                            ..limits
                        };
                        state.queue.take_batch(fitting, now, &mut actions.credits)
                    }
                    BatchDecision::WaitUntil(at) => {
                        if availability == Availability::Idle {
                            state.collecting_since.get_or_insert(now);
                        }
                        due = Some(at);
                        break;
                    }
                    BatchDecision::Wait => break,
                }
            };
            let expired = requests.extract_if(.., |request| !request.is_live(now));
            actions.fail(expired, ErrorCode::DeadlineExceeded);
            let Some(oldest) = requests.first() else {
                continue;
            };
            let key = if home.is_none() { oldest.affinity } else { None };
            let preferred = key.and_then(|key| {
                let pinned = oldest
                    .pin()
                    .and_then(|pin| state.targets.find_open(|target| target.name() == pin.node));
                pinned.or_else(|| match self.config.has_prefix_affinity {
                    true => state.targets.pick_by_prefix(key, |target| target.name(), now),
                    false => state.targets.pick_by_affinity(key, |target| target.name()),
                })
            });
            let collected = (!is_retry).then(|| {
                // The time before `oldest` arrived belongs to requests that have expired or were sent earlier.
                let since = state
                    .collecting_since
                    .take()
                    .map(|since| since.max(oldest.arrived));
                since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
            });
            if let Some(collected) = collected {
                self.metrics.batches.record_wait(collected);
            }
            self.record_waits(state, &mut requests, now, collected);
            let picked = preferred
                .or(home)
                .or(for_list)
                .or(with_room)
                .or_else(|| state.targets.pick(rand::random()));
            let Some((id, target)) = picked.and_then(|id| Some((id, state.targets.get(id)?.clone()))) else {
                state.queue.retries.push_front(requests);
                break;
            };
            let load = state.targets.load(id);
            state.targets.start_batch(id, requests.len());
            let number = state.targets.number_batch(id, requests.len());
            if state.targets.has_offers() {
                state
                    .throttle
                    .record_batch(requests.len(), self.config.limits, now);
            }
            // A list that has come back is a retry, so it moves only once.
            let is_movable = !is_retry
                && home.is_none()
                && state.targets.has_other_below(id, load.in_flight + requests.len());
            let sent = self.open_batch(id, requests.len(), load, None, is_movable, now);
            self.metrics.batches.record_size(requests.len());
            let open_requests = state.queue.waiting.record_start(&requests);
            let batch = DispatchedBatch {
                stage: self.config.key,
                number,
                requests,
                owner: sent.into_owner(number, state.queue.take_job_turn(), open_requests),
                collected,
                part: None,
            };
            actions.batches.push((target, batch));
        }
        if !state.queue.is_empty() {
            let timeout = self.config.queue_timeout;
            let expiry_check = now + timeout.map_or(EXPIRY_CHECK_INTERVAL, QueueTimeout::check_interval);
            let next = [due, state.targets.next_resume()]
                .into_iter()
                .flatten()
                .fold(expiry_check, Instant::min);
            self.set_timer(state, next);
        }
    }

    /// Records how long the requests of a batch have waited. `batch_wait`: see [`DispatchedBatch::collected`].
    fn record_waits(
        &self,
        state: &mut DispatcherState,
        batch: &mut [Request],
        now: Instant,
        batch_wait: Option<Duration>,
    ) {
        state.recent.totals.sent += batch.len() as f64;
        for request in batch {
            let waited = now.saturating_duration_since(request.arrived);
            self.metrics.queue_wait.observe(waited.as_secs_f64());
            // The newest requests arrived while the batch already waited.
            let batch_wait = batch_wait.unwrap_or_default().min(waited);
            state.recent.totals.wait += waited.as_secs_f64();
            state.recent.totals.window += batch_wait.as_secs_f64();
            if request.traced {
                self.add_span(request, SpanKind::Queue, waited - batch_wait);
                if !batch_wait.is_zero() {
                    self.add_span(request, SpanKind::Batch, batch_wait);
                }
                request.arrived = now;
            }
        }
    }

    fn add_span(&self, request: &mut Request, kind: SpanKind, time: Duration) {
        let span = Span::new(kind, self.config.key.stage, time);
        request.spans.push(span);
    }

    fn set_timer(&self, state: &mut DispatcherState, due: Instant) {
        if state.timer_due.is_none_or(|at| due < at) {
            state.timer_due = Some(due);
            self.timer.notify_one();
        }
    }

    fn on_timer(&self) {
        self.update(|state, actions, now| {
            state.timer_due = None;
            let awaits_node = state.targets.is_empty() && state.has_replica(self.config.max_node_wait, now);
            if awaits_node || state.expects_replica(self.config.grace, now) {
                actions.fail(state.queue.remove_expired(now), ErrorCode::DeadlineExceeded);
            } else {
                actions.fail(state.queue.extract(|_| true), ErrorCode::NoReplica);
            }
            for request in state.queue.remove_overdue(now) {
                state.overload_log.has_loss = true;
                self.metrics.count_rejection(ErrorCode::QueueFull);
                actions.failed.push((request, ErrorCode::QueueFull));
            }
        });
    }
}

impl Snapshot<StageSnapshot> for Dispatcher {
    fn snapshot(&self) -> StageSnapshot {
        let mut state = self.state.lock();
        state.targets.resume(Instant::now());
        let targets = state.targets.total();
        let is_open = !state.is_draining();
        StageSnapshot {
            queued: state.queue.len(),
            used_capacity: if is_open { state.used_capacity() } else { 0 },
            queue_limit: if is_open { self.config.capacity } else { 0 },
            batch_limit: self.config.limits.max_requests,
            in_flight: targets.in_flight,
            credits: targets.credits,
        }
    }
}

async fn run_timer(dispatcher: Weak<Dispatcher>) {
    loop {
        let Some(dispatcher) = dispatcher.upgrade() else {
            return;
        };
        let (due, has_overload_begun) = {
            let mut state = dispatcher.state.lock();
            (state.timer_due, state.has_overload_begun())
        };
        if has_overload_begun {
            overload_log::write(&dispatcher.config);
        }
        match due {
            Some(due) => {
                tokio::select! {
                    () = tokio::time::sleep_until(due) => dispatcher.on_timer(),
                    () = dispatcher.timer.notified() => {}
                }
            }
            None => {
                // The reference is released once per second, because an idle dispatcher may have been dropped by its owner.
                tokio::select! {
                    biased;
                    () = dispatcher.timer.notified() => {}
                    () = mosec_tasks::tick(Duration::from_secs(1)) => {}
                }
            }
        }
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
pub(crate) mod tests;
