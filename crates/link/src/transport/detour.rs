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
use super::tls_stream::Stream;

/// Name of the protocol for TLS. Agents up to release 0.3.0 reject it.
pub(super) const ALPN: &[u8] = b"mosec-detour/1";
/// Distinguishes the address of a detour from a UDP address with the same port. No interface has this index.
const SCOPE_ID: u32 = u32::MAX;
/// Further packets are lost, as at a router. The links keep the congestion control for UDP, which only slows down after a loss.
const MAX_UNSENT_BYTES: usize = 256 * 1024;

/// The detours of one UDP socket.
#[derive(Debug)]
pub(super) struct Detours {
    to_quinn: ToQuinn,
    open: RwLock<HashMap<SocketAddr, Arc<Detour>>>,
}

#[derive(Debug)]
struct Detour {
    outbox: Outbox,
    last_sent: Mutex<Instant>,
}

impl Detours {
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
        let Some(detour) = open.get(&transmit.destination) else {
            return is_detour(transmit.destination);
        };
        detour.outbox.push(transmit, MAX_UNSENT_BYTES);
        *detour.last_sent.lock() = Instant::now();
        true
    }

    /// Uses `stream` for all links to `peer`, unless they already have a detour. If it fails, they try UDP again.
    ///
    /// It stays open until the last of these links has ended, or until `end` completes.
    pub(super) fn start(
        self: Arc<Self>,
        stream: Stream,
        peer: SocketAddr,
        end: impl Future<Output = ()> + Send + 'static,
    ) {
        let detour = Arc::new(Detour {
            outbox: Outbox::default(),
            last_sent: Mutex::new(Instant::now()),
        });
        match self.open.write().entry(peer) {
            Entry::Vacant(entry) => entry.insert(detour.clone()),
            Entry::Occupied(_) => return,
        };
        // The task needs no owner, because it ends after the links.
        tokio::spawn(async move {
            tokio::select! {
                cause = transfer(stream, peer, MAX_LOOPBACK_PACKET_BYTES, &self.to_quinn, &detour.outbox) => {
                    debug!(%peer, cause, "detour has ended");
                }
                () = detour.until_unused() => {}
                () = end => {}
            }
            self.open.write().remove(&peer);
        });
    }
}

impl Detour {
    /// Completes when no packet has been sent for longer than a link survives.
    async fn until_unused(&self) {
        let deadline = || *self.last_sent.lock() + IDLE_TIMEOUT;
        while Instant::now() < deadline() {
            sleep_until(deadline()).await;
        }
    }
}

/// Returns the address under which an agent knows the detour of a TCP connection from `peer`.
pub(super) fn address_of(peer: SocketAddr) -> SocketAddr {
    let ip = match peer.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    SocketAddrV6::new(ip, peer.port(), 0, SCOPE_ID).into()
}

/// Returns whether an address is a result of [`address_of`].
pub(super) fn is_detour(peer: SocketAddr) -> bool {
    matches!(peer, SocketAddr::V6(peer) if peer.scope_id() == SCOPE_ID)
}
