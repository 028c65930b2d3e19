//! Opens links to agents, and selects UDP or TCP for them (ADR 94).

use std::collections::HashSet;
use std::future::pending;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use mosec_tls::{LiveIdentity, PeerIdentity, Role};
use mosec_types::NodeId;
use parking_lot::Mutex;
use quinn::{ConnectionError, Endpoint, EndpointConfig};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::close_code::{CloseCode, close_with_reason, link_error};
use super::config::{ALPN, LinkSettings, PeerConfigs, client_configs, is_loopback, set_max_packet_size};
use super::connection::ConnectionParts;
use super::quic_over_tcp::{self, QuicOverTcp};
use super::reader::{FrameReader, ReadError};
use super::tcp::LinkTcp;
use super::tcp_fallback::{self, TcpFallbacks};
use super::tls_stream::TlsConnection;
use super::trust::LinkTrust;
use super::{Connection, FrameSender, SetupError, packets, socket, tcp};
use crate::frame::{Frame, FrameError, FrameKind, VERSION};
use crate::status::LinkError;

/// Time without an acknowledgement after which a link over UDP tries TCP. Its `DeliveryCheck` asks for two in each second.
const STALL_TIME: Duration = Duration::from_millis(1500);
/// First and longest pause before a link over TCP tries UDP again. The pause doubles each time.
const FIRST_UDP_PAUSE: Duration = Duration::from_secs(1);
const MAX_UDP_PAUSE: Duration = Duration::from_secs(30);
/// Maximum number of remembered addresses. After that, they are all forgotten, which only delays their next link.
const MAX_TCP_ADDRESSES: usize = 4096;

/// Connects to agents. Links over UDP share one socket, until one of them takes a TCP fallback.
#[derive(Clone)]
pub struct QuicConnector {
    /// The endpoint for new links over UDP.
    udp: Arc<Mutex<(Endpoint, Arc<TcpFallbacks>)>>,
    identity: LiveIdentity,
    configs: PeerConfigs<quinn::ClientConfig>,
    tcp_connector: TlsConnector,
    quic_over_tcp_connector: TlsConnector,
    fallback_connector: TlsConnector,
    /// Addresses whose last link used only TCP. UDP has no head start there.
    tcp_addresses: Arc<Mutex<HashSet<SocketAddr>>>,
    settings: LinkSettings,
    receive_buffer_bytes: usize,
}

impl QuicConnector {
    /// Creates a connector with the identity of a gateway or an agent. Requires a tokio runtime.
    pub fn new(identity: impl Into<LiveIdentity>, settings: LinkSettings) -> Result<Self, SetupError> {
        let socket = socket::open_any()?;
        let receive_buffer_bytes = socket::receive_buffer_bytes(&socket).map_err(socket_error)?;
        let identity = identity.into();
        let tls = |alpn| {
            mosec_tls::client_config(&identity, alpn).map(|config| TlsConnector::from(Arc::new(config)))
        };
        Ok(Self {
            udp: Arc::new(Mutex::new(create_endpoint(socket)?)),
            configs: client_configs(identity.clone(), receive_buffer_bytes)?,
            tcp_connector: tls(ALPN)?,
            quic_over_tcp_connector: tls(quic_over_tcp::ALPN)?,
            fallback_connector: tls(tcp_fallback::ALPN)?,
            tcp_addresses: Arc::default(),
            identity,
            settings,
            receive_buffer_bytes,
        })
    }

    /// Returns the size of the socket's receive buffer.
    pub fn receive_buffer_bytes(&self) -> usize {
        self.receive_buffer_bytes
    }

    /// Connects to the agent at `address` (`host:port`), whose host name is resolved each time.
    ///
    /// # Errors
    ///
    /// Returns an error if the agent does not respond in time, or is not the node `expected`.
    pub async fn connect(&self, address: &str, expected: Option<&NodeId>) -> Result<Connection, LinkError> {
        let mut tcp_error = None;
        let attempt = self.connect_to_any(address, expected, Some(&mut tcp_error));
        let mut reason = match attempt.await {
            Ok(connection) => return Ok(connection),
            Err(ConnectError::Protocol(error)) => return Err(LinkError::Protocol(error)),
            Err(ConnectError::Other(reason)) => reason,
        };
        if let Some(cause) = tcp_error {
            reason = format!("{reason}; over TCP: {cause}");
        }
        let peer = address.to_owned();
        Err(LinkError::Connect { peer, reason })
    }

    /// Waits until the other transport is better for `link`, and returns a new link that uses it. This is UDP as soon as it
    /// works, or TCP if UDP has stopped. In the second case, `link` continues through a TCP fallback.
    ///
    /// `switches`: the number of earlier successors for this node.
    pub async fn successor(
        &self,
        address: &str,
        node: &NodeId,
        link: &FrameSender,
        switches: u32,
    ) -> Connection {
        // The link may also get a TCP fallback from another one to the same agent.
        while !link.is_tcp_only() {
            let Some(before @ (mut peer, _)) = link.acknowledgements() else {
                return pending().await;
            };
            peer.set_ip(peer.ip().to_canonical());
            let has_no_acks = || link.acknowledgements() == Some(before);
            let was_silent = link.is_silent();
            sleep(STALL_TIME).await;
            // If the MTU has fallen below the minimum of QUIC, small packets still arrive. And an agent that receives nothing
            // repeats its last acknowledgement.
            let loses_frames = was_silent && !has_no_acks();
            let is_stalled = || has_no_acks() || (loses_frames && link.is_silent());
            // An agent that only pauses completes no handshake either, and afterwards it acknowledges packets again.
            let responds = timeout(
                self.settings.connect_timeout,
                tcp::connect_tls(peer, &self.fallback_connector),
            );
            if is_stalled()
                && let Ok(Ok(stream)) = responds.await
                && is_stalled()
                && let Ok(connection) = self.connect(address, Some(node)).await
                && connection.sender.is_tcp_only()
            {
                self.start_fallback(link, stream);
                return connection;
            }
        }
        // Some firewalls pass the start of each UDP flow, and then block it.
        let mut pause = FIRST_UDP_PAUSE * 4u32.pow(switches.min(5));
        loop {
            sleep(pause).await;
            if let Ok(connection) = self.connect_to_any(address, Some(node), None).await {
                return connection;
            }
            pause = (pause * 2).min(MAX_UDP_PAUSE);
        }
    }

    fn start_fallback(&self, link: &FrameSender, stream: TlsConnection) {
        let Some((fallbacks, agent)) = link.over_udp() else {
            return;
        };
        // On the same socket, new links to this agent would take the TCP fallback too, and UDP would seem to work.
        let mut udp = self.udp.lock();
        if Arc::ptr_eq(&udp.1, fallbacks) {
            match socket::open_any().and_then(create_endpoint) {
                Ok(endpoint) => *udp = endpoint,
                Err(error) => tracing::debug!(%error, "new links share the socket of a fallback"),
            }
        }
        fallbacks.clone().start(stream, agent, pending());
    }

    /// `tcp_error`: the place for the cause if TCP fails. Without one, only UDP is tried.
    async fn connect_to_any(
        &self,
        address: &str,
        expected: Option<&NodeId>,
        mut tcp_error: Option<&mut Option<String>>,
    ) -> Result<Connection, ConnectError> {
        let mut last_error = ConnectError::Other("the host name has no address".into());
        let timed_out = |_| ConnectError::Other(self.timeout_message());
        let found = timeout(self.settings.connect_timeout, tokio::net::lookup_host(address));
        let addresses: Vec<_> = found.await.map_err(timed_out)??.collect();
        // Each address has its share of the time. Otherwise, one that does not respond would use all of it.
        let time_limit = self.settings.connect_timeout / (addresses.len().max(1) as u32);
        for address in addresses {
            let connected = tokio::select! {
                biased; // prefers UDP if this process was suspended
                connected = timeout(time_limit, self.connect_to(address, expected, None)) => connected,
                Some(quic_over_tcp) = self.open_quic_over_tcp(address, time_limit, tcp_error.as_deref_mut()) => {
                    // The agent has responded. On a slow line, the rest of the time would never be enough.
                    timeout(self.settings.connect_timeout, self.connect_to(address, expected, Some(quic_over_tcp))).await
                }
            };
            match connected.map_err(timed_out).and_then(|connected| connected) {
                Ok(connection) => return Ok(connection),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Returns a QUIC-over-TCP connection when the head start of UDP has ended.
    ///
    /// By default, it is opened after 0.5 s, and returned 0.75 s after its handshake. QUIC repeats its first packet in between,
    /// when the agent is known to run. An agent that was busy or has just started therefore gets a link over UDP.
    async fn open_quic_over_tcp(
        &self,
        address: SocketAddr,
        time_limit: Duration,
        cause: Option<&mut Option<String>>,
    ) -> Option<QuicOverTcp> {
        let cause = cause?;
        let has_head_start = !self.tcp_addresses.lock().contains(&address);
        if has_head_start {
            sleep(time_limit / 6).await;
        }
        loop {
            let opened = tcp::connect_tls(address, &self.quic_over_tcp_connector).await;
            *cause = opened.as_ref().err().map(describe_tcp_error);
            if has_head_start {
                sleep(time_limit / 4).await;
            }
            if has_head_start || opened.is_ok() {
                return QuicOverTcp::new(opened.ok()?, address, None).ok();
            }
            sleep(time_limit / 6).await;
        }
    }

    /// Connects through `quic_over_tcp`, or else over UDP.
    async fn connect_to(
        &self,
        address: SocketAddr,
        expected: Option<&NodeId>,
        mut quic_over_tcp: Option<QuicOverTcp>,
    ) -> Result<Connection, ConnectError> {
        let (endpoint, config, tcp) = match &quic_over_tcp {
            Some(quic_over_tcp) => (
                quic_over_tcp.endpoint.clone(),
                &self.configs.quic_over_tcp,
                quic_over_tcp.tcp.clone(),
            ),
            None => {
                let (endpoint, fallbacks) = self.udp.lock().clone();
                (
                    endpoint,
                    self.configs.for_peer(address),
                    Arc::new(LinkTcp::with_fallbacks(fallbacks)),
                )
            }
        };
        let own = self.identity.current().certificate().clone();
        let connecting = endpoint
            .connect_with(config.clone(), address, Role::Agent.dns_name())
            .map_err(|error| ConnectError::Other(error.to_string()))?;
        let handshake = async {
            let quic = connecting.await.map_err(|error| self.connect_error(&error))?;
            let trust = LinkTrust::new(&quic, &self.identity, own)
                .ok_or_else(|| ConnectError::Other("its certificate has no valid name and role".into()))?;
            let parts = self
                .receive_hello(&quic, tcp, trust.peer.peer().clone(), expected)
                .await;
            if let Err(ConnectError::Protocol(error)) = &parts {
                close_with_reason(&quic, CloseCode::Protocol, &reason_for_peer(error));
            }
            parts.map(|parts| (quic, trust, parts))
        };
        let (quic, trust, parts) = match &mut quic_over_tcp {
            Some(quic_over_tcp) => quic_over_tcp.during(handshake).await??,
            None => handshake.await?,
        };
        self.remember(address, parts.tcp.is_quic_over_tcp);
        if let Some(quic_over_tcp) = quic_over_tcp {
            // The task needs no owner, because it ends with the link.
            tokio::spawn(quic_over_tcp.run(quic.clone(), pending()));
        }
        if self.settings.tcp_on_loopback || !is_loopback(address) {
            let (connector, agent) = (self.tcp_connector.clone(), parts.peer.clone());
            tokio::spawn(tcp::connect(address, connector, quic, agent, parts.tcp.clone()));
        }
        let (connection, writer) = parts.into_connection();
        tokio::spawn(trust.watch(connection.outdated.clone(), writer));
        Ok(connection)
    }

    fn remember(&self, address: SocketAddr, is_tcp_only: bool) {
        let mut addresses = self.tcp_addresses.lock();
        if addresses.len() >= MAX_TCP_ADDRESSES {
            addresses.clear();
        }
        match is_tcp_only {
            true => addresses.insert(address),
            false => addresses.remove(&address),
        };
    }

    /// Accepts the common stream, reads the agent's `Hello`, and checks that the agent is the expected node.
    async fn receive_hello(
        &self,
        quic: &quinn::Connection,
        tcp: Arc<LinkTcp>,
        peer: PeerIdentity,
        expected: Option<&NodeId>,
    ) -> Result<ConnectionParts<quinn::RecvStream, quinn::SendStream>, ConnectError> {
        let expected = expected.unwrap_or(&peer.name);
        check_name(expected, &peer.name)?;
        // If the agent rejects the certificate of this process, the handshake succeeds, but this call fails.
        let accepted = tokio::select! {
            biased; // an agent of this version opens the common stream first
            common = quic.accept_bi() => common.map(|(writer, stream)| (Some(writer), stream)),
            // Agents with version 2 send their `Hello` on such a stream. Reading it reports the version.
            other = quic.accept_uni() => other.map(|stream| (None, stream)),
        };
        let (writer, stream) = accepted.map_err(|error| self.connect_error(&error))?;
        let mut reader = FrameReader::new(stream, self.settings.max_body_bytes);
        match reader.next().await {
            Ok(Frame::Hello { node, .. }) => check_name(expected, &node)?,
            Ok(other) => return Err(FrameError::Unexpected(other.kind()).into()),
            Err(ReadError::Frame(error)) => return Err(error.into()),
            Err(ReadError::Io(error)) => {
                return Err(match quic.close_reason() {
                    Some(reason) => self.connect_error(&reason),
                    None => error.into(),
                });
            }
        }
        Ok(ConnectionParts {
            peer,
            reader,
            writer: writer.ok_or(FrameError::Unexpected(FrameKind::Hello))?,
            quic: Some(quic.clone()),
            tcp,
            heartbeat: None,
            close_grace: self.settings.close_grace,
        })
    }

    /// Describes why a connection ended before it was ready.
    fn connect_error(&self, error: &ConnectionError) -> ConnectError {
        ConnectError::Other(match (error, link_error(error)) {
            // The idle timeout of QUIC may expire before the timeout of the attempt.
            (ConnectionError::TimedOut, _) => self.timeout_message(),
            (_, LinkError::Lost(reason)) => reason,
            (_, other) => other.to_string(),
        })
    }

    fn timeout_message(&self) -> String {
        format!("no response within {:?}", self.settings.connect_timeout)
    }
}

fn create_endpoint(socket: UdpSocket) -> Result<(Endpoint, Arc<TcpFallbacks>), SetupError> {
    let mut config = EndpointConfig::default();
    set_max_packet_size(&mut config)?;
    packets::endpoint(config, None, socket).map_err(socket_error)
}

fn socket_error(source: io::Error) -> SetupError {
    let address = (Ipv6Addr::UNSPECIFIED, 0).into();
    SetupError::Socket { address, source }
}

/// Error of an attempt to connect.
enum ConnectError {
    /// The peer is another node, or has violated the protocol.
    Protocol(FrameError),
    Other(String),
}

impl From<FrameError> for ConnectError {
    fn from(error: FrameError) -> Self {
        Self::Protocol(error)
    }
}

impl From<io::Error> for ConnectError {
    fn from(error: io::Error) -> Self {
        Self::Other(error.to_string())
    }
}

/// Describes why a TCP connection or its TLS handshake has failed.
fn describe_tcp_error(error: &io::Error) -> String {
    let tls = error
        .get_ref()
        .and_then(|error| error.downcast_ref::<rustls::Error>());
    match (tls, error.kind()) {
        (Some(rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol)), _) => {
            "the agent needs UDP: upgrade it, or open its UDP port".into()
        }
        (Some(error), _) => error.to_string(),
        (None, io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) => {
            "the connection was closed: check that the agent runs behind this port".into()
        }
        (None, io::ErrorKind::ConnectionRefused) => {
            "connection refused: check that the agent or its tunnel listens on this port".into()
        }
        (None, _) => error.to_string(),
    }
}

/// Describes an error in the agent's `Hello` for the agent's log.
fn reason_for_peer(error: &FrameError) -> String {
    match error {
        FrameError::Version(found) => format!("it uses version {VERSION} of the link protocol, not {found}"),
        _ => String::new(),
    }
}

fn check_name(expected: &NodeId, found: &NodeId) -> Result<(), ConnectError> {
    if expected == found {
        return Ok(());
    }
    Err(FrameError::WrongPeer {
        expected: expected.to_string(),
        found: found.to_string(),
    }
    .into())
}
