//! API calls with which agents and gateways report to the leader.

pub(crate) mod heartbeat;
pub(crate) mod traffic;
pub(crate) mod waiting_keys;
