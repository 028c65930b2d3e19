//! The links of upstreams: [`server`] receives their [`batches`], and [`responder`] sends the responses.

mod batches;
mod responder;
mod round_trip;
pub(crate) mod server;
mod transfers;
