//! The parts of a channel that both sides use: its [`control`] socket, and the [`layout`] of its rings.

pub(crate) mod control;
pub(crate) mod layout;
pub(crate) mod readable;

/// Version of the protocol between agent and worker: memory layouts, descriptors and control messages.
pub(crate) const PROTOCOL_VERSION: u32 = 3;

/// Limits of the number of slots in a ring. The minimum leaves space for a batch and a `Grant`, and the maximum keeps
/// the segment small.
pub(crate) const RING_SLOTS: std::ops::RangeInclusive<u32> = 4..=4096;

/// Environment variable with the path of a directory that a worker may create for its sockets. The agent deletes the directory
/// when the worker has ended. If the agent ends first, the worker deletes it.
pub const SOCKET_DIR_VARIABLE: &str = "MOSEC_WORKER_SOCKET_DIR";

/// Environment variable with the path or the abstract name of the socket for a worker's metrics. A path is deleted like
/// the directory of [`SOCKET_DIR_VARIABLE`].
pub const METRICS_SOCKET_VARIABLE: &str = "MOSEC_WORKER_METRICS_SOCKET";
