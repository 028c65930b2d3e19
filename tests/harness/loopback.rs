//! Addresses for processes that a test starts.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};

/// First port to use. It is below the range from which the operating system selects ports.
const FIRST_PORT: u16 = 20_000;

/// Returns a loopback address that no other process uses.
///
/// Each test process uses a different IP address. With a shared address, another test could take the port before the
/// process that needs it has started, and members of two test clusters could connect to each other.
pub fn unused_address() -> String {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(FIRST_PORT);
    // Process IDs have at most 22 bits.
    let [_, second, third, fourth] = std::process::id().to_be_bytes();
    let ip = Ipv4Addr::new(127, 64 | second, third, fourth);
    SocketAddr::from((ip, NEXT_PORT.fetch_add(1, Ordering::Relaxed))).to_string()
}
