//! Values that gateways and node agents exchange over a link.
//!
//! The upstream is the process that sends batches: a gateway, or the agent of an earlier stage. The upstream owns each
//! request until it receives a final response.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mosec_shm_ring::Slice;
use mosec_types::spec::RouteIndex;
use mosec_types::{AffinityKey, ErrorCode, RequestId, Span, StageIndex, StageKey};

/// Requests that are sent to one stage together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// Identifies the batch on its connection.
    pub number: u64,
    pub stage: StageKey,
    pub items: Vec<Item>,
    /// Only set if the node has made an [`Offer`].
    pub part: Option<PartialBatch>,
    /// Whether the node may return long lists that would wait behind others (ADR 67). Never set for a part.
    pub is_movable: bool,
}

/// Marks requests that are sent early, so that the node can fill a batch with those of other upstreams (ADR 68).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartialBatch {
    /// Time for which the requests may still wait, from 0 to [`PartialBatch::MAX_WAIT`].
    pub wait: u16,
    /// Whether the node should return the requests if it has no idle worker, because the upstream has other nodes.
    pub is_returnable: bool,
}

impl PartialBatch {
    /// The value of `wait` that stands for the stage's `max_wait`.
    pub const MAX_WAIT: u16 = (1 << 14) - 1;
}

/// The state of a node that accepts [parts](PartialBatch) for a stage, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Offer {
    /// An idle worker waits for the rest of a batch.
    Collecting,
    /// A worker may be idle.
    Open,
    /// The node would return the parts that are returnable.
    Busy,
}

/// One request of a batch. Responses refer to it by its position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    pub id: RequestId,
    pub route: RouteIndex,
    /// Time until the request's deadline when the batch was sent. It is relative, because hosts have different clocks.
    pub remaining: Duration,
    /// Number of replicas of this stage that failed while they had this request.
    pub losses: u8,
    /// Whether the response should contain spans.
    pub traced: bool,
    pub affinity: Option<AffinityKey>,
    /// Headers of the client's request that stages of the route use, as lines `name:value` that end with a line feed. Names
    /// are in lower case, and values are unchanged.
    pub headers: Bytes,
    pub payload: Payload,
}

/// Bytes of a request or a response, in this process or in the shared memory of the node.
#[derive(Debug, Clone)]
pub enum Payload {
    Bytes(Bytes),
    /// The result of a previous stage, where its worker wrote it, or a large payload that arrived over a link.
    Slice(Slice),
    /// A large body outside of memory. It exists only in gateways of clusters, and is never part of a frame (ADR 87).
    File(Arc<dyn PayloadFile>),
}

/// The source of a [`Payload::File`].
pub trait PayloadFile: std::fmt::Debug + Send + Sync {
    fn size(&self) -> usize;

    /// Returns at least one byte. `offset` is 0 or the end of an earlier piece, and less than the size.
    fn read(self: Arc<Self>, offset: usize) -> BoxFuture<'static, std::io::Result<Bytes>>;
}

impl Payload {
    pub fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Slice(slice) => slice.len(),
            Self::File(file) => file.size(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the bytes, unless they are in a file. Copies them if they are in shared memory.
    pub fn in_memory(&self) -> Option<Bytes> {
        match self {
            Self::Bytes(bytes) => Some(bytes.clone()),
            Self::Slice(slice) => Some(slice.to_bytes()),
            Self::File(_) => None,
        }
    }

    /// Same as [`Self::in_memory`], for a payload that cannot be a file.
    ///
    /// # Panics
    ///
    /// Panics for a file, which must be read in pieces. Code only gets one if it has asked for it.
    pub fn to_bytes(&self) -> Bytes {
        self.in_memory().expect("a file must be read in pieces")
    }
}

/// Compares the bytes in memory. A file is only equal to its clones.
impl PartialEq for Payload {
    fn eq(&self, other: &Self) -> bool {
        if let (Self::File(own), Self::File(other)) = (self, other) {
            return Arc::ptr_eq(own, other);
        }
        self.in_memory() == other.in_memory()
    }
}

impl Eq for Payload {}

/// Whether a response is final, or the upstream has to decide about another attempt.
///
/// `losses` is [`Item::losses`], plus the number of failures after which the agent itself has retried the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Disposition {
    #[default]
    Final,
    /// The stage has not started the request.
    Rejected { losses: u8 },
    /// A replica failed while it had the request. `losses` does not include this failure.
    Lost { losses: u8 },
    /// Another upstream has taken the place. Only sent if the window [is shared](Window::is_shared).
    NoPlace { losses: u8 },
}

/// Response to one request of a batch, or one event of its stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemResponse {
    /// Position of the request in its batch.
    pub item: u32,
    pub code: ErrorCode,
    pub disposition: Disposition,
    /// False for an event of a stream. Further events or the response follow.
    pub last: bool,
    /// The result, or the text of the error.
    pub payload: Bytes,
    /// Durations of the steps in the agent and its workers. Empty unless the request is traced.
    pub spans: Vec<Span>,
}

/// Limit for the batches that one upstream may have in flight to one stage of a node.
///
/// A new window replaces the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Window {
    /// The ready replicas of the node. Batches beyond this number wait at the node.
    pub replicas: u32,
    /// Maximum number of batches in flight. Each of them uses one credit.
    pub limit: u32,
    /// `None` if the node accepts no parts.
    pub offer: Option<Offer>,
    /// Whether a batch also needs a free place, because several upstreams use these replicas (ADR 96).
    pub is_shared: bool,
}

/// The requests that wait at an upstream for a place of a shared window. It replaces those with a lower number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Demand {
    /// Batches and demands of one process are numbered in the order in which it decides on them.
    pub number: u64,
    pub requests: u32,
    /// The number of the last batch that may still be on its way to the node, or 0.
    pub last_batch: u64,
    /// Number of API keys and callers among the requests. If upstreams take turns, each of them counts as one.
    pub lanes: u32,
    /// A hash of these keys and callers. Upstreams with the same one divide their turns by the lengths of their queues.
    pub group: Option<NonZeroU32>,
    /// With `fair_keys`, the fewest open requests that one of the waiting keys has at this upstream. Below `u32::MAX`.
    pub fewest_open: Option<u32>,
    /// Time for which the oldest request has waited.
    pub waited: Duration,
    /// The stage that has made this request, if it is a call. Upstreams with different callers take turns.
    pub caller: Option<StageIndex>,
    pub has_only_jobs: bool,
    /// Whether the node should serve its upstreams in turns, because the age of these requests would starve the others.
    pub needs_turns: bool,
    /// Whether the node must respond with a [`Room`], even if it has none.
    pub needs_answer: bool,
}

/// The free places of a shared window that one upstream may use. It replaces the previous value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Room {
    /// Number of requests that would start at once. `None` if the node stops informing this upstream.
    pub requests: Option<u32>,
    /// The number of the last batch that the node has counted. Later ones use up `requests`.
    pub last_batch: u64,
    /// Whether the upstream must respond with its [`Demand`], because places are or were reserved for it.
    pub needs_answer: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct OneByte;

    impl PayloadFile for OneByte {
        fn size(&self) -> usize {
            1
        }

        fn read(self: Arc<Self>, _offset: usize) -> BoxFuture<'static, std::io::Result<Bytes>> {
            Box::pin(async { Ok(Bytes::from_static(b"a")) })
        }
    }

    #[test]
    fn a_file_is_only_equal_to_its_clones() {
        let file = Payload::File(Arc::new(OneByte));
        assert_eq!(file, file.clone());
        assert_ne!(file, Payload::File(Arc::new(OneByte)));
        assert_ne!(file, Payload::Bytes(Bytes::new()));
    }

    #[test]
    #[should_panic(expected = "a file must be read in pieces")]
    fn a_file_never_passes_for_an_empty_payload() {
        Payload::File(Arc::new(OneByte)).to_bytes();
    }
}
