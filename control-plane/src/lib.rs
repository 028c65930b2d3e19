//! The control plane of a cluster. Stores which revisions of which pipelines should run, and places their
//! replicas on nodes.
//!
//! | Module | Job |
//! |---|---|
//! | [`state`] | The replicated state, and the commands that change it. Pure. |
//! | [`raft`] | Stores and replicates the commands. |
//! | `bundles`, [`backup`] | The deployed code, and copies of it and the state in one file. |
//! | `keyring` | The keys that encrypt the secrets in the state. |
//! | [`comparison`] | Decides whether a deployment would change a pipeline. Pure. |
//! | [`planner`] | Decides where replicas run. Pure. |
//! | [`reports`] | The reports of agents and gateways, in the leader's memory. |
//! | [`reconcile`] | The leader's loop, which compares the state with the reports and proposes commands. |
//! | `metrics` | Metrics and the health check. |
//! | `access`, `api` | The gRPC service for gateways, agents and `mosectl`, and its access rules. |
//! | [`config`], [`server`], [`cli`] | Configure, assemble and run a member. |

mod access;
mod api;
pub mod backup;
mod bundles;
pub mod cli;
pub mod comparison;
pub mod config;
#[cfg(test)]
mod fixtures;
mod keyring;
mod leader;
mod metrics;
mod old_names;
pub mod planner;
pub mod raft;
pub mod reconcile;
pub mod reports;
pub mod server;
pub mod state;

pub use access::cert_issuer::{CertificateIssuer, DEFAULT_CERT_TTL};
pub use bundles::BundleLimits;
pub use bundles::store::StoreError as BundleStoreError;
pub use config::{Config, ConfigError, RaftTiming, Security};
pub use keyring::{KeyFileError, Keyring};
pub use metrics::describe_metrics;
pub use reports::lease::LeaseTiming;
pub use server::{BuildError, ControlPlane, RunError};
