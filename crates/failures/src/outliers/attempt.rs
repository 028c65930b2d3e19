//! The result of a batch or a connection, as far as it matters for its replica.

use std::time::Duration;

use mosec_types::AffinityKey;
use mosec_types::RequestId;

/// A batch or a connection that has ended.
#[derive(Debug, Clone, Copy)]
pub struct Attempt {
    pub result_kind: ResultKind,
    /// The replica's access level at dispatch.
    pub access: Access,
    /// The duration of the work. Zero if it says nothing about the speed of the replica.
    pub time: Duration,
    pub affinity: Option<AffinityKey>,
}

/// The requests that a replica gets. The pool prefers replicas with a lower level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// The next request, in a batch of its own.
    Trial = 0,
    /// Any request.
    Full = 1,
    /// Requests for which no other replica of the node is free.
    LastChoice = 2,
    /// No request.
    Closed = 3,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureKind {
    Timeout,
    BrokenStream,
    Status(u16),
    Crash,
}

impl FailureKind {
    /// The failure of a [`ResultKind::Refusal`].
    pub(super) const REFUSAL: Self = Self::Status(429);
}

/// The meaning of a response for its replica. If the requests of a batch differ, the variant that is listed last counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResultKind {
    /// For example an error of the client or of a callee.
    Neutral,
    /// The job has failed before. This starts no quarantine, because one bad input would count several times.
    FailedRepeat(RequestId),
    /// An engine has responded with 429. This starts no quarantine, because the engine may only be busy.
    Refusal,
    Failure(FailureKind),
    Success,
    /// Some requests of a batch have succeeded, and others have failed.
    Mixed(FailureKind),
}

impl ResultKind {
    /// Returns the kind of a batch that has requests of both kinds.
    pub fn and(self, other: Self) -> Self {
        match (self.min(other), self.max(other)) {
            (Self::Failure(fault), Self::Success) => Self::Mixed(fault),
            (_, greater) => greater,
        }
    }
}
