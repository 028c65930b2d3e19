//! The errors and statistics of a link.

use std::time::Duration;

/// Reason for the end of a link.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LinkError {
    #[error("cannot connect to {peer}: {reason}")]
    Connect { peer: String, reason: String },
    #[error("connection lost: {0}")]
    Lost(String),
    #[error("no message from the peer for {0:?}")]
    Silent(Duration),
    #[error("peer violated the protocol: {0}")]
    Protocol(#[from] crate::frame::FrameError),
    #[error("link is closed")]
    Closed,
}

impl LinkError {
    /// Returns the value of the metric label `reason`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Connect { .. } => "connect",
            Self::Lost(_) => "lost",
            Self::Silent(_) => "silent",
            Self::Protocol(_) => "protocol",
            Self::Closed => "closed",
        }
    }
}

/// Transport statistics of one link, as measured by the upstream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// Whether the link has a TCP connection for large frames. The packets and datagrams below are those of QUIC.
    pub has_tcp: bool,
    /// Whether a TCP connection carries the packets, because UDP does not reach the agent.
    pub is_tcp_only: bool,
    /// Current estimate of the round-trip time.
    pub round_trip: Duration,
    /// Bytes that may be in flight without an acknowledgement.
    pub congestion_window_bytes: u64,
    pub sent_packets: u64,
    pub lost_packets: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub sent_datagrams: u64,
    /// System calls that sent the datagrams. One call can send several.
    pub send_calls: u64,
}
