//! Opens links to agents.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use mosec_types::NodeId;
use quinn::{ConnectionError, Endpoint, EndpointConfig};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::close_code::{CloseCode, close_with_reason, link_error};
use super::config::{ALPN, PeerConfigs, Settings, client_configs, is_loopback, set_max_packet_size};
use super::connection::ConnectionParts;
use super::reader::{FrameReader, ReadError};
use super::trust::LinkTrust;
use super::{Connection, SetupError, packets, socket, tcp};
use crate::link::LinkError;
use crate::link::frame::{Frame, FrameError, Kind, VERSION};
use crate::tls::{self, LiveIdentity, PeerIdentity, Role};

/// Connects to agents. All links share one socket.
#[derive(Clone)]
pub struct QuicConnector {
    endpoint: Endpoint,
    identity: LiveIdentity,
    configs: PeerConfigs<quinn::ClientConfig>,
    tcp_connector: TlsConnector,
    settings: Settings,
    receive_buffer_bytes: usize,
}

impl QuicConnector {
    /// Creates a connector with the identity of a gateway or an agent. Requires a tokio runtime.
    pub fn new(identity: impl Into<LiveIdentity>, settings: Settings) -> Result<Self, SetupError> {
        let socket = socket::open_any()?;
        let socket_error = |source| SetupError::Socket {
            address: (std::net::Ipv6Addr::UNSPECIFIED, 0).into(),
            source,
        };
        let receive_buffer_bytes = socket::receive_buffer_bytes(&socket).map_err(socket_error)?;
        let mut config = EndpointConfig::default();
        set_max_packet_size(&mut config)?;
        let endpoint = packets::endpoint(config, None, socket).map_err(socket_error)?;
        let identity = identity.into();
        let tls = tls::client_config(&identity, ALPN)?;
        Ok(Self {
            endpoint,
            configs: client_configs(identity.clone(), receive_buffer_bytes)?,
            identity,
            tcp_connector: TlsConnector::from(Arc::new(tls)),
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
        let cannot_connect = |reason: String| LinkError::Connect {
            peer: address.to_owned(),
            reason,
        };
        match timeout(
            self.settings.connect_timeout,
            self.connect_to_any(address, expected),
        )
        .await
        {
            Ok(Ok(connection)) => Ok(connection),
            Ok(Err(ConnectError::Protocol(error))) => Err(LinkError::Protocol(error)),
            Ok(Err(ConnectError::Other(reason))) => Err(cannot_connect(reason)),
            Err(_) => Err(cannot_connect(self.timeout_message())),
        }
    }

    async fn connect_to_any(
        &self,
        address: &str,
        expected: Option<&NodeId>,
    ) -> Result<Connection, ConnectError> {
        let mut last_error = ConnectError::Other("the host name has no address".into());
        let addresses: Vec<_> = tokio::net::lookup_host(address).await?.collect();
        // Each address has its share of the time. Otherwise, one that does not respond would use all of it.
        let time_limit = self.settings.connect_timeout / (addresses.len().max(1) as u32);
        for address in addresses {
            match timeout(time_limit, self.connect_to(address, expected)).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) => last_error = error,
                Err(_) => last_error = ConnectError::Other(self.timeout_message()),
            }
        }
        Err(last_error)
    }

    async fn connect_to(
        &self,
        address: SocketAddr,
        expected: Option<&NodeId>,
    ) -> Result<Connection, ConnectError> {
        let config = self.configs.for_peer(address).clone();
        let own = self.identity.current().certificate().clone();
        let connecting = self
            .endpoint
            .connect_with(config, address, Role::Agent.dns_name())
            .map_err(|error| ConnectError::Other(error.to_string()))?;
        let quic = connecting.await.map_err(|error| self.connect_error(&error))?;
        let trust = LinkTrust::new(&quic, &self.identity, own)
            .ok_or_else(|| ConnectError::Other("its certificate has no valid name and role".into()))?;
        let parts = self
            .receive_hello(&quic, trust.peer.peer().clone(), expected)
            .await;
        if let Err(ConnectError::Protocol(error)) = &parts {
            close_with_reason(&quic, CloseCode::Protocol, &reason_for_peer(error));
        }
        let parts = parts?;
        if self.settings.tcp_on_loopback || !is_loopback(address) {
            let (connector, agent) = (self.tcp_connector.clone(), parts.peer.clone());
            tokio::spawn(tcp::connect(address, connector, quic, agent, parts.tcp.clone()));
        }
        let (connection, writer) = parts.into_connection();
        tokio::spawn(trust.watch(connection.outdated.clone(), writer));
        Ok(connection)
    }

    /// Accepts the common stream, reads the agent's `Hello`, and checks that the agent is the expected node.
    async fn receive_hello(
        &self,
        quic: &quinn::Connection,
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
            writer: writer.ok_or(FrameError::Unexpected(Kind::Hello))?,
            quic: Some(quic.clone()),
            tcp: Arc::default(),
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
