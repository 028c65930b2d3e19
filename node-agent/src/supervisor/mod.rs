//! Keeps replicas running. Each [`replica`] has a task that starts its worker [`process`], and replaces it when it ends.

mod backoff;
mod engine_metrics;
mod process;
mod progress;
mod recycle;
mod replica;
mod setup;
mod starts;
mod threads;
mod worker_metrics;

pub(crate) use replica::{Replica, ShutdownTokens, supervise};
pub(crate) use setup::Shared;
