//! Connected links, and frames to send over them.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use mosec_link::frame::Frame;
use mosec_link::transport::{
    Connection, FrameReceiver, LinkSettings, ListenerConfig, QuicConnector, QuicListener, in_memory,
};
use mosec_link::{Batch, Disposition, Item, ItemResponse, LinkError, Payload};
use mosec_shm_ring::{Arena, ArenaConfig, ShmBackend, ShmConfig};
use mosec_tls::{ClusterCa, Role};
use mosec_types::spec::RouteIndex;
use mosec_types::{
    ErrorCode, Incarnation, NodeId, RequestId, Revision, Span, SpanKind, StageIndex, StageKey,
};

pub(crate) const INCARNATION: Incarnation = Incarnation(7);

/// Both ends of a link.
pub(crate) struct Pair {
    pub(crate) upstream: Connection,
    pub(crate) agent: Connection,
    listener: Option<QuicListener>,
}

impl Pair {
    pub(crate) fn new(upstream: Connection, agent: Connection) -> Self {
        Self {
            upstream,
            agent,
            listener: None,
        }
    }
}

pub(crate) fn memory_pair() -> Pair {
    let (upstream, agent) = in_memory("gateway/edge".parse().unwrap(), "agent/node-1".parse().unwrap());
    Pair::new(upstream, agent)
}

/// Returns shared memory of `bytes` bytes, which does not grow.
pub(crate) fn arena(bytes: usize) -> Arena {
    let shm = ShmConfig {
        backend: ShmBackend::Memfd,
        ..ShmConfig::default()
    };
    Arena::new(ArenaConfig {
        initial_bytes: bytes,
        max_bytes: bytes,
        shm,
    })
    .unwrap()
}

/// Returns a link over QUIC. As in a node agent, the agent's end has an arena.
pub(crate) async fn quic_pair(settings: LinkSettings) -> Pair {
    let ca = ClusterCa::create().unwrap();
    let mut config = ListenerConfig::new(ca.issue(Role::Agent, "node-1").unwrap(), INCARNATION);
    config.settings = settings.clone();
    let listener = QuicListener::bind("127.0.0.1:0".parse().unwrap(), config).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let connector = QuicConnector::new(ca.issue(Role::Gateway, "edge").unwrap(), settings).unwrap();
    let expected = NodeId::new("node-1").unwrap();
    let (upstream, agent) = tokio::join!(connector.connect(&address, Some(&expected)), listener.accept());
    let mut agent = agent.unwrap();
    agent.receiver.use_arena(arena(16 << 20));
    Pair {
        upstream: upstream.unwrap(),
        agent,
        listener: Some(listener),
    }
}

/// Returns a link over QUIC with a TCP connection for large frames.
pub(crate) async fn tcp_pair(mut settings: LinkSettings) -> Pair {
    settings.tcp_on_loopback = true;
    let mut pair = quic_pair(settings).await;
    let listener = pair.listener.take().unwrap();
    // The agent accepts the TCP connection only while it waits for links.
    tokio::spawn(async move { while listener.accept().await.is_some() {} });
    wait_for_tcp(&pair.upstream).await;
    pair
}

pub(crate) async fn wait_for_tcp(upstream: &Connection) {
    while !upstream.sender.stats().unwrap().has_tcp {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Awaits `test`, and panics if it takes longer than 20 seconds.
pub(crate) async fn bounded<T>(test: impl Future<Output = T>) -> T {
    let finished = tokio::time::timeout(Duration::from_secs(20), test).await;
    finished.expect("the test should finish in time")
}

/// Like [`bounded`], for tests that may encrypt hundreds of megabytes. Their duration depends on the free CPU time.
pub(crate) async fn bounded_transfer<T>(test: impl Future<Output = T>) -> T {
    let finished = tokio::time::timeout(Duration::from_secs(120), test).await;
    finished.expect("the transfer should finish in time")
}

/// Returns the next frame, except heartbeats, or `None` if the peer has closed the link.
pub(crate) async fn next_frame(receiver: &mut FrameReceiver) -> Option<Frame> {
    loop {
        match receiver.next().await.unwrap() {
            Some(Frame::Heartbeat) => {}
            frame => return frame,
        }
    }
}

/// Discards frames until the link ends. Returns an error if the peer did not close it.
pub(crate) async fn read_until_end(receiver: &mut FrameReceiver) -> Result<(), LinkError> {
    while receiver.next().await?.is_some() {}
    Ok(())
}

pub(crate) fn stage(index: u16) -> StageKey {
    StageKey {
        revision: Revision(42),
        stage: StageIndex(index),
    }
}

pub(crate) fn batch(number: u64, payloads: impl IntoIterator<Item = Bytes>) -> Frame {
    let item = |(id, payload)| Item {
        id: RequestId(id),
        route: RouteIndex(3),
        remaining: Duration::from_millis(1500),
        losses: 2,
        traced: true,
        affinity: None,
        headers: Bytes::from_static(b"x-user:someone\n"),
        payload: Payload::Bytes(payload),
    };
    Frame::Batch(Batch {
        number,
        part: None,
        is_movable: false,
        stage: stage(1),
        items: (1000..).zip(payloads).map(item).collect(),
    })
}

pub(crate) fn response(item: u32, payload: Bytes) -> ItemResponse {
    let span = Span {
        kind: SpanKind::Worker,
        stage: StageIndex(1),
        micros: 250,
    };
    ItemResponse {
        item,
        code: ErrorCode::Ok,
        disposition: Disposition::Final,
        last: true,
        payload,
        spans: vec![span],
    }
}

pub(crate) fn responses(batch: u64, payloads: impl IntoIterator<Item = Bytes>) -> Frame {
    let responses = (0..).zip(payloads);
    Frame::Responses {
        batch,
        responses: responses.map(|(item, payload)| response(item, payload)).collect(),
    }
}

/// Returns the number of the batch to which a frame belongs.
pub(crate) fn batch_number(frame: &Frame) -> u64 {
    match frame {
        Frame::Batch(batch) => batch.number,
        Frame::Responses { batch, .. } | Frame::Cancel { batch, .. } | Frame::Credit { batch } => *batch,
        _ => panic!("unexpected {frame:?}"),
    }
}

/// Returns bytes that differ for each `seed`. They are cheap to compute, because links time out if a test is busy for long.
pub(crate) fn pattern(seed: u64, len: usize) -> Bytes {
    // The length is a prime, so that parts at a wrong position are detected.
    let block: Vec<u8> = (0..251)
        .map(|index| (seed.wrapping_mul(31) ^ (index * 7)) as u8)
        .collect();
    let mut bytes = block.repeat(len / block.len() + 1);
    bytes.truncate(len);
    Bytes::from(bytes)
}
