//! Hot path. The replicas that may serve a request. Pure.

use bytes::Bytes;
use mosec_dispatch::{AffinityKey, SessionTarget};
use mosec_types::Revision;

/// The replicas that may serve a request.
pub(super) enum ReplicaChoice {
    Any,
    /// Requests with the same key go to the same replica, unless it is overloaded.
    Preferred(AffinityKey),
    /// Only the replica with a stored response. The headers name it, and the key is a hash of that line.
    Pinned(AffinityKey),
    /// Only the process with a session, which the headers name too.
    Session(Box<SessionBinding>),
}

/// The way to the only process that may get a request.
pub(super) struct SessionBinding {
    pub(super) key: AffinityKey,
    pub(super) node: u32,
    pub(super) revision: Revision,
    /// Set before each attempt.
    pub(super) target: Option<SessionTarget>,
    /// Set if the request may begin a new session after this one is lost.
    pub(super) restart: Option<SessionRestart>,
}

/// The state of a request before it was bound to a session.
pub(super) struct SessionRestart {
    pub(super) key: Option<AffinityKey>,
    pub(super) first_lines: Bytes,
}

impl ReplicaChoice {
    /// Returns the key for links. Nodes look for a pin or a session only in requests that have one.
    #[inline]
    pub(super) fn key(&self) -> Option<AffinityKey> {
        match self {
            Self::Any => None,
            Self::Preferred(key) | Self::Pinned(key) => Some(*key),
            Self::Session(session) => Some(session.key),
        }
    }

    /// Returns whether only one replica can serve the request.
    pub(super) fn is_exact(&self) -> bool {
        matches!(self, Self::Pinned(_) | Self::Session(_))
    }

    #[inline]
    pub(super) fn session(&self) -> Option<&SessionBinding> {
        match self {
            Self::Session(session) => Some(session),
            _ => None,
        }
    }
}

impl From<Option<AffinityKey>> for ReplicaChoice {
    #[inline]
    fn from(key: Option<AffinityKey>) -> Self {
        key.map_or(Self::Any, Self::Preferred)
    }
}
