//! The port of a gateway. It is bound early, but opened only when the gateway can serve requests.

use std::io;
use std::net::SocketAddr;

use anyhow::Context as _;
use mosec_wire::port;
use tokio::net::TcpListener;

use crate::config::Config;
use crate::listen::tls::Tls;

/// Everything that a gateway needs to listen. It is acquired early, so that wrong settings are reported before a slow start.
pub struct Ports {
    pub(crate) clients: Port,
    pub(crate) admin: Option<Port>,
    pub(crate) tls: Option<Tls>,
}

impl Ports {
    /// Binds the ports and reads the certificate.
    ///
    /// # Errors
    ///
    /// Returns an error if the host name cannot be resolved, a port is in use, or the files for TLS are invalid.
    pub async fn bind(config: &Config) -> anyhow::Result<Self> {
        let bind_admin = |address| {
            let port = port::Port::bind(address).map(Port);
            port.with_context(|| format!("cannot listen on --admin {address}"))
        };
        Ok(Self {
            clients: Port::bind(&config.address, config.port).await?,
            admin: config.http.admin.map(bind_admin).transpose()?,
            tls: Tls::load(&config.http)?,
        })
    }
}

/// A port that is bound, but not open yet. Until it is, the kernel rejects connections.
pub(crate) struct Port(port::Port);

impl Port {
    /// Binds `port` on `address`: a host name, an IPv4 address, or an IPv6 address with or without brackets.
    ///
    /// # Errors
    ///
    /// Returns an error if the host name cannot be resolved or the port is in use.
    async fn bind(address: &str, port: u16) -> anyhow::Result<Self> {
        let host = address
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
            .unwrap_or(address);
        let resolved = tokio::net::lookup_host((host, port))
            .await
            .with_context(|| format!("cannot resolve the address {address:?}"))?;
        let mut candidates: Vec<_> = resolved.collect();
        // Some names, such as localhost, have IPv4 and IPv6 addresses. Prefer IPv4, because all clients try it.
        candidates.sort_by_key(SocketAddr::is_ipv6);
        let mut last_error = io::Error::new(io::ErrorKind::AddrNotAvailable, "the host name has no address");
        for candidate in candidates {
            match port::Port::bind(candidate) {
                Ok(port) => return Ok(Self(port)),
                Err(error) => last_error = error,
            }
        }
        Err(last_error).with_context(|| format!("cannot listen on {address}:{port}"))
    }

    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    /// Opens the port for connections.
    pub(crate) fn listen(self) -> anyhow::Result<TcpListener> {
        let address = self.local_addr();
        let listener = self.0.listen();
        listener.with_context(|| format!("cannot listen on {address}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_can_be_bound_by_host_name_ipv4_or_ipv6_address() {
        for (address, expected) in [
            ("127.0.0.1", "127.0.0.1"),
            ("localhost", "127.0.0.1"),
            ("0.0.0.0", "0.0.0.0"),
            ("::1", "::1"),
            ("[::1]", "::1"),
            ("::", "::"),
        ] {
            let port = Port::bind(address, 0).await.unwrap();
            assert_eq!(port.local_addr().ip().to_string(), expected, "{address}");
        }
    }

    #[tokio::test]
    async fn the_error_contains_a_name_that_cannot_be_resolved() {
        let Err(error) = Port::bind("no such host", 8000).await else {
            panic!("the name was resolved");
        };
        assert_eq!(error.to_string(), "cannot resolve the address \"no such host\"");
    }
}
