//! Finds the TCP ports on which a server listens. Sends nothing.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use rustix::process::Pid;
use socket2::{Domain, Socket, Type};

use crate::host::{is_in_container, read_proc};

/// The first of the ports that Linux chooses by default for a program that asks for any.
const FIRST_RANDOM_PORT: u16 = 32_768;
/// The state `TCP_LISTEN` in `/proc/net/tcp`.
const LISTENING: &str = "0A";

/// A socket that listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Listener {
    address: SocketAddr,
    inode: u64,
}

/// Returns the addresses beyond loopback on which a server listens. Blocks.
///
/// These have its `port`, or another fixed port of one of its `processes`. Random ports are left out, because libraries such as
/// PyTorch open them for themselves. The portable code finds only `port`, and gives an address of this host for a wildcard.
pub fn beyond_loopback(port: Option<u16>, processes: impl FnOnce() -> Vec<Pid>) -> Vec<SocketAddr> {
    let Some(all) = read_listeners("net") else {
        return Vec::from_iter(port.and_then(|port| first_in_use(port, outside_addresses())));
    };
    let (mut found, mut others): (Vec<_>, Vec<_>) = all
        .into_iter()
        .filter(|listener| !listener.address.ip().is_loopback())
        .partition(|listener| Some(listener.address.port()) == port);
    others.retain(|listener| listener.address.port() < FIRST_RANDOM_PORT);
    if !others.is_empty() {
        let owned: HashSet<u64> = processes().into_iter().flat_map(socket_inodes).collect();
        found.extend(
            others
                .into_iter()
                .filter(|listener| owned.contains(&listener.inode)),
        );
    }
    found.into_iter().map(|listener| listener.address).collect()
}

/// Returns the addresses on which a container listens, from its `id` and its first process. Blocks.
///
/// Random ports other than `port` are left out. The result is empty if the container runs in a virtual machine.
pub fn in_container(pid: u32, id: &str, port: u16) -> Vec<SocketAddr> {
    let all = read_listeners(&format!("{pid}/net")).filter(|_| is_in_container(pid, id));
    let addresses = all.into_iter().flatten().map(|listener| listener.address);
    Vec::from_iter(addresses.filter(|address| address.port() == port || address.port() < FIRST_RANDOM_PORT))
}

/// `dir`: the directory of a network below `/proc`.
fn read_listeners(dir: &str) -> Option<Vec<Listener>> {
    let ipv4 = read_proc(&format!("{dir}/tcp")).ok()?;
    let ipv6 = read_proc(&format!("{dir}/tcp6")).unwrap_or_default();
    let lines = ipv4.lines().chain(ipv6.lines());
    Some(lines.filter_map(parse_listener).collect())
}

/// Reads a line of `/proc/net/tcp` or `tcp6`. Returns `None` for other sockets.
fn parse_listener(line: &str) -> Option<Listener> {
    let mut fields = line.split_ascii_whitespace();
    let (host, port) = fields.nth(1)?.split_once(':')?;
    if fields.nth(1)? != LISTENING {
        return None;
    }
    // The kernel prints each four bytes of the address as a number.
    let mut bytes = Vec::new();
    for start in (0..host.len()).step_by(8) {
        bytes.extend(
            u32::from_str_radix(host.get(start..start + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        );
    }
    let ip = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?).to_canonical(),
    };
    Some(Listener {
        address: SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?),
        inode: fields.nth(5)?.parse().ok()?,
    })
}

fn socket_inodes(pid: Pid) -> impl Iterator<Item = u64> {
    let entries = std::fs::read_dir(format!("/proc/{}/fd", pid.as_raw_pid()));
    entries.into_iter().flatten().flatten().filter_map(|entry| {
        let target = std::fs::read_link(entry.path()).ok()?;
        target
            .to_str()?
            .strip_prefix("socket:[")?
            .strip_suffix(']')?
            .parse()
            .ok()
    })
}

/// Returns the first address at which `port` cannot be bound, because a socket has that address or a wildcard.
fn first_in_use(port: u16, addresses: Vec<SocketAddr>) -> Option<SocketAddr> {
    addresses.into_iter().find_map(|mut address| {
        address.set_port(port);
        // Unlike the listeners of `std`, this socket has no `SO_REUSEADDR`, with which macOS would share the port.
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None).ok()?;
        let error = socket.bind(&address.into()).err()?;
        (error.kind() == ErrorKind::AddrInUse).then_some(address)
    })
}

/// Returns the addresses of this host's interfaces, except those of loopback. Their port is 0.
fn outside_addresses() -> Vec<SocketAddr> {
    let mut first = std::ptr::null_mut();
    // SAFETY: the function only writes the pointer.
    if unsafe { libc::getifaddrs(&raw mut first) } != 0 {
        return Vec::new();
    }
    let mut addresses = Vec::new();
    let mut next = first;
    // SAFETY: the list and its addresses are valid until it is freed, which happens once and last.
    unsafe {
        while let Some(entry) = next.as_ref() {
            addresses.extend(read_address(entry.ifa_addr));
            next = entry.ifa_next;
        }
        libc::freeifaddrs(first);
    }
    addresses.retain(|address| !address.ip().is_loopback());
    addresses
}

/// # Safety
///
/// `address` must be null, or point to a structure of the family that it names.
unsafe fn read_address(address: *const libc::sockaddr) -> Option<SocketAddr> {
    // SAFETY: each cast is to the structure of the family.
    unsafe {
        match libc::c_int::from(address.as_ref()?.sa_family) {
            libc::AF_INET => {
                let ipv4 = address.cast::<libc::sockaddr_in>().read_unaligned();
                Some((Ipv4Addr::from(ipv4.sin_addr.s_addr.to_ne_bytes()), 0).into())
            }
            libc::AF_INET6 => {
                let ipv6 = address.cast::<libc::sockaddr_in6>().read_unaligned();
                let ip = Ipv6Addr::from(ipv6.sin6_addr.s6_addr);
                Some(SocketAddrV6::new(ip, 0, 0, ipv6.sin6_scope_id).into())
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn only_listeners_are_read() {
        for (host, state, expected) in [
            ("00000000", "0A", Some("0.0.0.0:8080")),
            ("070200C0", "0A", Some("192.0.2.7:8080")),
            ("070200C0", "01", None),
            ("0100007F", "0A", Some("127.0.0.1:8080")),
            ("00000000000000000000000000000000", "0A", Some("[::]:8080")),
            (
                "B80D0120000000000000000001000000",
                "0A",
                Some("[2001:db8::1]:8080"),
            ),
            ("00000000000000000000000001000000", "0A", Some("[::1]:8080")),
            ("0000000000000000FFFF00000100007F", "0A", Some("127.0.0.1:8080")),
            ("000000", "0A", None),
        ] {
            let line = format!("  0: {host}:1F90 00000000:0000 {state} 0:0 00:0 0  1000  0 77 1 0 100");
            let expected = expected.map(|address| Listener {
                address: address.parse().unwrap(),
                inode: 77,
            });
            assert_eq!(parse_listener(&line), expected, "{line}");
        }
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "only Linux has 127.0.0.2")]
    fn the_portable_code_finds_wildcards_and_single_addresses() {
        let other = SocketAddr::from(([127, 0, 0, 2], 0));
        for (host, is_found) in [("127.0.0.1", false), ("127.0.0.2", true), ("0.0.0.0", true)] {
            let listener = TcpListener::bind((host, 0)).unwrap();
            let port = listener.local_addr().unwrap().port();
            assert_eq!(first_in_use(port, vec![other]).is_some(), is_found, "{host}");
        }
    }
}
