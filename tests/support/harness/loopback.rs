//! Addresses for processes that a test starts.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};

/// First port to use. It is below the range from which the operating system selects ports.
const FIRST_PORT: u16 = 20_000;
/// Number of ports that all tests share if they have only one IP address.
const SHARED_PORTS: u16 = 5_000;

/// Returns a loopback address that no other process uses.
///
/// Each test process uses a different IP address. With a shared address, another test could take the port before the
/// process that needs it has started, and members of two test clusters could connect to each other.
pub fn unused_address() -> String {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(FIRST_PORT);
    if cfg!(target_os = "macos") {
        return reserve_port().to_string();
    }
    // Process IDs have at most 22 bits.
    let [_, second, third, fourth] = std::process::id().to_be_bytes();
    let ip = Ipv4Addr::new(127, 64 | second, third, fourth);
    SocketAddr::from((ip, NEXT_PORT.fetch_add(1, Ordering::Relaxed))).to_string()
}

/// Returns a free port of 127.0.0.1, which is the only loopback address of macOS.
///
/// A socket on a second port reserves it until this process exits.
fn reserve_port() -> SocketAddr {
    let reserve = |port| {
        let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, port + SHARED_PORTS)).ok()?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        TcpListener::bind(address).ok()?;
        std::mem::forget(reservation);
        Some(address)
    };
    (FIRST_PORT..FIRST_PORT + SHARED_PORTS)
        .find_map(reserve)
        .expect("a port should be free")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_stays_reserved_before_its_first_use() {
        assert_ne!(reserve_port(), reserve_port());
    }
}
