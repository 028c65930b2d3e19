//! TCP ports that a process reserves before it is ready for connections.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;

use crate::portable::is_portable;

/// Maximum number of connections that wait in the kernel until they are accepted.
const BACKLOG: i32 = 1024;
/// Time for a listener on this host to accept a connection.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// Returns the address at which a client on this host reaches a port. Browsers refuse wildcard addresses.
pub fn local_address(mut bound: SocketAddr) -> SocketAddr {
    if bound.ip().is_unspecified() {
        bound.set_ip(match bound {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    bound
}

/// A TCP port that is bound but not listening yet. Until [`Port::listen`] is called, Linux rejects connections
/// immediately, and macOS lets them wait.
#[derive(Debug)]
pub struct Port {
    socket: Socket,
    address: SocketAddr,
}

impl Port {
    /// Binds `address`. Port 0 selects any free port.
    ///
    /// # Errors
    ///
    /// Returns an error if another process has bound the port, even if that process is not listening yet.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        if address.is_ipv6() && address.ip().is_unspecified() {
            // With this, `::` always includes IPv4 addresses, whatever the system's default is.
            socket.set_only_v6(false)?;
        }
        socket.set_nonblocking(true)?;
        match socket.bind(&address.into()) {
            // For a minute, closed connections of an earlier process also block the port. With `SO_REUSEADDR`, only
            // listening sockets block it. If two processes start during this minute, both can bind the port, but the
            // second one fails in `listen`.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                // On macOS, the option would also let 0.0.0.0 and 127.0.0.1 share a port, and one would hide the other.
                if is_portable() && TcpStream::connect_timeout(&local_address(address), PROBE_TIMEOUT).is_ok()
                {
                    return Err(error);
                }
                socket.set_reuse_address(true)?;
                socket.bind(&address.into())?;
            }
            bound => bound?,
        }
        let address = socket
            .local_addr()?
            .as_socket()
            .ok_or_else(|| io::Error::other("the socket has no IP address"))?;
        Ok(Self { socket, address })
    }

    /// Returns the address with the selected port.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Starts to listen for connections.
    pub fn listen(self) -> io::Result<TcpListener> {
        // Connections inherit this option, so that they do not block the port after they are closed. It is not set
        // earlier, because other processes could then bind the port before this one listens.
        self.socket.set_reuse_address(true)?;
        self.socket.listen(BACKLOG)?;
        TcpListener::from_std(self.socket.into())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_port_is_reserved_before_it_listens() {
        let first = Port::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = first.local_addr();
        let second = Port::bind(address).unwrap_err();
        assert_eq!(second.kind(), io::ErrorKind::AddrInUse);
        if cfg!(target_os = "linux") {
            let connection = TcpStream::connect(address).await.unwrap_err();
            assert_eq!(connection.kind(), io::ErrorKind::ConnectionRefused);
        }
        let _listener = first.listen().unwrap();
        let third = Port::bind(address).unwrap_err();
        assert_eq!(third.kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn closed_connections_do_not_block_the_port() {
        let port = Port::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = port.local_addr();
        let listener = port.listen().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        // The side that closes first keeps the connection for a while, in the state TIME_WAIT.
        drop(listener.accept().await.unwrap());
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        drop((client, listener));
        let again = Port::bind(address).unwrap();
        again.listen().unwrap();
    }
}
