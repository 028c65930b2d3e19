//! The control plane's protobuf API: generated code, conversions to the shared types, and a client.
//!
//! Gateways, agents and `mosectl` use [`ControlClient`]. The control plane implements the services in
//! [`proto`] and [`raft`].

pub mod call;
mod calls;
mod checksum;
mod client;
mod constants;
mod convert;
pub mod endpoint;
mod generated;
mod heartbeat;
mod join;
mod renew;
mod topology_cache;
mod watch;

pub use call::{Call, Service, streaming_client};
pub use calls::backup::BackupStream;
pub use calls::bundles::{BUNDLE_CALL_TIMEOUT, BUNDLE_TIMEOUT, bundle_chunks, collect_bundle};
pub use calls::credentials::{LIMITED_ROLE_REMARK, NEVER_MS, TokenSpec};
pub use calls::logs::{LogRequest, MAX_CHUNK_BYTES, MAX_POSITIONS};
pub use calls::reports::{GatewayAck, GatewayReport};
pub use calls::secrets::MAX_SECRET_BYTES;
pub use checksum::{RunningChecksum, topology_checksum};
pub use client::{ClientConfig, ControlClient, ControlError, is_revoked, with_cause};
pub use constants::{ALPN, FORWARDED_KEY, LEADER_KEY, MAX_MESSAGE_BYTES, REVOKED_KEY};
pub use convert::{ConvertError, has_lost_args, lost_setting};
pub use endpoint::{EndpointError, host_of, parse_address, port_of, reachable_address};
pub use generated::{METHOD_PATHS, proto, raft};
pub use heartbeat::{HeartbeatError, Heartbeats, PeerExchange, Preparations, Registration};
pub use join::{JOIN_ATTEMPT_TIMEOUT, JoinError, JoinTarget, load_or_join, load_or_join_with_progress};
pub use renew::{IdentitySource, renew_periodically};
pub use topology_cache::{TopologyCache, TopologyCacheError};
