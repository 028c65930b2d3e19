//! Hot path. A TLS connection that takes over the packets of a link whose UDP has stopped, so that its streams can finish (ADR 94).
//!
//! The upstream diverts its packets for the agent's address. The agent gives them to quinn under a new address, to which
//! QUIC migrates as it does after the change of a NAT.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::Arc;

use parking_lot::RwLock;
use quinn::udp::Transmit;
use tokio::time::sleep;
use tracing::debug;

use super::loopback::MAX_LOOPBACK_PACKET_BYTES;
use super::packet_stream::{Outbox, ToQuinn, transfer};
use super::tcp::{REASON_TIMEOUT, Stream};

/// Name of the protocol for TLS. Agents up to release 0.3.0 reject it.
pub(super) const ALPN: &[u8] = b"mosec-detour/1";
/// Distinguishes the address of a detour from a UDP address with the same port. No interface has this index.
const SCOPE_ID: u32 = u32::MAX;

/// The detours of one UDP socket.
#[derive(Debug)]
pub(super) struct Detours {
    to_quinn: ToQuinn,
    outboxes: RwLock<HashMap<SocketAddr, Arc<Outbox>>>,
}

impl Detours {
    pub(super) fn new(to_quinn: ToQuinn) -> Self {
        Self {
            to_quinn,
            outboxes: RwLock::default(),
        }
    }

    /// Takes the packets if they must not use UDP, and returns whether it has.
    pub(super) fn divert(&self, transmit: &Transmit) -> bool {
        match self.outboxes.read().get(&transmit.destination) {
            Some(outbox) => outbox.push(transmit),
            None => return is_detour(transmit.destination),
        }
        true
    }

    /// Runs the upstream's end until `quic` has ended. If the connection fails first, the link tries UDP again.
    pub(super) async fn run_for(&self, quic: quinn::Connection, stream: Stream) {
        self.run(stream, quic.remote_address(), async {
            quic.closed().await;
            sleep(REASON_TIMEOUT).await;
        })
        .await;
    }

    /// Runs the agent's end until the upstream closes it. `peer`: the address of the TCP connection.
    pub(super) async fn serve(self: Arc<Self>, stream: Stream, peer: SocketAddr) {
        let ip = match peer.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let peer = SocketAddrV6::new(ip, peer.port(), 0, SCOPE_ID).into();
        self.run(stream, peer, std::future::pending()).await;
    }

    async fn run(&self, stream: Stream, peer: SocketAddr, end: impl Future<Output = ()>) {
        let outbox = Arc::new(Outbox::default());
        self.outboxes.write().insert(peer, outbox.clone());
        tokio::select! {
            cause = transfer(stream, peer, MAX_LOOPBACK_PACKET_BYTES, &self.to_quinn, &outbox) => {
                debug!(%peer, cause, "detour has ended");
            }
            () = end => {}
        }
        self.outboxes.write().remove(&peer);
    }
}

/// Returns whether an agent reaches this address only through a detour.
pub(super) fn is_detour(peer: SocketAddr) -> bool {
    matches!(peer, SocketAddr::V6(peer) if peer.scope_id() == SCOPE_ID)
}
