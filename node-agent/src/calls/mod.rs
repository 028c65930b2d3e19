//! Calls of a worker to other stages of its pipeline (ADR 61).
//!
//! The process of a caller inherits one [`socket`], which carries a [`frame`] for each call and for each part of a response.
//! One task serves it. A [`call`] is a request in the dispatcher of its [`callee`], so it is batched, retried and cancelled
//! like any other. If the callee has connections, the agent is its [`http`] client.

mod call;
mod callee;
pub(crate) mod frame;
mod http;
mod socket;
mod trace;

pub(crate) use self::socket::{CallSocket, CallsSpec};
