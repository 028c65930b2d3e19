//! Shares the leader's memory with the API. [`reconciler`] proposes its decisions.

pub(crate) mod reconciler;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use mosec_scheduler::reconcile::{GatewayReport, Heartbeat, LeaderState};
use mosec_scheduler::reports::lease::LeaseError;
use mosec_scheduler::state::Model;
use mosec_types::{NodeId, StageKey};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The leader's memory, shared between the control loop and the API.
#[derive(Default)]
pub(crate) struct SharedLeaderState {
    leader_state: Mutex<Option<LeaderState>>,
    wake: Notify,
    /// Number of leases that expired while this process led.
    expired_leases: AtomicU64,
    /// Number of times that this process became leader.
    leaderships: AtomicU64,
}

impl SharedLeaderState {
    /// Calls `read` with the leader's memory. Returns `None` if this member is not the leader.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&LeaderState) -> T) -> Option<T> {
        self.leader_state.lock().as_ref().map(read)
    }

    /// Calls `change` with the leader's memory. Returns `None` if this member is not the leader.
    pub(crate) fn modify<T>(&self, change: impl FnOnce(&mut LeaderState) -> T) -> Option<T> {
        self.leader_state.lock().as_mut().map(change)
    }

    /// Pauses the control loop until the returned guard is dropped.
    pub(crate) fn pause_for_adoption(&self) -> AdoptionGuard<'_> {
        self.modify(|leader_state| leader_state.set_adopting(true));
        AdoptionGuard(self)
    }

    /// Returns how many leases expired while this member led.
    pub(crate) fn expired_leases(&self) -> u64 {
        self.expired_leases.load(Ordering::Relaxed)
    }

    /// Returns how many times this member became the leader.
    pub(crate) fn leaderships(&self) -> u64 {
        self.leaderships.load(Ordering::Relaxed)
    }

    /// Records a gateway's report. Returns false if this member does not lead.
    pub(crate) fn record_gateway_report(&self, model: &Model, report: GatewayReport) -> bool {
        let mut leader_state = self.leader_state.lock();
        let Some(leader_state) = leader_state.as_mut() else {
            return false;
        };
        if leader_state.record_gateway_report(model, report, Instant::now()) {
            self.wake.notify_one();
        }
        true
    }

    /// Renews a node's lease, and records its reports. Returns the stages that it should prepare, or `None` if this member
    /// does not lead.
    pub(crate) fn record_heartbeat(
        &self,
        model: &Model,
        node: &NodeId,
        heartbeat: Heartbeat,
    ) -> Option<Result<Vec<StageKey>, LeaseError>> {
        let mut leader_state = self.leader_state.lock();
        let result = leader_state
            .as_mut()?
            .record_heartbeat(model, node, heartbeat, Instant::now());
        Some(result.map(|renewal| {
            if renewal.needs_decision {
                self.wake.notify_one();
            }
            renewal.stages_to_prepare
        }))
    }
}

/// Guard that pauses the control loop while revisions of a former history are adopted.
pub(crate) struct AdoptionGuard<'a>(&'a SharedLeaderState);

impl Drop for AdoptionGuard<'_> {
    fn drop(&mut self) {
        self.0.modify(|leader_state| leader_state.set_adopting(false));
        self.0.wake.notify_one();
    }
}
