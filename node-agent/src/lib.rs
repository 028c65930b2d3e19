//! Runs the Python workers of a node, sends batches to them, and delivers their results.
//!
//! - [`cluster`] connects the [`agent`] with the control plane. An embedded server runs its [`tasks`] without it.
//! - [`upstream`] has one task for the link of each upstream, and passes batches to the [`pool`] of their stage.
//! - [`reconcile`] starts and stops replicas according to the topology. Each replica has a [`supervisor`] task, which runs
//!   one worker process at a time.
//! - [`calls`] has one task for each worker that calls other stages, and turns its calls into requests.
//! - [`gpus`] finds the GPUs that the node may use, notices their loss, and checks whether a replica uses them.
//! - [`logs`] stores the logs of workers, and sends them to the control plane on request.
//! - [`host`] measures and limits what workers use of the machine.
//!
//! [`mosec_provision`] has the code, packages, model files, secrets and sandboxes of replicas.
//! [`mosec_failures::outliers`] decides which replicas of a pool get no requests, because they fail or are slow.

mod agent;
mod calls;
pub mod cli;
mod cluster;
mod config;
pub mod gpus;
pub mod host;
mod logs;
mod metrics;
mod old_names;
mod pool;
mod reconcile;
mod status;
mod supervisor;
mod tasks;
#[cfg(test)]
mod tests;
mod upstream;

// Only `main.rs` needs this crate. `cargo test` does not build that file, and would report an unused dependency.
use mosec_commit as _;

pub use agent::Agent;
pub use cluster::describe::describe_metrics;
pub use cluster::service::{AgentOptions, Service};
pub use config::Config;
pub use host::claim::HostResources;
pub use logs::LogLimits;
pub use pool::credit_windows::Upstream;
pub use upstream::server::serve_link;
