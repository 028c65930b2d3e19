//! Latency of a request by component, for traces that clients can request.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::StageIndex;

/// The component that a request spent time in. The numbers are part of the wire protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
pub enum SpanKind {
    /// The gateway: reading the request, routing it and writing the response.
    Gateway = 0,
    /// The wait for a busy replica: in the queue of a stage or node, or behind another batch in a ring.
    Queue = 1,
    /// The network between two hosts: the round trip without the time that the remote host reports.
    Link = 2,
    /// The node agent.
    Agent = 3,
    /// The shared-memory rings between agent and worker, in both directions.
    Shm = 4,
    /// The Python worker: decoding, `forward` and encoding.
    Worker = 5,
    /// The queue of a stage, while a replica is free and the request's batch waits for more requests.
    Batch = 6,
}

impl SpanKind {
    pub const ALL: [Self; 7] = [
        Self::Gateway,
        Self::Queue,
        Self::Link,
        Self::Agent,
        Self::Shm,
        Self::Worker,
        Self::Batch,
    ];

    /// Returns the number that is sent to peers.
    pub fn to_wire(self) -> u8 {
        self as u8
    }

    pub fn from_wire(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Queue => "queue",
            Self::Link => "link",
            Self::Agent => "agent",
            Self::Shm => "shm",
            Self::Worker => "worker",
            Self::Batch => "batch",
        }
    }
}

/// Time that a request spent in one component for one stage.
///
/// The spans of a response do not overlap, so their sum is the total latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub kind: SpanKind,
    pub stage: StageIndex,
    /// Duration in microseconds.
    pub micros: u32,
}

impl Span {
    /// Creates a span. The maximum is 71 minutes, and longer times are cut to it.
    pub fn new(kind: SpanKind, stage: StageIndex, time: Duration) -> Self {
        Self {
            kind,
            stage,
            micros: u32::try_from(time.as_micros()).unwrap_or(u32::MAX),
        }
    }

    /// Creates a span for the part of `total` that is not in `others`.
    pub fn of_rest(kind: SpanKind, stage: StageIndex, total: Duration, others: &[Self]) -> Self {
        let mut span = Self::new(kind, stage, total);
        for other in others {
            span.micros = span.micros.saturating_sub(other.micros);
        }
        span
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_of_a_time_is_never_negative() {
        let stage = StageIndex(1);
        let other = |micros| Span::new(SpanKind::Worker, stage, Duration::from_micros(micros));
        let total = Duration::from_micros(10);
        for (others, expected) in [
            (&[][..], 10),
            (&[other(3), other(4)], 3),
            (&[other(3), other(8)], 0),
            (&[other(u64::MAX), other(1)], 0),
        ] {
            let rest = Span::of_rest(SpanKind::Agent, stage, total, others);
            assert_eq!(
                (rest.kind, rest.stage, rest.micros),
                (SpanKind::Agent, stage, expected)
            );
        }
    }
}
