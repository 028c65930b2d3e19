//! Creates both sides of a channel in one process.

use bytes::Bytes;
use mosec_shm_ring::{
    AgentChannel, Arena, ArenaConfig, Batch, ChannelConfig, ItemPayload, OnAgentExit, Payload, RequestItem,
    Response, ShmBackend, ShmConfig, WorkerChannel,
};
use mosec_types::Generation;

/// Start of the names of segments.
pub const PREFIX: &str = "mosec-channel-test";

pub fn arena_of(backend: ShmBackend, initial_bytes: usize, max_bytes: usize) -> Arena {
    let prefix = PREFIX.to_owned();
    let config = ArenaConfig {
        initial_bytes,
        max_bytes,
        shm: ShmConfig { backend, prefix },
    };
    Arena::new(config).expect("memory")
}

/// Returns both sides of a channel after `Hello`.
pub fn connect(arena: &Arena, config: &ChannelConfig) -> (AgentChannel, WorkerChannel) {
    let (agent, fd) = AgentChannel::create(arena, Generation(7), config).expect("a channel");
    agent.send_hello(r#"{"stage":"a"}"#).expect("hello");
    let (worker, spec) = WorkerChannel::attach(fd, OnAgentExit::Report).expect("attach");
    assert_eq!(spec, r#"{"stage":"a"}"#);
    assert_eq!(worker.generation(), Generation(7));
    (agent, worker)
}

/// Returns an arena of `bytes` bytes, and both sides of a channel that uses it.
pub fn pair(bytes: usize) -> (Arena, AgentChannel, WorkerChannel) {
    let arena = arena_of(ShmBackend::Memfd, bytes, bytes);
    let (agent, worker) = connect(&arena, &ChannelConfig::default());
    (arena, agent, worker)
}

/// Returns an item without a deadline and headers.
pub fn item(payload: &Bytes) -> RequestItem<'_> {
    RequestItem {
        flags: 3,
        deadline_micros: 0,
        request_id: 5,
        headers: b"",
        payload: ItemPayload::Bytes(payload),
    }
}

/// Returns the last response to an item.
pub fn response(item: u32, payload: &[u8]) -> Response<'_> {
    Response {
        item,
        code: 0,
        last: true,
        payload: Payload::Bytes(payload),
    }
}

/// Returns the next batch, which must be in the ring.
pub fn next_batch(worker: &WorkerChannel) -> Batch {
    worker.try_next().expect("a valid ring").expect("a batch")
}
