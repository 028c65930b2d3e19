//! Runs the Python workers of a node, sends batches to them, and delivers their results.
//!
//! - [`cluster`] connects the [`agent`] with the control plane. An embedded server runs its [`tasks`] without it.
//! - [`upstream`] has one task for the link of each upstream, and passes batches to the [`pool`] of their stage.
//! - [`reconcile`] starts and stops replicas according to the topology. Each replica has a [`supervisor`] task, which runs
//!   one worker process at a time.
//! - [`outliers`] decides which replicas of a pool get no requests, because they fail or are slow.
//! - [`calls`] has one task for each worker that calls other stages, and turns its calls into requests.
//! - [`code`] provides the bundles and Python environments in which workers run.
//! - [`model_files`] downloads and verifies the models that stages list.
//! - [`gpus`] finds the GPUs that the node may use, and notices their loss.
//! - [`isolation`] keeps workers and installers away from the files of the agent and of other pipelines.
//! - [`secrets`] gives workers and installers their secrets, and masks them in all output.
//! - [`logs`] stores the logs of workers, and sends them to the control plane on request.
//! - [`host`] measures and limits what workers use of the machine.

mod agent;
mod calls;
pub mod cli;
mod cluster;
mod code;
mod config;
pub mod gpus;
pub mod host;
mod isolation;
mod logs;
mod metrics;
mod model_files;
mod old_names;
mod outliers;
mod pool;
mod reconcile;
mod secrets;
mod status;
mod supervisor;
mod tasks;
#[cfg(test)]
mod tests;
mod upstream;

pub use agent::Agent;
pub use cluster::describe::describe_metrics;
pub use cluster::service::{Options, Service};
pub use code::{RequirementInputs, Requirements};
pub use config::Config;
pub use host::claim::HostResources;
pub use host::inherited_env::{InheritedEnv, KEYS_VARIABLE};
pub use isolation::Isolation;
pub use logs::LogLimits;
pub use model_files::{
    Pinned, allows_other_downloads, cache_warnings, find_pin, local_dir, model_dir_variable, path_warning,
};
pub use pool::credit_windows::Upstream;
pub use secrets::{Mask, mask_of_this_worker};
pub use upstream::server::serve_link;
