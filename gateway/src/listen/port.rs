//! The port of a gateway. It is bound early, but opened only when the gateway can serve requests.

use std::io;
use std::net::SocketAddr;

use anyhow::Context as _;
use mosec_os::port::Port;
use tokio::net::TcpListener;

use super::tls::Tls;
use crate::config::Config;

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
            let port = Port::bind(address);
            port.with_context(|| format!("cannot listen on --admin {address}"))
        };
        Ok(Self {
            clients: bind_host(&config.address, config.port).await?,
            admin: config.http.admin.map(bind_admin).transpose()?,
            tls: Tls::load(&config.http)?,
        })
    }
}

/// Binds `port` on `address`: a host name, an IPv4 address, or an IPv6 address with or without brackets.
///
/// # Errors
///
/// Returns an error if the host name cannot be resolved or the port is in use.
async fn bind_host(address: &str, port: u16) -> anyhow::Result<Port> {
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
        match Port::bind(candidate) {
            Ok(port) => return Ok(port),
            Err(error) => last_error = error,
        }
    }
    Err(last_error).with_context(|| format!("cannot listen on {address}:{port}"))
}

/// Opens a port for connections. Until then, the kernel rejects them.
pub(crate) fn listen(port: Port) -> anyhow::Result<TcpListener> {
    let address = port.local_addr();
    port.listen()
        .with_context(|| format!("cannot listen on {address}"))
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
            let port = bind_host(address, 0).await.unwrap();
            assert_eq!(port.local_addr().ip().to_string(), expected, "{address}");
        }
    }

    #[tokio::test]
    async fn the_error_contains_a_name_that_cannot_be_resolved() {
        let Err(error) = bind_host("no such host", 8000).await else {
            panic!("the name was resolved");
        };
        assert_eq!(error.to_string(), "cannot resolve the address \"no such host\"");
    }
}
