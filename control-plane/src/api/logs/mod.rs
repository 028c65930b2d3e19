//! API calls for worker logs: requests from clients, and responses from agents. [`relay`] connects the two.

mod agent;
mod client;
pub(crate) mod relay;

pub(super) use agent::receive_from_agent;
pub(super) use client::stream_to_client;
