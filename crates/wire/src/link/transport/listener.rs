//! Accepts links from upstreams.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt};
use quinn::Endpoint;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use super::close_code::{CloseCode, close};
use super::config::{ALPN, HANDSHAKE_TIMEOUT, ListenerConfig, PeerConfigs, server_configs};
use super::connection::ConnectionParts;
use super::reader::FrameReader;
use super::socket::receive_buffer_bytes;
use super::tcp::{LinkTcp, LinksWithoutTcp};
use super::trust::LinkTrust;
use super::{Connection, LinkSocket, SetupError, packets, peer_exit};
use crate::link::BoxFuture;
use crate::link::frame::{Frame, FrameError};
use crate::tls;

/// Maximum number of handshakes in progress. Further connections are rejected.
const MAX_HANDSHAKES: usize = 64;
/// Pause after an error of the TCP socket. Usually, the process has no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Silence after which the agent checks whether an upstream has exited. Behind a NAT, one that pauses may look the same.
const EXIT_CHECK_AFTER: Duration = Duration::from_secs(3);

/// Sockets of an agent, which accept links.
pub struct QuicListener {
    endpoint: Endpoint,
    configs: PeerConfigs<Arc<quinn::ServerConfig>>,
    config: ListenerConfig,
    tcp: TcpListener,
    tcp_acceptor: TlsAcceptor,
    links_without_tcp: LinksWithoutTcp,
    handshakes: Mutex<FuturesUnordered<BoxFuture<'static, Option<Connection>>>>,
    /// The writers of all links.
    writers: TaskTracker,
}

impl QuicListener {
    /// Opens the sockets. Requires a tokio runtime.
    pub fn bind(address: SocketAddr, config: ListenerConfig) -> Result<Self, SetupError> {
        Self::from_socket(LinkSocket::bind(address)?, config)
    }

    /// Listens on sockets that are already open. Requires a tokio runtime.
    pub fn from_socket(socket: LinkSocket, config: ListenerConfig) -> Result<Self, SetupError> {
        let address = socket.local_addr();
        let (socket, tcp) = socket.into_sockets();
        let socket_error = |source| SetupError::Socket { address, source };
        let receive_buffer_bytes = receive_buffer_bytes(&socket).map_err(socket_error)?;
        let configs = server_configs(&config, receive_buffer_bytes)?;
        let endpoint_config = config.reset_secret.endpoint_config()?;
        let server_config = configs.for_peer(address).as_ref().clone();
        let endpoint =
            packets::endpoint(endpoint_config, Some(server_config), socket).map_err(socket_error)?;
        let tcp = tcp.listen();
        let tls = tls::server_config(&config.identity, &config.allowed, ALPN)?;
        Ok(Self {
            endpoint,
            configs,
            config,
            tcp: tcp.map_err(|source| SetupError::TcpSocket { address, source })?,
            tcp_acceptor: TlsAcceptor::from(Arc::new(tls)),
            links_without_tcp: LinksWithoutTcp::default(),
            handshakes: Mutex::default(),
            writers: TaskTracker::new(),
        })
    }

    /// Returns the address with the selected port.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Returns the next link from an upstream with a valid certificate, or `None` after [`QuicListener::shutdown`].
    ///
    /// Handshakes make progress only while this is awaited.
    ///
    /// # Cancel safety
    ///
    /// No link is lost if the future is dropped.
    pub async fn accept(&self) -> Option<Connection> {
        let mut handshakes = self.handshakes.lock().await;
        loop {
            tokio::select! {
                Some(connection) = handshakes.next() => {
                    if connection.is_some() {
                        return connection;
                    }
                }
                incoming = self.endpoint.accept() => {
                    let incoming = incoming?;
                    if handshakes.len() < MAX_HANDSHAKES {
                        handshakes.push(self.handshake(incoming));
                    } else {
                        debug!(address = %incoming.remote_address(), "connection rejected: too many handshakes in progress");
                        incoming.refuse();
                    }
                }
                (stream, address) = accept_tcp(&self.tcp) => {
                    // The upstream repeats attempts that fail.
                    if handshakes.len() < MAX_HANDSHAKES {
                        handshakes.push(self.tcp_handshake(stream, address));
                    }
                }
            }
        }
    }

    /// Rejects new links, gives closed links time to send their last frames, and then ends all others.
    pub async fn shutdown(&self) {
        self.writers.close();
        self.endpoint.set_server_config(None);
        let grace = self.config.settings.close_grace * 2;
        let _ = timeout(grace, self.writers.wait()).await;
        self.endpoint.close(CloseCode::Draining.to_wire(), b"");
        let _ = timeout(grace, self.endpoint.wait_idle()).await;
    }

    fn handshake(&self, incoming: quinn::Incoming) -> BoxFuture<'static, Option<Connection>> {
        let address = incoming.remote_address();
        let quinn_config = Arc::clone(self.configs.for_peer(address));
        let config = self.config.clone();
        let writers = self.writers.clone();
        let links_without_tcp = self.links_without_tcp.clone();
        Box::pin(async move {
            match timeout(
                HANDSHAKE_TIMEOUT,
                accept_connection(incoming, quinn_config, &config, &links_without_tcp),
            )
            .await
            {
                Ok(Ok((parts, trust))) => {
                    let (connection, writer) = parts.into_connection();
                    writers.spawn(trust.watch(connection.outdated.clone(), writer));
                    let hello = Frame::Hello {
                        node: config.identity.current().peer().name.clone(),
                        incarnation: config.incarnation,
                    };
                    // This frame is never too large.
                    let _ = connection.sender.send(hello);
                    Some(connection)
                }
                Ok(Err(error)) => {
                    debug!(%address, %error, "connection rejected");
                    None
                }
                Err(_) => {
                    debug!(%address, "connection rejected: the handshake took too long");
                    None
                }
            }
        })
    }

    fn tcp_handshake(
        &self,
        stream: TcpStream,
        address: SocketAddr,
    ) -> BoxFuture<'static, Option<Connection>> {
        let accepted = self
            .links_without_tcp
            .clone()
            .accept(stream, self.tcp_acceptor.clone());
        Box::pin(async move {
            match timeout(HANDSHAKE_TIMEOUT, accepted).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => debug!(%address, %error, "TCP connection rejected"),
                Err(_) => debug!(%address, "TCP connection rejected: the handshake took too long"),
            }
            None
        })
    }
}

async fn accept_tcp(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                debug!(%error, "cannot accept a TCP connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Closes a link if its upstream exits, so that its requests are cancelled and other upstreams get its credits.
async fn close_after_exit(quic: quinn::Connection, tcp: Arc<LinkTcp>) {
    tokio::select! {
        _ = quic.closed() => {}
        () = peer_exit::wait(&quic, &tcp, EXIT_CHECK_AFTER) => {
            debug!(address = %quic.remote_address(), "upstream has exited");
            close(&quic, CloseCode::Silent);
        }
    }
}

async fn accept_connection(
    incoming: quinn::Incoming,
    quinn_config: Arc<quinn::ServerConfig>,
    config: &ListenerConfig,
    links_without_tcp: &LinksWithoutTcp,
) -> Result<(ConnectionParts<quinn::RecvStream, quinn::SendStream>, LinkTrust), quinn::ConnectionError> {
    let own = config.identity.current().certificate().clone();
    let quic = incoming.accept_with(quinn_config)?.await?;
    // TLS has already checked the names in the certificate.
    let Some(trust) = LinkTrust::new(&quic, &config.identity, own) else {
        close(&quic, CloseCode::Protocol);
        return Err(quinn::ConnectionError::LocallyClosed);
    };
    let peer = trust.peer.peer().clone();
    // The handshake contains the limit for streams. Upstreams with version 2 permit none of this kind.
    let Some(opened) = quic.open_bi().now_or_never() else {
        let cause = FrameError::Version(2);
        warn!(peer = %peer.name, role = peer.role.name(), %cause, "upstream cannot be served");
        // Such an upstream tries again as soon as the connection ends.
        return Err(quic.closed().await);
    };
    let (writer, reader) = opened?;
    let settings = &config.settings;
    let tcp = Arc::default();
    links_without_tcp.add(&quic, peer.clone(), &tcp);
    tokio::spawn(close_after_exit(quic.clone(), tcp.clone()));
    let parts = ConnectionParts {
        peer,
        reader: FrameReader::new(reader, settings.max_body_bytes),
        writer,
        quic: Some(quic),
        tcp,
        heartbeat: Some(settings.heartbeat),
        // This is twice the time of the upstream, so that the upstream closes the connection first.
        close_grace: settings.close_grace * 2,
    };
    Ok((parts, trust))
}
