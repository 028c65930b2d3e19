//! Shared memory between a node agent and its Python workers.
//!
//! Payloads are in an [`Arena`] that all workers of a node share, and only the agent allocates memory in it. In
//! addition, each worker has its own channel: two rings of 64-byte descriptors, a doorbell for each direction that
//! wakes the other side, and a control socket. The socket transfers file descriptors, and closes when the other process
//! ends. The agent uses [`AgentChannel`], and the worker uses [`WorkerChannel`].
//!
//! Shared memory contains no locks. Everything that is read from it is checked before use.
#![allow(unsafe_code)]
#![deny(unsafe_op_in_unsafe_fn)]
#![cfg_attr(loom, allow(dead_code))] // the loom tests use only the ring

mod descriptor;
mod ring;
mod turn;

#[cfg(not(loom))]
mod agent;
#[cfg(not(loom))]
mod arena;
#[cfg(not(loom))]
mod channel;
#[cfg(not(loom))]
mod family;
#[cfg(not(loom))]
mod inherit;
#[cfg(not(loom))]
mod segment;
#[cfg(not(loom))]
mod worker;

#[cfg(not(loom))]
pub use mosec_os::{
    clock::{now_micros, now_nanos},
    doorbell::WaitResult,
};

pub use self::descriptor::{
    ITEM_ALONE, ITEM_EGRESS, ITEM_INGRESS, ITEM_KEY_NAME, ITEM_LATE, ITEM_MOVABLE, ITEM_ROUTE_SHIFT,
};
pub use self::ring::CorruptRing;
pub use self::turn::TurnReport;
#[cfg(not(loom))]
pub use self::{
    agent::{
        AgentChannel, BatchResponse, ChannelConfig, ChannelError, CreateError, ItemPayload, PreparedBatch,
        ProtocolViolation, RequestItem, ResponseItem, SubmitError, WorkerEvent,
    },
    arena::{Arena, ArenaConfig, ArenaFull, ArenaStats, Extent, Slice},
    channel::{METRICS_SOCKET_VARIABLE, SOCKET_DIR_VARIABLE, control::ControlError, readable::Readable},
    family::Family,
    inherit::{inherit, inherit_nothing},
    segment::{OutOfBounds, SegmentError, ShmBackend, ShmConfig, remove_stale_segments},
    worker::{
        AttachError, Batch, BatchItem, Next, OnAgentExit, Payload, PendingResponses, Progress, RespondError,
        Response, SkippedItems, View, Watch, WorkerChannel, WorkerError,
    },
};
