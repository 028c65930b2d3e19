//! Hot path. Forms the batches of workers with `affinity`, each from the requests that wait for one node (ADR 89).

use std::ops::ControlFlow;

use tokio::time::Instant;

use super::config::StageConfig;
use super::state::DispatcherState;
use crate::policy::batch::{self, Availability, BatchDecision, QueueView};
use crate::policy::queue::QueuePosition;
use crate::policy::targets::TargetId;
use crate::request::Request;

impl DispatcherState {
    pub(super) fn push_by_affinity(&mut self, request: Request, batch_size: usize, now: Instant) {
        let candidates = self.targets.homes(|target| target.name());
        let home = request
            .affinity
            .and_then(|key| self.queue.waiting.pick_home(key, candidates, batch_size));
        self.queue.push_to(home, request, now);
    }

    /// Returns the target and the first request of the next batch, or else the time at which a batch is due.
    pub(super) fn plan_by_affinity(
        &mut self,
        config: &StageConfig,
        now: Instant,
    ) -> ControlFlow<Option<Instant>, (TargetId, QueuePosition)> {
        let targets = &self.targets;
        let queue = &mut self.queue.waiting;
        let limits = config.limits;
        queue.retain_homes(|home| targets.is_open(TargetId(home)));
        let is_idle = |id: &TargetId| targets.load(*id).in_flight < targets.load(*id).replicas;
        // The other half of a full queue stays here, where admission can see which API key has filled it.
        let may_send_ahead = targets.total().sent_ahead < config.capacity / 2;
        let accepts = |id: &TargetId| targets.load(*id).credits > 0 && (may_send_ahead || is_idle(id));
        let mut due = None;
        // The usual choice comes first, for the requests without a home.
        for id in targets
            .pick(rand::random())
            .into_iter()
            .chain(targets.available())
        {
            let Some((first, _)) = queue.next_for(id.0, limits.max_requests) else {
                continue;
            };
            if !accepts(&id) {
                continue;
            }
            let view = QueueView {
                requests: queue.len_for(id.0),
                oldest_arrival: queue.oldest_arrival_for(id.0),
                ..QueueView::default()
            };
            // Only the node knows whether the replica of a request is idle.
            match batch::decide(view, limits, Availability::Idle, now) {
                BatchDecision::WaitUntil(at) => due = Some(at.min(due.unwrap_or(at))),
                _ => return ControlFlow::Continue((id, first)),
            }
        }
        for id in targets
            .available()
            .filter(|id| is_idle(id) && queue.len_for(id.0) == 0)
        {
            if let Some((first, _)) = queue.next_to_move(id.0, |home| !accepts(&TargetId(home)), now) {
                return ControlFlow::Continue((id, first));
            }
        }
        self.collecting_since = due.map(|_| self.collecting_since.unwrap_or(now));
        ControlFlow::Break(due)
    }
}
