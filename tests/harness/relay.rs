//! Forwards the UDP packets of one link, so that a test can interrupt its network.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::net::UdpSocket;

use crate::unused_address;

/// Stands between an agent and a single upstream.
pub struct Relay {
    pub address: String,
    socket: Arc<UdpSocket>,
    is_blocked: Arc<AtomicBool>,
}

impl Relay {
    pub async fn bind() -> anyhow::Result<Self> {
        let address = unused_address();
        let socket = Arc::new(UdpSocket::bind(&address).await?);
        Ok(Self {
            address,
            socket,
            is_blocked: Arc::default(),
        })
    }

    /// Forwards packets until the test ends.
    pub fn forward_to(&self, agent: SocketAddr) {
        let (socket, is_blocked) = (self.socket.clone(), self.is_blocked.clone());
        tokio::spawn(async move {
            let (mut packet, mut upstream) = (vec![0; 1 << 16], None);
            while let Ok((length, from)) = socket.recv_from(&mut packet).await {
                // Probes for an exited peer have one byte, and come from another socket.
                if length <= 1 || is_blocked.load(Ordering::Relaxed) {
                    continue;
                }
                if from != agent {
                    upstream = Some(from);
                    let _ = socket.send_to(&packet[..length], agent).await;
                } else if let Some(upstream) = upstream {
                    let _ = socket.send_to(&packet[..length], upstream).await;
                }
            }
        });
    }

    /// Sets whether all packets are lost.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.is_blocked.store(is_blocked, Ordering::Relaxed);
    }
}
