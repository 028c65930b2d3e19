//! Reasons for closing a connection, and the errors that they cause at the other end.

use quinn::{Connection, ConnectionError, VarInt};

use crate::status::LinkError;

/// Reason for closing a connection. The numbers are part of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum CloseCode {
    /// The link is no longer needed.
    Closed = 0,
    /// The agent stops.
    Draining = 2,
    /// The peer violated the protocol.
    Protocol = 3,
    /// The peer has sent nothing for too long.
    Silent = 4,
    /// A part of the link has failed, such as its TCP connection.
    Interrupted = 5,
}

impl CloseCode {
    const ALL: [Self; 5] = [
        Self::Closed,
        Self::Draining,
        Self::Protocol,
        Self::Silent,
        Self::Interrupted,
    ];

    pub fn from_wire(code: VarInt) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|known| *known as u64 == code.into_inner())
    }

    pub fn to_wire(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::Draining => "draining",
            Self::Protocol => "protocol",
            Self::Silent => "silent",
            Self::Interrupted => "interrupted",
        }
    }
}

/// Closes a connection, unless it has already ended. Closing it again would make quinn forget why it ended.
pub(super) fn close(connection: &Connection, code: CloseCode) {
    close_with_reason(connection, code, "");
}

/// Like [`close`], with a text for the log of the peer.
pub(super) fn close_with_reason(connection: &Connection, code: CloseCode, reason: &str) {
    if connection.close_reason().is_none() {
        connection.close(code.to_wire(), reason.as_bytes());
    }
}

/// Converts the reason for the end of a connection into an error of its link.
pub(super) fn link_error(reason: &ConnectionError) -> LinkError {
    match reason {
        ConnectionError::LocallyClosed => LinkError::Closed,
        ConnectionError::ApplicationClosed(close) => {
            LinkError::Lost(match CloseCode::from_wire(close.error_code) {
                Some(CloseCode::Closed) => "closed by the peer".into(),
                Some(code) if !close.reason.is_empty() => {
                    let reason = String::from_utf8_lossy(&close.reason);
                    format!("closed by the peer: {}: {}", code.name(), reason.escape_debug())
                }
                Some(code) => format!("closed by the peer: {}", code.name()),
                None => "closed by the peer: unknown code".into(),
            })
        }
        // A stateless reset: the process that uses the address now does not know the connection.
        ConnectionError::Reset => LinkError::Lost("the peer has restarted".into()),
        ConnectionError::TimedOut => LinkError::Lost("no packet arrived in time".into()),
        other => LinkError::Lost(other.to_string()),
    }
}
