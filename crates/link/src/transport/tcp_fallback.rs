//! Hot path. A TLS connection that takes over the packets of links whose UDP has stopped, so that their streams can finish (ADR 94).
//!
//! The upstream diverts all packets from one socket to the agent's address. The agent gives them to quinn under a new address, to
//! which QUIC migrates as it does after the change of a NAT.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use quinn::udp::Transmit;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use super::config::IDLE_TIMEOUT;
use super::loopback::MAX_LOOPBACK_PACKET_BYTES;
use super::packet_stream::{Outbox, ToQuinn, transfer};
use super::tls_stream::TlsConnection;

/// Name of the protocol for TLS. Agents up to release 0.3.0 reject it.
pub(super) const ALPN: &[u8] = b"mosec-detour/1";
/// Distinguishes the address of a TCP fallback from a UDP address with the same port. No interface has this index.
const SCOPE_ID: u32 = u32::MAX;
/// Further packets are lost, as at a router. The links keep the congestion control for UDP, which only slows down after a loss.
const MAX_UNSENT_BYTES: usize = 256 * 1024;

/// The TCP fallbacks of one UDP socket.
#[derive(Debug)]
pub(super) struct TcpFallbacks {
    to_quinn: ToQuinn,
    open: RwLock<HashMap<SocketAddr, Arc<TcpFallback>>>,
}

#[derive(Debug)]
struct TcpFallback {
    outbox: Outbox,
    last_sent: Mutex<Instant>,
}

impl TcpFallbacks {
    pub(super) fn new(to_quinn: ToQuinn) -> Self {
        Self {
            to_quinn,
            open: RwLock::default(),
        }
    }

    pub(super) fn leads_to(&self, peer: SocketAddr) -> bool {
        self.open.read().contains_key(&peer)
    }

    /// Takes the packets if they must not use UDP, and returns whether it has.
    pub(super) fn divert(&self, transmit: &Transmit) -> bool {
        let open = self.open.read();
        let Some(fallback) = open.get(&transmit.destination) else {
            return is_fallback(transmit.destination);
        };
        fallback.outbox.push(transmit, MAX_UNSENT_BYTES);
        *fallback.last_sent.lock() = Instant::now();
        true
    }

    /// Uses `stream` for all links to `peer`, unless they already have a TCP fallback. If it fails, they try UDP again.
    ///
    /// It stays open until the last of these links has ended, or until `end` completes.
    pub(super) fn start(
        self: Arc<Self>,
        stream: TlsConnection,
        peer: SocketAddr,
        end: impl Future<Output = ()> + Send + 'static,
    ) {
        let fallback = Arc::new(TcpFallback {
            outbox: Outbox::default(),
            last_sent: Mutex::new(Instant::now()),
        });
        match self.open.write().entry(peer) {
            Entry::Vacant(entry) => entry.insert(fallback.clone()),
            Entry::Occupied(_) => return,
        };
        // The task needs no owner, because it ends after the links.
        tokio::spawn(async move {
            tokio::select! {
                cause = transfer(stream, peer, MAX_LOOPBACK_PACKET_BYTES, &self.to_quinn, &fallback.outbox) => {
                    debug!(%peer, cause, "fallback has ended");
                }
                () = fallback.until_unused() => {}
                () = end => {}
            }
            self.open.write().remove(&peer);
        });
    }
}

impl TcpFallback {
    /// Completes when no packet has been sent for longer than a link survives.
    async fn until_unused(&self) {
        let deadline = || *self.last_sent.lock() + IDLE_TIMEOUT;
        while Instant::now() < deadline() {
            sleep_until(deadline()).await;
        }
    }
}

/// Returns the address under which an agent knows the TCP fallback of a TCP connection from `peer`.
pub(super) fn address_of(peer: SocketAddr) -> SocketAddr {
    let ip = match peer.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    SocketAddrV6::new(ip, peer.port(), 0, SCOPE_ID).into()
}

/// Returns whether an address is a result of [`address_of`].
pub(super) fn is_fallback(peer: SocketAddr) -> bool {
    matches!(peer, SocketAddr::V6(peer) if peer.scope_id() == SCOPE_ID)
}
