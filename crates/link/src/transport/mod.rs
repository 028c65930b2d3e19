//! Hot path. Links between processes: a QUIC connection between each upstream and each agent that it sends to, and a TCP
//! connection for the largest frames. If UDP does not reach the agent, a TCP connection carries the packets of QUIC instead.
//!
//! ```text
//! upstream                                                     agent
//! QuicConnector::connect ──> Connection <══ QUIC ══> Connection <── QuicListener::accept
//!                            Batch, Cancel ──>
//!                            <── Hello, Window, Idle, Responses, Credit, Drain, Heartbeat
//! ```
//!
//! Each end has one task that writes frames. The owner of the [`Connection`] reads them.

mod close_code;
mod config;
mod connection;
mod connector;
mod delay_window;
mod delivery;
mod large_frame;
mod listener;
mod loopback;
mod packet_stream;
mod packets;
mod peer_exit;
mod quic_over_tcp;
mod reader;
mod socket;
mod tcp;
mod tcp_fallback;
mod timer;
mod tls_stream;
mod trust;
mod tunnel;

use std::io;

pub use close_code::CloseCode;
pub use config::{ALPN, LinkSettings, ListenerConfig, MAX_INLINE_BYTES, ResetSecret};
pub use connection::{Connection, FrameReceiver, FrameSender, OnWritten, in_memory};
pub use connector::QuicConnector;
pub use delivery::DeliveryCheck;
pub use large_frame::Arenas;
pub use listener::QuicListener;
use mosec_tls::TlsError;
pub use socket::LinkSocket;
pub use tunnel::{IncomingTunnel, LinkTunnel, TunnelListener};

/// Error while a listener or a connector is created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    #[error("cannot set up TLS")]
    Tls(#[from] TlsError),
    #[error("cannot open a UDP socket on {address}")]
    Socket {
        address: std::net::SocketAddr,
        source: io::Error,
    },
    #[error("cannot open a TCP socket on {address}")]
    TcpSocket {
        address: std::net::SocketAddr,
        source: io::Error,
    },
    #[error("invalid transport setting: {0}")]
    Setting(String),
}
