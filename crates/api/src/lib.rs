//! The control plane's protobuf API: generated code, conversions to the shared types, and a client.
//!
//! Gateways, agents and `mosectl` use [`ControlClient`]. The control plane implements the services in
//! [`proto`] and [`raft`].

mod call;
mod calls;
mod checksum;
mod client;
mod convert;
pub mod endpoint;
mod heartbeat;
mod join;
mod renew;
mod topology_cache;
mod watch;

pub use call::{Call, Service};
pub use calls::backup::BackupStream;
pub use calls::bundles::{BUNDLE_CALL_TIMEOUT, BUNDLE_TIMEOUT, bundle_chunks, collect_bundle};
pub use calls::credentials::{LIMITED_ROLE_REMARK, NEVER_MS, TokenSpec};
pub use calls::logs::{LogRequest, MAX_CHUNK_BYTES, MAX_POSITIONS};
pub use calls::reports::{GatewayAck, GatewayReport};
pub use calls::secrets::MAX_SECRET_BYTES;
pub use checksum::{RunningChecksum, topology_checksum};
pub use client::{ClientConfig, ControlClient, ControlError, is_revoked, with_cause};
pub use convert::{ConvertError, has_lost_args, lost_setting};
pub use endpoint::{EndpointError, host_of, parse_address, port_of, reachable_address};
pub use heartbeat::{HeartbeatError, Heartbeats, PeerExchange, Preparations, Registration};
pub use join::{JOIN_ATTEMPT_TIMEOUT, JoinError, JoinTarget, load_or_join, load_or_join_with_progress};
pub use renew::renew_periodically;
pub use topology_cache::{TopologyCache, TopologyCacheError};

/// Generated from `proto/control.proto`.
#[allow(clippy::all, unreachable_pub)]
pub mod proto {
    tonic::include_proto!("mosec.control.v1");
}

/// Generated from `proto/raft.proto`.
#[allow(clippy::all, unreachable_pub)]
pub mod raft {
    tonic::include_proto!("mosec.raft.v1");
}

/// Paths of all methods of the services in [`proto`] and [`raft`], such as `/mosec.control.v1.ControlPlane/Deploy`.
pub const METHOD_PATHS: &[&str] = include!(concat!(env!("OUT_DIR"), "/method_paths.rs"));
/// Application protocol that TLS negotiates on the control plane's port.
pub const ALPN: &[u8] = b"h2";

/// Metadata key in errors of members that are not the leader. The value is the leader's `host:port`.
pub const LEADER_KEY: &str = "mosec-leader";
/// Metadata key in forwarded calls. The value is the number of the member that forwarded the call. Calls are forwarded
/// only once, to prevent loops.
pub const FORWARDED_KEY: &str = "mosec-forwarded-by";
/// Metadata key in the errors for callers whose identity is revoked.
pub const REVOKED_KEY: &str = "mosec-revoked";
/// Maximum size of a message. Enough for a topology with ten thousand replicas, or the tracebacks of a
/// thousand workers.
pub const MAX_MESSAGE_BYTES: usize = 16 * 1024 * 1024;
