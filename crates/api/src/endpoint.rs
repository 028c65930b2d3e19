//! Connections to control-plane members: addresses, TLS and keep-alive.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use mosec_tls::{
    Certificate, Fingerprint, Identity, LimitedStream, LiveIdentity, OutOfDate, Role, ServerDates, TlsError,
};
use rustls::{AlertDescription, CertificateError};
use tokio::io::AsyncBufReadExt as _;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{Service, ServiceExt as _, service_fn};

use crate::constants::ALPN;

/// Time limit for the TCP and TLS handshake. It is short, because another member usually responds if this one does not.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between HTTP/2 pings. With `PING_TIMEOUT`, a broken connection is closed within 8 seconds.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for the response to an HTTP/2 ping.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between checks whether the own certificate has expired. It is below the default of `--node-grace`.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum number of cached channels. A control plane has few members, so a larger cache would only contain channels
/// to old addresses.
const MAX_CHANNELS: usize = 64;

/// Returns the port of `host:port`.
pub fn port_of(address: &str) -> Result<u16, String> {
    let parts = address
        .rsplit_once(':')
        .filter(|(host, _)| !host.is_empty() && !host.contains(['/', ' ']));
    parts
        .and_then(|(_, port)| port.parse().ok())
        .filter(|port| *port > 0)
        .ok_or_else(|| format!("expected host:port, found {address:?}"))
}

/// Returns an address with a port, such as `10.0.0.1:7400`. Removes blanks, and the scheme and last slash of a URL.
///
/// # Errors
///
/// Returns a description of the expected format. Without this check, only the later connection would fail, with an
/// error that does not mention the missing port.
pub fn parse_address(text: &str) -> Result<String, String> {
    let text = text.trim();
    let address = text
        .split_once("://")
        .map_or(text, |(_, rest)| rest)
        .trim_end_matches('/');
    port_of(address).map_err(|_| "expected host:port, such as 10.0.0.1:7400".to_owned())?;
    Ok(address.to_owned())
}

/// Returns the address, as `host:port`, at which others reach a socket of the host `host` that is bound to `bound`.
///
/// A loopback address is only returned for a local host, because it would lead others to one of their own processes.
pub fn reachable_address(bound: SocketAddr, host: &str) -> String {
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    let is_local = host == "localhost" || ip.as_ref().is_ok_and(IpAddr::is_loopback);
    let is_usable = !bound.ip().is_unspecified() && (is_local || !bound.ip().is_loopback());
    match ip {
        _ if is_usable => bound.to_string(),
        Ok(ip) => SocketAddr::new(ip, bound.port()).to_string(),
        Err(_) => format!("{host}:{}", bound.port()),
    }
}

/// Returns the host of `host:port`.
pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Error when creating a channel.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    #[error("no control-plane address given")]
    NoAddress,
    #[error("invalid control-plane address {address:?}")]
    Address {
        address: String,
        source: tonic::transport::Error,
    },
    #[error("cannot set up TLS for {address:?}")]
    Tls { address: String, source: TlsError },
}

/// Creates a channel to `address` (`host:port`). It connects when it is first used, and reconnects if the
/// connection fails.
///
/// If `identity` is `None`, the connection uses plain text.
pub fn channel(address: &str, identity: Option<&Identity>) -> Result<Channel, EndpointError> {
    renewable_channel(address, identity.map(LiveIdentity::from).as_ref())
}

/// Like [`channel`], but each new connection uses the current certificate of `identity`.
pub fn renewable_channel(address: &str, identity: Option<&LiveIdentity>) -> Result<Channel, EndpointError> {
    let endpoint = endpoint(address)?;
    match identity {
        Some(identity) => {
            let config = mosec_tls::client_config(identity, ALPN);
            tls_channel(&endpoint, address, config, Some(identity.clone()))
        }
        None => Ok(endpoint.connect_lazy()),
    }
}

/// Creates a channel for a client without a certificate. The server's CA certificate must have this fingerprint.
pub fn joining_channel(
    address: &str,
    fingerprint: Fingerprint,
    dates: ServerDates,
) -> Result<Channel, EndpointError> {
    tls_channel(
        &endpoint(address)?,
        address,
        mosec_tls::joining_config(fingerprint, dates, ALPN),
        None,
    )
}

/// Caches a channel for each address.
///
/// When the certificate is renewed, new channels replace the cached ones, because the control plane rejects
/// calls over connections whose certificate has expired. Calls in progress are not interrupted.
pub struct Channels {
    identity: Option<LiveIdentity>,
    /// The identity that the cached channels use.
    cached_identity: Option<Arc<Identity>>,
    /// Channels by address.
    cached: BTreeMap<String, Channel>,
}

impl Channels {
    /// Creates an empty cache. If `identity` is `None`, connections use plain text.
    pub fn new(identity: Option<LiveIdentity>) -> Self {
        Self {
            cached_identity: identity.as_ref().map(LiveIdentity::current),
            identity,
            cached: BTreeMap::new(),
        }
    }

    /// Returns the channel to `address`. Creates it if it is not cached.
    pub fn get(&mut self, address: &str) -> Result<Channel, EndpointError> {
        let current = self.identity.as_ref().map(LiveIdentity::current);
        let is_renewed = current
            .as_ref()
            .zip(self.cached_identity.as_ref())
            .is_some_and(|(current, cached)| !Arc::ptr_eq(current, cached));
        if is_renewed || self.cached.len() >= MAX_CHANNELS {
            self.cached_identity = current;
            self.cached.clear();
        }
        if let Some(channel) = self.cached.get(address) {
            return Ok(channel.clone());
        }
        let channel = renewable_channel(address, self.identity.as_ref())?;
        self.cached.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// Creates a channel to `address` that is not cached or shared.
    pub fn create_dedicated(&self, address: &str) -> Result<Channel, EndpointError> {
        renewable_channel(address, self.identity.as_ref())
    }
}

fn endpoint(address: &str) -> Result<Endpoint, EndpointError> {
    // The URL starts with `http` because `tls_channel` adds TLS, with a configuration that tonic does not support.
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    let endpoint = endpoint.map_err(|source| EndpointError::Address {
        address: address.to_owned(),
        source,
    })?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .tcp_nodelay(true))
}

/// With an `identity`, each connection ends when it no longer trusts the member.
fn tls_channel(
    endpoint: &Endpoint,
    address: &str,
    config: Result<rustls::ClientConfig, TlsError>,
    identity: Option<LiveIdentity>,
) -> Result<Channel, EndpointError> {
    let config = config.map_err(|source| EndpointError::Tls {
        address: address.to_owned(),
        source,
    })?;
    let connector = TlsConnector::from(Arc::new(config));
    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);
    let connect = service_fn(move |uri: Uri| {
        let (connector, mut tcp, identity) = (connector.clone(), tcp.clone(), identity.clone());
        async move {
            let stream = tcp.ready().await.map_err(io::Error::other)?.call(uri).await;
            let stream = stream.map_err(io::Error::other)?.into_inner();
            let name = Role::ControlPlane.server_name();
            let mut stream = connector.connect(name, stream).await.map_err(explain_dates)?;
            // Waits for the server's first bytes. If the server rejects the certificate, this returns the
            // reason, while HTTP would only report "connection closed".
            stream.fill_buf().await.map_err(explain_dates)?;
            let stream = match identity {
                Some(identity) => {
                    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                    let member = identity.inspect(chain).map_err(io::Error::other)?;
                    LimitedStream::new(stream, until_unusable(identity, member))
                }
                None => LimitedStream::new(stream, std::future::pending()),
            };
            Ok::<_, io::Error>(TokioIo::new(stream))
        }
    });
    Ok(endpoint.connect_with_connector_lazy(connect))
}

/// Waits until the member is no longer trusted, or the own certificate has expired.
///
/// The latter ends the term of a leader whose clock has jumped ahead. It would otherwise reject all heartbeats of nodes,
/// while the other members still follow it.
async fn until_unusable(identity: LiveIdentity, member: Certificate) -> io::Error {
    let expiry = async {
        loop {
            mosec_tasks::tick(CLOCK_CHECK_INTERVAL).await;
            if let Err(problem @ OutOfDate::Expired { .. }) =
                identity.current().validity().check(SystemTime::now())
            {
                return format!("the certificate {problem}");
            }
        }
    };
    let reason = tokio::select! {
        reason = identity.until_distrusted(&member, |_| true) => reason.to_string(),
        reason = expiry => reason,
    };
    io::Error::new(io::ErrorKind::ConnectionAborted, reason)
}

/// Names the clocks if a handshake has failed because of the dates in a certificate.
fn explain_dates(error: io::Error) -> io::Error {
    let problem = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => {
            "the certificate of the member has expired: the clock of this host is ahead, or that of the member is behind"
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext { .. })) => {
            "the certificate of the member is not valid yet: the clock of this host is behind, or that of the member is ahead"
        }
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateExpired)) => {
            "the member rejects the certificate as out of date (CertificateExpired): if it is not, correct the member's clock"
        }
        _ => return error,
    };
    io::Error::new(error.kind(), problem)
}

/// Parses one value of `--initial-members`, such as `1=host:port`.
///
/// # Errors
/// Returns an error if the number or the address is invalid.
pub fn parse_initial_member(text: &str) -> Result<(u64, String), String> {
    let (id, address) = text
        .split_once('=')
        .ok_or_else(|| format!("expected id=host:port, found {text:?}"))?;
    let id = id
        .trim()
        .parse()
        .map_err(|error| format!("expected a number before '=', found {id:?}: {error}"))?;
    let invalid = |_| format!("expected host:port, found {address:?} after '{id}='");
    Ok((id, parse_address(address).map_err(invalid)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_or_loopback_address_gets_the_host() {
        let cases = [
            ("0.0.0.0:9400", "gpu-1", "gpu-1:9400"),
            ("[::]:9400", "[fd00::7]", "[fd00::7]:9400"),
            ("[::]:9400", "fd00::7", "[fd00::7]:9400"),
            ("10.1.0.7:9400", "10.0.0.7", "10.1.0.7:9400"),
            ("127.0.0.1:9400", "10.0.0.7", "10.0.0.7:9400"),
            ("127.0.0.2:9400", "127.0.0.1", "127.0.0.2:9400"),
            ("[::1]:9400", "localhost", "[::1]:9400"),
        ];
        for (bound, host, expected) in cases {
            assert_eq!(reachable_address(bound.parse().unwrap(), host), expected);
        }
    }

    #[test]
    fn an_address_may_be_written_as_a_url() {
        for text in [
            "host:7400",
            " host:7400",
            "http://host:7400",
            "https://host:7400/",
        ] {
            assert_eq!(parse_address(text).as_deref(), Ok("host:7400"), "{text}");
        }
        for text in ["http://host", "http://host:7400/api", "a:1 b:2", "host/a:1"] {
            assert!(parse_address(text).is_err(), "{text}");
        }
    }
}
