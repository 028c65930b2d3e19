//! The links of upstreams: [`server`] receives their batches, and [`responder`] sends the responses.

mod responder;
pub(crate) mod server;
