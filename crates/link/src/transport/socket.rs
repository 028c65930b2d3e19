//! Sockets of links: UDP sockets with large buffers, and the TCP port of an agent.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Once;

use mosec_os::network::{BUFFER_SETTINGS, usable_buffer_bytes};
use mosec_os::port::Port;
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tracing::warn;

use super::SetupError;

/// With the system's default of 208 KiB, packets are lost when other hosts send large frames.
const BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of attempts to find a port that is free for both UDP and TCP.
const MAX_PORT_ATTEMPTS: usize = 16;

/// Sockets for [`QuicListener`](super::QuicListener), which an agent binds before it has an identity: one for UDP, and one for
/// TCP with the same port.
#[derive(Debug)]
pub struct LinkSocket {
    udp: UdpSocket,
    tcp: Port,
}

impl LinkSocket {
    /// Binds `address`. Port 0 selects any free port.
    pub fn bind(address: SocketAddr) -> Result<Self, SetupError> {
        let mut attempts = 1;
        loop {
            let udp = open(address)?;
            let selected = udp
                .local_addr()
                .map_err(|source| SetupError::Socket { address, source })?;
            match Port::bind(selected) {
                Ok(tcp) => return Ok(Self { udp, tcp }),
                Err(_) if address.port() == 0 && attempts < MAX_PORT_ATTEMPTS => attempts += 1,
                Err(source) => {
                    let address = selected;
                    return Err(SetupError::TcpSocket { address, source });
                }
            }
        }
    }

    /// Returns the address with the selected port.
    pub fn local_addr(&self) -> SocketAddr {
        self.tcp.local_addr()
    }

    pub(super) fn into_sockets(self) -> (UdpSocket, Port) {
        (self.udp, self.tcp)
    }
}

/// Opens a socket at `address`.
pub(super) fn open(address: SocketAddr) -> Result<UdpSocket, SetupError> {
    try_open(address).map_err(|source| SetupError::Socket { address, source })
}

/// Opens a socket on any free port. If the host supports IPv6, the socket can reach both IPv4 and IPv6 peers.
pub(super) fn open_any() -> Result<UdpSocket, SetupError> {
    open((Ipv6Addr::UNSPECIFIED, 0).into()).or_else(|_| open((Ipv4Addr::UNSPECIFIED, 0).into()))
}

fn try_open(address: SocketAddr) -> io::Result<UdpSocket> {
    // All sockets of a process get the same buffers, so one warning is enough.
    static RECEIVE_WARNING: Once = Once::new();
    static SEND_WARNING: Once = Once::new();
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    enlarge_buffer(|bytes| socket.set_recv_buffer_size(bytes))?;
    enlarge_buffer(|bytes| socket.set_send_buffer_size(bytes))?;
    let [receive, send] = [socket.recv_buffer_size()?, socket.send_buffer_size()?].map(usable_buffer_bytes);
    warn_if_too_small(&RECEIVE_WARNING, "SO_RCVBUF", receive, BUFFER_SETTINGS[0]);
    warn_if_too_small(&SEND_WARNING, "SO_SNDBUF", send, BUFFER_SETTINGS[1]);
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// Returns how many unread bytes the receive buffer of `socket` can contain.
pub(super) fn receive_buffer_bytes(socket: &UdpSocket) -> io::Result<usize> {
    SockRef::from(socket).recv_buffer_size().map(usable_buffer_bytes)
}

/// Linux reduces a size above its limit, but macOS may refuse it.
fn enlarge_buffer(set: impl Fn(usize) -> io::Result<()>) -> io::Result<()> {
    (1..8).fold(set(BUFFER_BYTES), |result, halvings| {
        result.or_else(|_| set(BUFFER_BYTES >> halvings))
    })
}

fn warn_if_too_small(warning: &Once, option: &str, buffer_bytes: usize, setting: &str) {
    if buffer_bytes < BUFFER_BYTES {
        warning.call_once(|| {
            warn!(
                option,
                buffer_bytes,
                required_bytes = BUFFER_BYTES,
                setting,
                "UDP buffer is too small, so packets may be lost: raise the system setting"
            );
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_needs_the_port_for_udp_and_tcp() {
        let used = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = used.local_addr().unwrap();
        let error = LinkSocket::bind(address).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("cannot open a TCP socket on {address}")
        );
        drop(used);
        let socket = LinkSocket::bind(address).unwrap();
        assert_eq!(socket.local_addr(), address);
        let error = LinkSocket::bind(address).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("cannot open a UDP socket on {address}")
        );
    }

    #[test]
    fn the_receive_buffer_has_the_requested_size_or_the_maximum_of_the_system() {
        let socket = open_any().unwrap();
        let bytes = receive_buffer_bytes(&socket).unwrap();
        let max_bytes = std::fs::read_to_string("/proc/sys/net/core/rmem_max");
        // Some containers do not have this file.
        if let Some(max_bytes) = max_bytes.ok().and_then(|text| text.trim().parse::<usize>().ok()) {
            assert_eq!(bytes, max_bytes.min(BUFFER_BYTES));
        }
        assert!((1..=BUFFER_BYTES).contains(&bytes), "{bytes}");
    }
}
