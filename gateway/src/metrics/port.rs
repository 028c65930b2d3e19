//! Finds the address at which Prometheus can scrape this gateway.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mosec_api::reachable_address;
use tokio::net::UdpSocket;

/// Pause while no member has an address with a route.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The port at which Prometheus scrapes this gateway.
pub(crate) struct MetricsPort {
    bound: SocketAddr,
    pub(crate) uses_tls: bool,
    /// Addresses of the control plane.
    members: Vec<String>,
    address: OnceLock<String>,
}

impl MetricsPort {
    pub(crate) fn new(bound: SocketAddr, uses_tls: bool, members: Vec<String>) -> Self {
        Self {
            bound,
            uses_tls,
            members,
            address: OnceLock::new(),
        }
    }

    /// Returns `host:port`, once it is known.
    pub(crate) fn address(&self) -> Option<&str> {
        self.address.get().map(String::as_str)
    }

    /// Sets the address. Its host is the one from which this gateway reaches the control plane.
    pub(crate) async fn find_address(self: Arc<Self>) {
        loop {
            for member in &self.members {
                if let Some(ip) = source_ip(member).await {
                    self.address
                        .get_or_init(|| reachable_address(self.bound, &ip.to_string()));
                    return;
                }
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

/// Returns the address of this host on the route to `destination`, and prefers IPv4. Sends no packet.
async fn source_ip(destination: &str) -> Option<IpAddr> {
    for any in ["0.0.0.0:0", "[::]:0"] {
        if let Ok(socket) = UdpSocket::bind(any).await
            && socket.connect(destination).await.is_ok()
        {
            return socket.local_addr().ok().map(|address| address.ip());
        }
    }
    None
}
