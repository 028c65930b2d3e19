//! Keeps replicas running. The [`lifecycle`] of each [`replica`] starts its worker [`process`], and replaces it when it ends.
//!
//! [`run`] watches one process, [`stop`] ends it, and [`exit`] explains its end, for an engine from its [`engine_report`].
//! With `preload`, the process is a [`fork`] of a [`template`]. With `image`, it runs a [`container`]. With `nodes`, it is one
//! [`rank`] of its replica.

mod backoff;
mod container;
mod engine_metrics;
mod engine_report;
mod exit;
mod fork;
mod inputs;
mod lifecycle;
mod model_files;
mod process;
mod progress;
mod rank;
mod recycle;
mod replica;
mod run;
mod run_end;
mod secrets;
mod sessions;
mod setup;
mod shared;
mod starts;
mod stop;
mod template;
mod threads;
mod worker_metrics;

pub(crate) use container::image_to_provide;
pub(crate) use lifecycle::supervise;
pub(crate) use replica::{Replica, ShutdownTokens};
pub(crate) use shared::SupervisorsShared;
pub(crate) use template::Templates;
