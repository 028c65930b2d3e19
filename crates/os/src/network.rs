//! Options and limits of TCP and UDP sockets.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::time::Duration;

use libc::c_int;

/// Largest UDP payload on the loopback interface of macOS: its MTU without the headers of IPv6 and UDP.
pub const PORTABLE_LOOPBACK_BYTES: u16 = 16_384 - 48;
/// The settings of the system that limit the receive buffer and the send buffer of a socket.
pub const BUFFER_SETTINGS: [&str; 2] = match cfg!(target_os = "linux") {
    true => ["net.core.rmem_max", "net.core.wmem_max"],
    false => ["kern.ipc.maxsockbuf"; 2],
};

#[cfg(target_os = "linux")]
use libc::TCP_NOTSENT_LOWAT;
#[cfg(target_os = "macos")]
const TCP_NOTSENT_LOWAT: c_int = 0x201;

/// Converts the size of a socket's buffer that the kernel reports.
pub fn usable_buffer_bytes(reported_bytes: usize) -> usize {
    // Linux reserves the same amount for metadata.
    reported_bytes / if cfg!(target_os = "linux") { 2 } else { 1 }
}

/// Makes a TCP connection fail if its peer reads or acknowledges nothing for this time.
#[cfg(target_os = "linux")]
pub fn set_write_timeout(socket: impl AsFd, timeout: Duration) -> io::Result<()> {
    set_tcp_option(socket, libc::TCP_USER_TIMEOUT, timeout.as_millis())
}

/// Makes a TCP connection fail if its peer reads or acknowledges nothing for this time, in whole seconds.
#[cfg(target_os = "macos")]
pub fn set_write_timeout(socket: impl AsFd, timeout: Duration) -> io::Result<()> {
    const PERSIST_TIMEOUT: c_int = 0x40;
    const TCP_RXT_CONNDROPTIME: c_int = 0x80;
    let seconds = timeout.as_millis().div_ceil(1000);
    set_tcp_option(&socket, PERSIST_TIMEOUT, seconds)?;
    set_tcp_option(&socket, TCP_RXT_CONNDROPTIME, seconds)
}

/// Makes a TCP connection writable only while it has fewer unsent bytes.
pub fn set_max_unsent_bytes(socket: impl AsFd, bytes: u32) -> io::Result<()> {
    set_tcp_option(socket, TCP_NOTSENT_LOWAT, bytes)
}

/// Frees the port of a dropped TCP connection as soon as its peer has all data and the end, instead of a minute later.
#[cfg(target_os = "linux")]
pub fn skip_time_wait(socket: impl AsFd) -> io::Result<()> {
    set_tcp_option(socket, libc::TCP_LINGER2, -1)
}

/// Does nothing, because macOS has no such option.
#[cfg(target_os = "macos")]
pub fn skip_time_wait(_: impl AsFd) -> io::Result<()> {
    Ok(())
}

fn set_tcp_option(socket: impl AsFd, option: c_int, value: impl TryInto<c_int>) -> io::Result<()> {
    let (fd, value) = (socket.as_fd().as_raw_fd(), value.try_into().unwrap_or(c_int::MAX));
    let length = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the pointer and the length are those of `value`.
    match unsafe { libc::setsockopt(fd, libc::IPPROTO_TCP, option, (&raw const value).cast(), length) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// Returns whether the side that closes a connection first still has its port afterwards.
    fn keeps_port(prepare: impl Fn(&TcpStream)) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, peer) = listener.accept().unwrap();
        prepare(&client);
        client.write_all(b"last words").unwrap();
        drop(client);
        let mut received = String::new();
        server.read_to_string(&mut received).unwrap();
        assert_eq!(received, "last words");
        drop(server);
        let port = listener.local_addr().unwrap().port();
        let entry = format!(":{:04X} 0100007F:{port:04X} ", peer.port());
        std::fs::read_to_string("/proc/net/tcp").unwrap().contains(&entry)
    }

    #[test]
    fn a_port_can_be_freed_without_an_error_for_the_peer() {
        assert!(keeps_port(|_| {}));
        assert!(!keeps_port(|client| skip_time_wait(client).unwrap()));
    }
}
