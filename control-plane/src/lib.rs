//! The control plane of a cluster. Stores which revisions of which pipelines should run, and places their
//! replicas on nodes.
//!
//! | Module | Job |
//! |---|---|
//! | [`raft`] | Stores and replicates the commands that change the state. |
//! | `bundles`, [`backup`] | The deployed code, and copies of it and the state in one file. |
//! | `leader` | The leader's memory, and the loop that proposes the decisions of [`mosec_scheduler`]. |
//! | `metrics` | Metrics and the health check. |
//! | `access`, `api` | The gRPC service for gateways, agents and `mosectl`, and its access rules. |
//! | [`config`], [`server`], [`cli`] | Configure, assemble and run a member. |

mod access;
mod api;
pub mod backup;
mod bundles;
pub mod cli;
pub mod config;
mod leader;
mod metrics;
mod old_names;
#[expect(clippy::result_large_err, reason = "openraft's own errors")]
pub mod raft;
pub mod server;

pub use access::cert_issuer::{CertificateIssuer, DEFAULT_CERT_TTL};
pub use bundles::BundleLimits;
pub use bundles::store::StoreError as BundleStoreError;
pub use config::{Config, ConfigError, RaftTiming, Security};
pub use metrics::describe_metrics;
pub use server::{BuildError, ControlPlane, RunError};
