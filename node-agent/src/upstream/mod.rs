//! The links of upstreams: [`server`] receives their [`batches`], and [`responder`] sends the responses.

mod batches;
mod responder;
pub(crate) mod server;
mod transfers;
