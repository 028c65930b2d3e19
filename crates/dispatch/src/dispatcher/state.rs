//! Hot path. The state of a dispatcher, and the actions that follow from its changes.

use std::sync::Arc;
use std::time::Duration;

use mosec_link::Demand;
use mosec_types::recent::StageMeter;
use mosec_types::{ErrorCode, StageKey};
use tokio::time::Instant;

use crate::dispatcher::backlog::{UpstreamBacklog, UpstreamCredit};
use crate::dispatcher::config::StageConfig;
use crate::dispatcher::overload_log::OverloadLog;
use crate::policy::credit::BatchTime;
use crate::policy::load::LoadMeter;
use crate::policy::parts::Throttle;
use crate::policy::targets::Targets;
use crate::request::class::QueueClass;
use crate::request::{FailureCause, Request};
use crate::target::{DispatchedBatch, Target};

#[derive(Default)]
pub(super) struct DispatcherState {
    pub(super) queue: UpstreamBacklog,
    pub(super) targets: Targets<Arc<dyn Target>>,
    /// When the next batch started to wait for further requests although a replica was idle.
    pub(super) collecting_since: Option<Instant>,
    pub(super) throttle: Throttle,
    /// Duration of the batches, as measured here.
    pub(super) batch_time: BatchTime,
    /// Last time at which a replica was ready.
    pub(super) last_ready: Option<Instant>,
    /// Whether any target has had a ready replica.
    pub(super) was_ever_ready: bool,
    /// Next time at which the timer runs.
    pub(super) timer_due: Option<Instant>,
    pub(super) is_closed: bool,
    /// Whether another revision has replaced this one.
    pub(super) is_replaced: bool,
    /// Whether another revision takes the requests until this one has ready replicas again.
    pub(super) has_fallback: bool,
    /// Whether the stage should have no replicas, so that new requests have nothing to wait for.
    pub(super) is_stopped: bool,
    /// Whether the pipeline is stopped or starting. Gateways hold its requests, and the grace period begins afterwards.
    pub(super) awaits_start: bool,
    pub(super) load: LoadMeter,
    pub(super) recent: StageMeter,
    pub(super) overload_log: OverloadLog,
    /// Has one more reference for each request that waits for a certain replica, here or at a target.
    pub(super) pinned_waits: Arc<()>,
}

/// Actions that follow from a change of the state.
///
/// They run after the lock was released, because they may call dispatchers: targets may respond immediately, and a returned
/// credit may start a batch at the previous stage, which can also be a later stage of another route.
#[derive(Default)]
pub(super) struct DeferredActions {
    pub(super) batches: Vec<(Arc<dyn Target>, DispatchedBatch)>,
    pub(super) demands: Vec<(Arc<dyn Target>, StageKey, Demand)>,
    pub(super) failed: Vec<(Request, ErrorCode)>,
    /// Requests that return to their senders, which send them to another revision.
    pub(super) migrated: Vec<Request>,
    pub(super) credits: Vec<UpstreamCredit>,
}

impl DeferredActions {
    pub(super) fn fail(&mut self, requests: impl IntoIterator<Item = Request>, code: ErrorCode) {
        self.failed
            .extend(requests.into_iter().map(|request| (request, code)));
    }

    pub(super) fn run(self) {
        for (target, batch) in self.batches {
            target.send(batch);
        }
        for (target, stage, demand) in self.demands {
            target.report_demand(stage, demand);
        }
        for (request, code) in self.failed {
            request.fail(code);
        }
        for request in self.migrated {
            request.return_to_sender(FailureCause::Rejected, ErrorCode::Draining);
        }
        drop(self.credits);
    }
}

impl DispatcherState {
    pub(super) fn new(config: &StageConfig) -> Self {
        Self {
            queue: UpstreamBacklog::new(config),
            targets: Targets::new(config.limits.max_requests),
            // A new dispatcher accepts requests for the grace period, because its targets have yet to report windows.
            last_ready: Some(Instant::now()),
            was_ever_ready: false,
            ..Self::default()
        }
    }

    /// Returns the number of requests that count against the capacity.
    pub(super) fn used_capacity(&self) -> usize {
        self.queue.used() + self.targets.total().sent_ahead
    }

    /// Returns whether new requests have to be sent to another revision or process.
    pub(super) fn is_draining(&self) -> bool {
        self.is_closed || self.is_replaced
    }

    /// Returns the error for a new request, or `None` if it is accepted.
    pub(super) fn rejection(
        &mut self,
        class: &QueueClass,
        grace: Duration,
        now: Instant,
    ) -> Option<ErrorCode> {
        if self.is_draining() {
            Some(ErrorCode::Draining)
        } else if self.is_stopped || !self.expects_replica(grace, now) {
            Some(ErrorCode::NoReplica)
        } else if !self.queue.admits(class, self.targets.total().sent_ahead) {
            self.overload_log.has_loss |= !class.is_job;
            Some(ErrorCode::QueueFull)
        } else {
            None
        }
    }

    pub(super) fn has_overload_begun(&mut self) -> bool {
        self.overload_log.has_loss
            && self
                .overload_log
                .has_begun(self.targets.has_open_window(), Instant::now())
    }

    /// Returns whether requests have a replica to wait for.
    pub(super) fn expects_replica(&self, grace: Duration, now: Instant) -> bool {
        self.has_replica(grace, now) || (!self.is_stopped && self.targets.has_starting())
    }

    pub(super) fn has_replica(&self, grace: Duration, now: Instant) -> bool {
        self.targets.total().replicas > 0
            || self.awaits_start
            || self.last_ready.is_some_and(|at| now < at + grace)
    }

    /// Returns queued requests to their senders if these can send them to another revision.
    pub(super) fn migrate_queued(&mut self, now: Instant, actions: &mut DeferredActions) {
        let can_migrate = |request: &Request| can_migrate(request, now);
        let migrated = self.queue.extract(can_migrate);
        actions.migrated.extend(migrated);
    }
}

/// Returns whether the sender of a request can send it to another revision.
pub(super) fn can_migrate(request: &Request, now: Instant) -> bool {
    request.responder.can_resend() && request.is_live(now)
}
