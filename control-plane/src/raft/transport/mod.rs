//! Sends and receives Raft messages.

pub(crate) mod entry_limit;
pub mod inbox;
pub mod network;
pub mod service;
