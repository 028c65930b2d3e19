//! Tells a peer that has exited from one that pauses (ADR 56).
//!
//! QUIC sees only silence in both cases. But the kernel closes the sockets of a process that exits. This ends the TCP
//! connection of its link. For a link without one, this module checks whether the UDP port is closed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use super::tcp::LinkTcp;
use super::tcp_fallback::is_fallback;

/// Interval of the checks for silence, and the time for the response to a probe.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Completes when the peer has sent nothing for about `min_silence`, and its host reports that its port is closed.
///
/// Such a report alone is not enough, because it is not authenticated, and may come from a firewall.
pub(super) async fn wait(quic: &quinn::Connection, tcp: &LinkTcp, min_silence: Duration) {
    let (mut received, mut silence) = (0, Duration::ZERO);
    while tcp.get().is_none() && !tcp.is_quic_over_tcp {
        silence += CHECK_INTERVAL;
        let peer = quic.remote_address();
        let probe = (silence >= min_silence && !is_fallback(peer)).then(|| send_probe(peer));
        mosec_tasks::tick(CHECK_INTERVAL).await;
        let previous = std::mem::replace(&mut received, quic.stats().udp_rx.datagrams);
        if received > previous {
            // The packet may have arrived at the start of the interval.
            silence = CHECK_INTERVAL;
        } else if let Some(Ok(socket)) = probe
            && let Ok(Some(error)) = socket.take_error()
            && error.kind() == io::ErrorKind::ConnectionRefused
        {
            return;
        }
    }
    std::future::pending().await
}

/// Sends a datagram that QUIC ignores. It needs its own socket, because only a connected one gets errors from ICMP.
fn send_probe(mut peer: SocketAddr) -> io::Result<UdpSocket> {
    peer.set_ip(peer.ip().to_canonical());
    let any: IpAddr = match peer {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_nonblocking(true)?;
    socket.connect(peer)?;
    socket.send(&[0])?;
    Ok(socket)
}
