//! The type of all TLS connections of a link, and how their failures are reported.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

/// Time for QUIC to report why the peer has ended the link.
pub(super) const REASON_TIMEOUT: Duration = Duration::from_millis(50);

pub(super) type TlsConnection = TlsStream<TcpStream>;

pub(super) fn describe_failure(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => "TCP connection failed: it has ended unexpectedly".to_owned(),
        _ => format!("TCP connection failed: {error}"),
    }
}
