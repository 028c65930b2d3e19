//! Hot path. The interface between a queue and the targets of its batches.

use std::sync::Arc;
use std::time::Duration;

use mosec_link::{Demand, PartialBatch};
use mosec_types::StageKey;

use crate::request::{FailureCause, Request};

/// Accepts batches: the workers of this process, or a node at the other end of a link.
pub trait Target: Send + Sync {
    /// Accepts a batch without blocking. From now on, the target has to respond to each request, or return it to the
    /// owner of the batch.
    fn send(&self, batch: DispatchedBatch);

    /// Reports the requests that wait for a place, without blocking. Only called for a [shared](crate::places) window.
    fn report_demand(&self, _stage: StageKey, _demand: Demand) {}

    /// Returns the name by which all gateways know the target. Empty for the workers of this process.
    fn name(&self) -> &str {
        ""
    }

    /// Returns whether the target is preferred because its workers are on this node. Payloads in shared memory need not be
    /// copied for them. The result may change with each window.
    fn is_local(&self) -> bool {
        false
    }
}

/// Requests that a queue sends to a target together.
pub struct DispatchedBatch {
    pub stage: StageKey,
    /// As in [`Demand::number`].
    pub number: u64,
    pub requests: Vec<Request>,
    pub owner: Arc<dyn BatchOwner>,
    /// Time for which the batch waited for further requests while a replica was free. `None` if it is not known.
    pub collected: Option<Duration>,
    /// Set if the target should wait for requests of other upstreams.
    pub part: Option<PartialBatch>,
}

/// The queue that has sent a batch, and that used one of the target's credits for it.
///
/// Dropping the last reference returns the credit.
pub trait BatchOwner: Send + Sync {
    /// Takes back requests without a response.
    fn return_requests(&self, requests: Vec<Request>, cause: FailureCause);

    /// Returns whether another target would run a request if a silent link returned it now.
    fn can_run_elsewhere(&self, _request: &Request) -> bool {
        false
    }

    /// Returns whether the target may return long lists, because another target may start them earlier (ADR 67).
    fn is_movable(&self) -> bool {
        false
    }

    /// Returns whether the pipeline has [large payloads](crate::large).
    fn has_large_payloads(&self) -> bool {
        false
    }

    /// Identifies the link over which the batch has arrived. `None` if the queue is in this process.
    fn link(&self) -> Option<usize> {
        None
    }

    /// Returns the round trip of the link, plus the time in which the batch has arrived.
    fn link_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Reports that a replica of the target has become idle. Only called if the target has several upstreams. A single one
    /// can calculate this from its credits.
    fn report_idle(&self);

    /// Allows the queue to send another batch before the last reference is dropped. Only the first call has an effect.
    fn return_credit(&self);
}
