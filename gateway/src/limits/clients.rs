//! Finds the address of a client, and limits its connections and uploads.
//!
//! An upload is a request whose body does not arrive in one piece. The peer is the other end of a connection: the client
//! itself, or a proxy.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::HeaderName;
use ipnet::{IpNet, Ipv6Net};
use mosec_telemetry::{GaugeGuard, Throttle, raise_open_file_limit};
use mosec_types::ErrorCode;
use prometheus::{IntCounter, IntGauge};
use tokio::time::Instant;

use super::body_memory::{BodyMemory, MemoryPermit};
use super::quota::{ExceededQuota, Permit, Quota, QuotaLimits};
use crate::config::Config;
use crate::metrics::Metrics;

pub(crate) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// One IPv6 host can use all addresses of a network with this prefix.
const IPV6_HOST_PREFIX: u8 = 64;
/// Lowest limit for the uploads of all clients. The limit is twice that for connections, so that HTTP/1 never reaches it.
/// Over HTTP/2, each connection could otherwise have 200 uploads.
const MIN_TOTAL_UPLOADS: usize = 16_384;
/// The first 16 uploads of an address may each use this fraction of the memory for bodies without [`Clients::bulk_memory`].
/// Together, they then use at most half of the quarter that it leaves free.
const EXEMPT_DIVISOR: u64 = 128;
/// Minimum time between two warnings, because a client at its limit may be rejected thousands of times per second.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Number of open files that this process needs for other purposes than client connections, such as links and logs.
const OTHER_FILES: u64 = 512;

/// The limits for client addresses.
pub(crate) struct Clients {
    trusted_proxies: Vec<IpNet>,
    connections: Quota,
    /// Requests through trusted proxies, which stand for the connections of their clients. `None` if they are not limited.
    proxied_requests: Option<Quota>,
    uploads: Quota,
    /// Limits large uploads, and those of addresses with many, to three quarters of the memory for bodies. `None` if the
    /// operator has set a limit for each address.
    bulk_memory: Option<BodyMemory>,
    exempt_bytes: usize,
    uploads_gauge: IntGauge,
    rejected_connections: IntCounter,
    rejected_uploads: IntCounter,
    warnings: Throttle,
}

/// Counts an upload until the permit is dropped.
pub(crate) struct UploadPermit {
    bulk_memory: Option<BodyMemory>,
    /// Size up to which the body does not count against `bulk_memory`.
    exempt_bytes: usize,
    reserved: MemoryPermit,
    _permit: Permit,
    _gauge: GaugeGuard,
}

impl UploadPermit {
    /// Waits until the client may use `bytes` of memory for this body.
    pub(crate) async fn grow(&mut self, bytes: usize) -> Result<(), ErrorCode> {
        match &self.bulk_memory {
            Some(memory) if bytes > self.exempt_bytes => memory.grow(&mut self.reserved, bytes).await,
            _ => Ok(()),
        }
    }

    pub(crate) fn release_memory(&mut self) {
        self.reserved = MemoryPermit::default();
    }
}

impl Clients {
    pub(crate) fn new(config: &Config, metrics: &Metrics) -> Self {
        let options = &config.http;
        let max_connections = max_connections(config);
        let quota = |total, per_client| Quota::new(QuotaLimits { total, per_client });
        let per_client = options.max_client_connections;
        let total_uploads = max_connections.saturating_mul(2).max(MIN_TOTAL_UPLOADS);
        let bulk_memory = || BodyMemory::new(config.max_body_bytes / 4 * 3, config.body_memory_wait);
        Self {
            trusted_proxies: options.trusted_proxies.clone(),
            connections: quota(max_connections, per_client),
            // The connections of the proxies limit the total.
            proxied_requests: per_client.map(|_| quota(usize::MAX, per_client)),
            uploads: quota(total_uploads, options.max_client_uploads),
            bulk_memory: options.max_client_uploads.is_none().then(bulk_memory),
            exempt_bytes: usize::try_from(config.max_body_bytes / EXEMPT_DIVISOR).unwrap_or(usize::MAX),
            uploads_gauge: metrics.uploads.clone(),
            rejected_connections: metrics.rejected_client_connections.clone(),
            rejected_uploads: metrics.rejected_uploads.clone(),
            warnings: Throttle::new(WARNING_INTERVAL),
        }
    }

    /// Counts a new connection.
    pub(crate) fn admit_connection(&self, peer: IpAddr) -> Result<Permit, ExceededQuota> {
        let client = (!is_trusted(&self.trusted_proxies, peer)).then(|| host_network(peer));
        self.acquire_connection(&self.connections, client)
    }

    /// Counts a request through a trusted proxy as a connection of its client. Returns `None` if it needs no permit.
    pub(crate) fn admit_request(
        &self,
        peer: IpAddr,
        headers: &HeaderMap,
    ) -> Result<Option<Permit>, ExceededQuota> {
        match &self.proxied_requests {
            Some(quota) if is_trusted(&self.trusted_proxies, peer) => {
                let client = find_client(&self.trusted_proxies, peer, headers);
                self.acquire_connection(quota, client.map(host_network)).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Counts a request whose body does not arrive in one piece.
    pub(crate) fn admit_upload(&self, peer: IpAddr, headers: &HeaderMap) -> Result<UploadPermit, ErrorCode> {
        let client = find_client(&self.trusted_proxies, peer, headers).map(host_network);
        let permit = self.uploads.acquire(client).map_err(|exceeded| {
            self.rejected_uploads.inc();
            if exceeded != ExceededQuota::Client {
                return ErrorCode::BodyMemory;
            }
            self.warn(client, "--max-client-uploads");
            ErrorCode::UploadLimit
        })?;
        Ok(UploadPermit {
            bulk_memory: client.and_then(|_| self.bulk_memory.clone()),
            exempt_bytes: if permit.is_of_small_client {
                self.exempt_bytes
            } else {
                0
            },
            reserved: MemoryPermit::default(),
            _permit: permit,
            _gauge: GaugeGuard::new(&self.uploads_gauge),
        })
    }

    pub(crate) fn is_proxy(&self, peer: IpAddr) -> bool {
        is_trusted(&self.trusted_proxies, peer)
    }

    /// If the peer is a trusted proxy, returns the client and the other proxies that it names, in the order of the request.
    pub(crate) fn behind_proxy(&self, peer: IpAddr, headers: &HeaderMap) -> Option<Vec<IpAddr>> {
        is_trusted(&self.trusted_proxies, peer).then(|| {
            let mut addresses: Vec<_> = believed_addresses(&self.trusted_proxies, headers).collect();
            addresses.reverse();
            addresses
        })
    }

    fn acquire_connection(&self, quota: &Quota, client: Option<IpNet>) -> Result<Permit, ExceededQuota> {
        quota.acquire(client).inspect_err(|&exceeded| {
            if exceeded == ExceededQuota::Client {
                self.rejected_connections.inc();
                self.warn(client, "--max-client-connections");
            }
        })
    }

    fn warn(&self, client: Option<IpNet>, limit: &str) {
        if !self.warnings.is_due(Instant::now()) {
            return;
        }
        tracing::warn!(
            client = client.map(tracing::field::display),
            "a client address has reached its limit: raise {limit}, or add the address to --trusted-proxies if it is a proxy"
        );
    }
}

/// Returns the configured maximum number of connections, or less if the process cannot open enough files.
/// Raises the limit of open files if possible.
fn max_connections(config: &Config) -> usize {
    let limit = raise_open_file_limit();
    let available_files = limit.saturating_sub(OTHER_FILES).max(limit / 2);
    let max_connections = config
        .max_connections
        .min(usize::try_from(available_files).unwrap_or(usize::MAX))
        .max(1);
    if max_connections < config.max_connections {
        tracing::warn!(
            max_connections,
            "the limit of open files reduces the maximum number of connections"
        );
    }
    max_connections
}

fn is_trusted(proxies: &[IpNet], address: IpAddr) -> bool {
    proxies
        .iter()
        .any(|proxy| proxy.contains(&address.to_canonical()))
}

/// Returns the address of the client, or `None` if the peer is a trusted proxy that names no client.
fn find_client(proxies: &[IpNet], peer: IpAddr, headers: &HeaderMap) -> Option<IpAddr> {
    if !is_trusted(proxies, peer) {
        return Some(peer);
    }
    believed_addresses(proxies, headers).last()
}

/// Returns the addresses that trusted proxies have written to `x-forwarded-for`, starting with the last.
///
/// Each proxy appends the address of its own peer to the header. The entries are read from the end up to the first one
/// that is not a trusted proxy, because the client may have written the earlier ones.
fn believed_addresses(proxies: &[IpNet], headers: &HeaderMap) -> impl Iterator<Item = IpAddr> {
    let lines = headers.get_all(X_FORWARDED_FOR).into_iter().rev();
    let entries = lines.flat_map(|line| line.as_bytes().rsplit(|&byte| byte == b','));
    let mut is_believed = true;
    entries
        .map_while(parse_entry)
        .take_while(move |&address| std::mem::replace(&mut is_believed, is_trusted(proxies, address)))
}

/// Parses an entry of `x-forwarded-for`. Some proxies include the port.
fn parse_entry(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry).ok()?.trim();
    let with_port = || text.parse::<SocketAddr>().ok().map(|address| address.ip());
    text.parse().ok().or_else(with_port)
}

/// Returns the addresses that count as the same client.
fn host_network(address: IpAddr) -> IpNet {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Net::new_assert(address, IPV6_HOST_PREFIX).trunc().into(),
        address => address.into(),
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;
    use proptest::prelude::*;

    use super::*;
    use crate::options::parse_network;

    fn client_of(peer: &str, lines: &[&[u8]]) -> Option<String> {
        let proxies = ["10.0.0.0/8", " ::1"].map(|text| parse_network(text).unwrap());
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(X_FORWARDED_FOR, HeaderValue::from_bytes(line).unwrap());
        }
        find_client(&proxies, peer.parse().unwrap(), &headers).map(|client| host_network(client).to_string())
    }

    #[test]
    fn the_client_is_the_last_address_that_is_not_a_trusted_proxy() {
        let cases: [(_, &[&[u8]], _); 11] = [
            ("1.1.1.1", &[b"2.2.2.2"], Some("1.1.1.1/32")),
            ("::ffff:1.1.1.1", &[], Some("1.1.1.1/32")),
            ("2001:db8:0:1:2:3:4:5", &[], Some("2001:db8:0:1::/64")),
            ("10.0.0.1", &[], None),
            ("10.0.0.1", &[b"2.2.2.2, unknown"], None),
            ("::ffff:10.0.0.1", &[b"2.2.2.2"], Some("2.2.2.2/32")),
            ("::1", &[b"3.3.3.3, 2.2.2.2,10.0.0.2"], Some("2.2.2.2/32")),
            ("::1", &[b"3.3.3.3", b"2.2.2.2", b"10.0.0.2"], Some("2.2.2.2/32")),
            ("::1", &[b"10.0.0.3, 10.0.0.2"], Some("10.0.0.3/32")),
            ("::1", &[b"2.2.2.2:5000"], Some("2.2.2.2/32")),
            ("::1", &[b"[2001:db8::7]:5000"], Some("2001:db8::/64")),
        ];
        for (peer, lines, expected) in cases {
            assert_eq!(client_of(peer, lines).as_deref(), expected, "{peer} {lines:?}");
        }
    }

    proptest! {
        #[test]
        fn a_client_cannot_choose_its_address(forged in "[ -~é]{0,30}|10\\.0\\.0\\.[0-9]|[1-9]\\.1\\.1\\.1") {
            let appended = format!("{forged}, 2.2.2.2");
            let expected = Some("2.2.2.2/32".to_owned());
            prop_assert_eq!(&client_of("10.0.0.1", &[appended.as_bytes()]), &expected);
            prop_assert_eq!(&client_of("10.0.0.1", &[forged.as_bytes(), b"2.2.2.2"]), &expected);
            prop_assert_eq!(&client_of("2.2.2.2", &[forged.as_bytes()]), &expected);
        }
    }
}
