//! System tests with real processes on loopback.

mod backup;
mod broken_hosts;
mod bundles;
mod certificates;
mod client_disconnects;
mod control_plane_outage;
mod embedded;
mod engines;
mod error_messages;
mod exclusive_resources;
mod faults;
mod file_permissions;
mod fixtures;
mod gateways;
mod generators;
mod invalid_deployments;
mod keys;
mod leader_crash;
mod logs;
mod lost_disk;
mod member_replacement;
mod memory;
mod metrics;
mod retries;
mod rollout;
mod security;
#[path = "../skips/skip.rs"]
mod skip;
mod soak;
mod streams;
mod unreachable_nodes;
mod updates;
mod worker_replacement;
mod worker_responses;
