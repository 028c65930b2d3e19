//! Shared memory between a node agent and its Python workers. Contains the workspace's `unsafe` code, except for the
//! buffer in `python-worker/src/channel/view.rs`.
//!
//! Payloads are in an [`Arena`] that all workers of a node share, and only the agent allocates memory in it. In
//! addition, each worker has its own channel: two rings of 64-byte descriptors, an eventfd for each direction that
//! wakes the other side, and a control socket. The socket transfers file descriptors, and closes when the other process
//! ends. The agent uses [`AgentChannel`], and the worker uses [`WorkerChannel`].
//!
//! Shared memory contains no locks. Everything that is read from it is checked before use.
#![allow(unsafe_code)]
#![deny(unsafe_op_in_unsafe_fn)]
#![cfg_attr(loom, allow(dead_code))] // the loom tests use only the ring

mod descriptor;
mod ring;
mod sync;

#[cfg(not(loom))]
mod agent;
#[cfg(not(loom))]
mod arena;
#[cfg(not(loom))]
mod buddy;
#[cfg(not(loom))]
mod clock;
#[cfg(not(loom))]
mod control;
#[cfg(not(loom))]
mod doorbell;
#[cfg(not(loom))]
mod family;
#[cfg(not(loom))]
mod layout;
#[cfg(not(loom))]
mod readable;
#[cfg(not(loom))]
mod segment;
#[cfg(not(loom))]
mod worker;

pub use self::ring::CorruptRing;
#[cfg(not(loom))]
pub use self::{
    agent::{
        AgentChannel, BatchResponse, ChannelConfig, ChannelError, CreateError, ItemPayload, PreparedBatch,
        ProtocolViolation, RequestItem, ResponseItem, SubmitError, WorkerEvent,
    },
    arena::{Arena, ArenaConfig, ArenaFull, ArenaStats, Extent, Slice},
    clock::{now_micros, now_nanos},
    control::ControlError,
    doorbell::WaitResult,
    family::Family,
    readable::Readable,
    segment::{OutOfBounds, SegmentError, ShmBackend, ShmConfig, remove_stale_segments},
    worker::{
        AttachError, Batch, BatchItem, Next, OnAgentExit, Payload, PendingResponses, Progress, RespondError,
        Response, SkippedItems, View, Watch, WorkerChannel, WorkerError,
    },
};

/// Version of the protocol between agent and worker: memory layouts, descriptors and control messages.
pub const PROTOCOL_VERSION: u32 = 3;

/// Flag of an item that comes directly from a client. The worker decodes it with `deserialize`.
pub const ITEM_INGRESS: u32 = 1;
/// Flag of an item whose response goes directly to a client. The worker encodes the response with `serialize`.
pub const ITEM_EGRESS: u32 = 2;

/// Environment variable with the path of a directory that a worker may create for its sockets. The agent deletes the directory
/// when the worker has ended. If the agent ends first, the worker deletes it.
pub const SOCKET_DIR_VARIABLE: &str = "MOSEC_WORKER_SOCKET_DIR";
