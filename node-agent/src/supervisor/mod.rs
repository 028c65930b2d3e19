//! Keeps replicas running. Each [`replica`] has a task that starts its worker [`process`], and replaces it when it ends.
//!
//! [`run`] watches one process, [`stop`] ends it, and [`exit`] explains its end.
//! With `preload`, the process is a [`fork`] of a [`template`].

mod backoff;
mod engine_metrics;
mod exit;
mod fork;
mod inputs;
mod model_files;
mod process;
mod progress;
mod recycle;
mod replica;
mod run;
mod secrets;
mod setup;
mod starts;
mod stop;
mod template;
mod threads;
mod worker_metrics;

pub(crate) use replica::{Replica, ShutdownTokens, supervise};
pub(crate) use setup::Shared;
