//! Queues, batching and retries of requests, for one stage at a time.
//!
//! Gateways use this crate for the first stage of a pipeline, and node agents for the later ones. The functions in `policy`
//! make the decisions, and [`Dispatcher`] carries them out.
//!
//! A request is in exactly one place at any time. [`Dispatcher::try_submit`] queues it. When the batching policy allows
//! it and a credit is available, the dispatcher sends it in a [`DispatchedBatch`] to a [`Target`]: a link to
//! another node, or the workers of this process. The target either responds, or returns the request to the
//! [`BatchOwner`], which retries or fails it. If a request is dropped because of a defect, its client receives an
//! internal error.
//!
//! [`prefix`] finds the part of a prompt that selects the replica of an engine. It reads the body with [`json`].

mod dispatcher;
pub mod json;
pub mod large;
mod link;
mod metrics;
mod outage;
mod policy;
pub mod prefix;
mod registry;
mod request;
#[cfg(test)]
#[path = "../../../tests/support/scenario.rs"]
mod scenario;
mod target;
mod traces;

pub use dispatcher::Dispatcher;
pub use dispatcher::backlog::UpstreamCredit;
pub use dispatcher::config::StageConfig;
pub use dispatcher::sessions::SessionTarget;
pub use link::links::{Connect, Links};
pub use metrics::DispatchMetrics;
pub use metrics::stage::BatchMetrics;
pub use mosec_link::{AffinityKey, Demand, Offer, PartialBatch, Payload, Room, Window};
pub use outage::Outages;
pub use policy::targets::TargetId;
pub use policy::{
    affinity, batch, concurrency, credit, cutoff, key_balance, parts, places, queue, retry, sharing,
};
pub use registry::Registry;
pub use request::class::{CallClass, QueueClass};
pub use request::fact::Fact;
pub use request::job_turn::JobTurn;
pub use request::tunnel_response::TunnelResponse;
pub use request::{
    Outcome, Request, Responder, ResponseSink, Returned, StreamState, Tunnel, TunnelStream, crash_check, job,
    pin, timing,
};
pub use target::{BatchOwner, DispatchedBatch, Target};
pub use traces::TracedStages;
