//! Stores the Raft log and the snapshots of the state.

pub mod blocking;
pub mod kv;
pub mod log_store;
pub(crate) mod log_writer;
pub mod memory_kv;
pub mod sled_kv;
pub mod snapshot;
pub mod state_machine;
