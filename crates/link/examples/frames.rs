//! Prints one frame of each kind, as a line with the kind and the bytes in hexadecimal.
//!
//! `tests/releases/add.py` stores the output of each release, and `tests/released_frames.rs` compares it with
//! these values. They must therefore not change while a release uses the current link version.

use std::io::{self, Write as _};
use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;
use mosec_link::frame::{DEFAULT_MAX_BODY_BYTES, Frame, FrameBuffer};
use mosec_link::{AffinityKey, Batch, Demand, Disposition, Item, ItemResponse, Payload, Room, Window};
use mosec_types::spec::RouteIndex;
use mosec_types::{
    ErrorCode, Incarnation, NodeId, RequestId, Revision, Span, SpanKind, StageIndex, StageKey,
};

// The bytes of each number differ, so that a change of its position, size or byte order changes the frame.
const BATCH: u64 = 0x0102_0304_0506_0708;
const STAGE: StageKey = StageKey {
    revision: Revision(0x1112_1314_1516_1718),
    stage: StageIndex(0x191a),
};

// Listed by name, so that the frames also record the number of each one.
const CODES: [ErrorCode; 27] = [
    ErrorCode::Ok,
    ErrorCode::BadRequest,
    ErrorCode::Validation,
    ErrorCode::Worker,
    ErrorCode::Inference,
    ErrorCode::ForwardTimeout,
    ErrorCode::DeadlineExceeded,
    ErrorCode::QueueFull,
    ErrorCode::NoReplica,
    ErrorCode::Draining,
    ErrorCode::ReplicaLost,
    ErrorCode::WorkerCrashed,
    ErrorCode::UnknownRoute,
    ErrorCode::MethodNotAllowed,
    ErrorCode::BodyTooLarge,
    ErrorCode::BodyUnreadable,
    ErrorCode::Cancelled,
    ErrorCode::Internal,
    ErrorCode::UnknownStage,
    ErrorCode::ArenaFull,
    ErrorCode::BodyMemory,
    ErrorCode::UnsupportedCoding,
    ErrorCode::Response,
    ErrorCode::InvalidKey,
    ErrorCode::KeyRateLimit,
    ErrorCode::KeyParallelLimit,
    ErrorCode::UploadLimit,
];
const SPAN_KINDS: [SpanKind; 7] = [
    SpanKind::Gateway,
    SpanKind::Queue,
    SpanKind::Link,
    SpanKind::Agent,
    SpanKind::Shm,
    SpanKind::Worker,
    SpanKind::Batch,
];

/// Returns one frame of each kind. New kinds come last.
pub(crate) fn samples() -> Vec<Frame> {
    vec![
        Frame::Batch(Batch {
            number: BATCH,
            part: None,
            is_movable: false,
            stage: STAGE,
            items: items(),
        }),
        Frame::Responses {
            batch: BATCH,
            responses: responses(),
        },
        Frame::Credit { batch: BATCH },
        Frame::Cancel {
            batch: BATCH,
            items: vec![1, 0x2122_2324],
        },
        Frame::Hello {
            node: NodeId::new("node-1").expect("the name is valid"),
            incarnation: Incarnation(0x3132_3334_3536_3738),
        },
        Frame::Window {
            stage: STAGE,
            window: Window {
                replicas: 0x4142_4344,
                limit: 0x4546_4748,
                offer: None,
                is_shared: false,
            },
        },
        Frame::Drain,
        Frame::Heartbeat,
        Frame::Idle { stage: STAGE },
        Frame::Demand {
            stage: STAGE,
            demand: Demand {
                number: BATCH,
                requests: 0x8182_8384,
                last_batch: 0x9192_9394_9596_9798,
                lanes: 0x8586_8788,
                group: std::num::NonZeroU32::new(0xc1c2_c3c4),
                fewest_open: Some(0xd1d2_d3d4),
                waited: Duration::from_micros(0xa1a2_a3a4_a5a6),
                caller: Some(StageIndex(0xb1b2)),
                has_only_jobs: true,
                needs_turns: false,
                needs_answer: true,
            },
        },
        Frame::Room {
            stage: STAGE,
            room: Room {
                requests: Some(0xb1b2_b3b4),
                last_batch: BATCH,
                needs_answer: false,
            },
        },
        Frame::Ping,
    ]
}

fn items() -> Vec<Item> {
    let first = Item {
        id: RequestId(0x5152_5354_5556_5758),
        route: RouteIndex(0x595a),
        remaining: Duration::from_micros(0x6162_6364_6566),
        losses: 2,
        traced: true,
        affinity: NonZeroU32::new(0x7172_7374).map(AffinityKey),
        headers: Bytes::from_static(b"headers"),
        payload: Payload::Bytes(Bytes::from_static(b"first request")),
    };
    let second = Item {
        id: RequestId(9),
        traced: false,
        affinity: None,
        headers: Bytes::new(),
        payload: Payload::Bytes(Bytes::from_static(b"second")),
        ..first.clone()
    };
    vec![first, second]
}

fn responses() -> Vec<ItemResponse> {
    let spans = SPAN_KINDS.map(|kind| Span {
        kind,
        stage: StageIndex(0x8182),
        micros: 0x8384_8586,
    });
    let response = |(item, code)| ItemResponse {
        item,
        code,
        disposition: match code {
            ErrorCode::Draining => Disposition::Rejected { losses: 3 },
            ErrorCode::ReplicaLost => Disposition::Lost { losses: 4 },
            _ => Disposition::Final,
        },
        last: code != ErrorCode::Ok,
        payload: format!("response {item}").into(),
        spans: if item == 0 { spans.to_vec() } else { Vec::new() },
    };
    (0..).zip(CODES).map(response).collect()
}

/// Returns the header and the body of a frame.
pub(crate) fn encode(frame: &Frame) -> Vec<u8> {
    let body_bytes = frame.body_bytes(DEFAULT_MAX_BODY_BYTES);
    let mut buffer = FrameBuffer::contiguous();
    frame.encode(body_bytes.expect("the frame is valid"), &mut buffer);
    buffer.into_chunks().concat()
}

fn main() -> io::Result<()> {
    for frame in samples() {
        let hex = hex::encode(encode(&frame));
        writeln!(io::stdout(), "{:?} {hex}", frame.kind())?;
    }
    Ok(())
}
