//! The control plane of a cluster. Stores which revisions of which pipelines should run, and places their
//! replicas on nodes.
//!
//! [`state`] is the replicated state, and [`raft`] replicates it. On the leader, [`planner`] and
//! [`reconcile`] decide what must change. `bundles` stores the deployed code outside the Raft log. `relay`
//! passes on worker logs. [`api`](mod@api) is the gRPC service for gateways, agents and `mosectl`. [`server`]
//! assembles all parts.

mod access;
mod api;
pub mod backup;
mod bundles;
pub mod cli;
pub mod config;
#[cfg(test)]
mod fixtures;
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
pub use metrics::describe_metrics;
pub use reports::lease::LeaseTiming;
pub use server::{BuildError, ControlPlane, RunError};
