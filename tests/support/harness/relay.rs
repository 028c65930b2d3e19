//! Forwards the UDP packets of one link, so that a test can interrupt its network.
//!
//! The TCP port is closed, so the link has no other way. Only in a network without UDP, the relay forwards TCP instead.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{Notify, watch};

use crate::{proxy, unused_address};

/// Returns whether the test runs in the network of `tests/environments/links/without-udp`.
pub(crate) fn is_udp_dropped() -> bool {
    std::env::var_os("MOSEC_TEST_WITHOUT_UDP").is_some()
}

/// Stands between an agent and a single upstream.
pub struct Relay {
    pub address: String,
    socket: Arc<UdpSocket>,
    is_blocked: watch::Sender<bool>,
    is_inbound_blocked: Arc<AtomicBool>,
    rebind: Arc<Notify>,
}

impl Relay {
    pub async fn bind() -> anyhow::Result<Self> {
        let address = unused_address();
        let socket = Arc::new(UdpSocket::bind(&address).await?);
        Ok(Self {
            address,
            socket,
            is_blocked: watch::Sender::new(false),
            is_inbound_blocked: Arc::default(),
            rebind: Arc::default(),
        })
    }

    /// Forwards packets until the test ends.
    pub fn forward_to(&self, agent: SocketAddr) {
        let (socket, is_blocked) = (self.socket.clone(), self.is_blocked.subscribe());
        if is_udp_dropped() {
            let address = self.address.clone();
            tokio::spawn(async move {
                let listener = TcpListener::bind(address).await.expect("the address is unused");
                proxy::serve(listener, agent.to_string(), is_blocked).await;
            });
            return;
        }
        let is_inbound_blocked = self.is_inbound_blocked.clone();
        tokio::spawn(async move {
            let (mut packet, mut upstream) = (vec![0; 1 << 16], None);
            while let Ok((length, from)) = socket.recv_from(&mut packet).await {
                // Probes for an exited peer have one byte, and come from another socket.
                if length <= 1 || *is_blocked.borrow() {
                    continue;
                }
                if from != agent {
                    upstream = Some(from);
                    if !is_inbound_blocked.load(Ordering::Relaxed) {
                        let _ = socket.send_to(&packet[..length], agent).await;
                    }
                } else if let Some(upstream) = upstream {
                    let _ = socket.send_to(&packet[..length], upstream).await;
                }
            }
        });
    }

    /// Like [`Self::forward_to`], but the agent sees a source port that [`Self::change_port`] replaces, as behind a NAT.
    /// Only the first upstream gets through.
    pub fn translate_to(&self, agent: SocketAddr) {
        let (outer, rebind) = (self.socket.clone(), self.rebind.clone());
        tokio::spawn(async move {
            let (mut request, mut response, mut upstream) = (vec![0; 1 << 16], vec![0; 1 << 16], None);
            // These stay open, so that their packets vanish without an error.
            let mut forgotten = Vec::new();
            while let Ok(inner) = UdpSocket::bind((agent.ip(), 0)).await {
                loop {
                    let _ = tokio::select! {
                        // No packet may use the old port after the change.
                        biased;
                        () = rebind.notified() => break,
                        received = outer.recv_from(&mut request) => {
                            let Ok((length @ 2.., from)) = received else { continue };
                            if *upstream.get_or_insert(from) != from {
                                continue;
                            }
                            inner.send_to(&request[..length], agent).await
                        }
                        received = inner.recv(&mut response) => {
                            let (Ok(length), Some(upstream)) = (received, upstream) else { continue };
                            outer.send_to(&response[..length], upstream).await
                        }
                    };
                }
                forgotten.push(inner);
            }
        });
    }

    pub fn change_port(&self) {
        self.rebind.notify_one();
    }

    /// Sets whether the UDP packets to the agent are lost.
    pub fn set_inbound_blocked(&self, is_blocked: bool) {
        self.is_inbound_blocked.store(is_blocked, Ordering::Relaxed);
    }

    /// Sets whether all packets are lost.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.is_blocked.send_replace(is_blocked);
    }
}
