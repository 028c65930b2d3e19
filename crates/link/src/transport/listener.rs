//! Accepts links from upstreams.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt};
use quinn::Endpoint;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use super::close_code::{CloseCode, close};
use super::config::{ALPN, HANDSHAKE_TIMEOUT, ListenerConfig, PeerConfigs, server_configs};
use super::connection::ConnectionParts;
use super::quic_over_tcp::{self, QuicOverTcp};
use super::reader::FrameReader;
use super::socket::receive_buffer_bytes;
use super::tcp::{LinkTcp, LinksWithoutTcp, accept_tls};
use super::tcp_fallback::{self, TcpFallbacks};
use super::tls_stream::TlsConnection;
use super::trust::{LinkTrust, until_distrusted};
use super::{Connection, LinkSocket, SetupError, packets, peer_exit};
use crate::frame::{Frame, FrameError};

/// Maximum number of handshakes in progress, for each of UDP and TCP. Further connections are rejected.
const MAX_HANDSHAKES: usize = 64;
/// Pause after an error of the TCP socket. Usually, the process has no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Silence after which the agent checks whether an upstream has exited. Behind a NAT, one that pauses may look the same.
const EXIT_CHECK_AFTER: Duration = Duration::from_secs(3);

/// Sockets of an agent, which accept links.
pub struct QuicListener {
    endpoint: Endpoint,
    tcp: TcpListener,
    /// The handshakes over UDP, and those over TCP.
    handshakes: Mutex<[FuturesUnordered<Handshake>; 2]>,
    acceptor: Arc<Acceptor>,
}

type Handshake = BoxFuture<'static, Option<Connection>>;

/// The state that all handshakes share.
struct Acceptor {
    configs: PeerConfigs<Arc<quinn::ServerConfig>>,
    config: ListenerConfig,
    tls: TlsAcceptor,
    links_without_tcp: LinksWithoutTcp,
    fallbacks: Arc<TcpFallbacks>,
    /// The writers of all links.
    writers: TaskTracker,
    quic_over_tcp: TaskTracker,
    close_quic_over_tcp: CancellationToken,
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
        let (endpoint, fallbacks) =
            packets::endpoint(endpoint_config, Some(server_config), socket).map_err(socket_error)?;
        let tcp = tcp.listen();
        let mut tls = mosec_tls::server_config(&config.identity, &config.allowed, ALPN)?;
        tls.alpn_protocols
            .extend([quic_over_tcp::ALPN, tcp_fallback::ALPN].map(<[u8]>::to_vec));
        Ok(Self {
            endpoint,
            tcp: tcp.map_err(|source| SetupError::TcpSocket { address, source })?,
            handshakes: Mutex::default(),
            acceptor: Arc::new(Acceptor {
                configs,
                config,
                tls: TlsAcceptor::from(Arc::new(tls)),
                links_without_tcp: LinksWithoutTcp::default(),
                fallbacks,
                writers: TaskTracker::new(),
                quic_over_tcp: TaskTracker::new(),
                close_quic_over_tcp: CancellationToken::new(),
            }),
        })
    }

    /// Returns the address with the selected port.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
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
        let [over_udp, over_tcp] = &mut *handshakes;
        loop {
            let connection = tokio::select! {
                Some(connection) = over_udp.next() => connection,
                Some(connection) = over_tcp.next() => connection,
                incoming = self.endpoint.accept() => {
                    let incoming = incoming?;
                    let address = incoming.remote_address();
                    if over_udp.len() < MAX_HANDSHAKES {
                        over_udp.push(handshake(address, self.acceptor.clone().over_udp(incoming)));
                    } else {
                        debug!(%address, "connection rejected: too many handshakes in progress");
                        incoming.refuse();
                    }
                    None
                }
                (stream, address) = accept_tcp(&self.tcp) => {
                    // The upstream repeats attempts that fail.
                    if over_tcp.len() < MAX_HANDSHAKES {
                        over_tcp.push(handshake(address, self.acceptor.clone().over_tcp(stream, address)));
                    }
                    None
                }
            };
            if connection.is_some() {
                return connection;
            }
        }
    }

    /// Rejects new links, gives closed links time to send their last frames, and then ends all others.
    pub async fn shutdown(&self) {
        let acceptor = &self.acceptor;
        acceptor.writers.close();
        acceptor.quic_over_tcp.close();
        self.endpoint.set_server_config(None);
        let grace = acceptor.config.settings.close_grace * 2;
        let _ = timeout(grace, acceptor.writers.wait()).await;
        self.endpoint.close(CloseCode::Draining.to_wire(), b"");
        acceptor.close_quic_over_tcp.cancel();
        let ended = async { tokio::join!(self.endpoint.wait_idle(), acceptor.quic_over_tcp.wait()) };
        let _ = timeout(grace, ended).await;
    }
}

/// Limits the time of a handshake, and logs its failure.
fn handshake(
    address: SocketAddr,
    accepted: impl Future<Output = io::Result<Option<Connection>>> + Send + 'static,
) -> Handshake {
    Box::pin(async move {
        match timeout(HANDSHAKE_TIMEOUT, accepted).await {
            Ok(Ok(connection)) => return connection,
            Ok(Err(error)) => debug!(%address, %error, "connection rejected"),
            Err(_) => debug!(%address, "connection rejected: the handshake took too long"),
        }
        None
    })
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

impl Acceptor {
    async fn over_udp(self: Arc<Self>, incoming: quinn::Incoming) -> io::Result<Option<Connection>> {
        let own = self.config.identity.current().certificate().clone();
        let config = self.configs.for_peer(incoming.remote_address()).clone();
        let quic = incoming.accept_with(config)?.await?;
        Ok(Some(self.start_link(quic, own, Arc::default()).await?))
    }

    /// Returns `None` if the connection belongs to an existing link, as its TCP fallback or for its large frames.
    async fn over_tcp(
        self: Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
    ) -> io::Result<Option<Connection>> {
        let stream = accept_tls(stream, &self.tls).await?;
        match stream.get_ref().1.alpn_protocol() {
            Some(quic_over_tcp::ALPN) => {}
            Some(tcp_fallback::ALPN) => return self.start_fallback(stream, address).map(|()| None),
            _ => return self.links_without_tcp.accept(stream).await.map(|()| None),
        }
        let own = self.config.identity.current().certificate().clone();
        let mut quic_over_tcp =
            QuicOverTcp::new(stream, address, Some(self.configs.quic_over_tcp.as_ref().clone()))?;
        let quic = quic_over_tcp.accept().await?;
        if self.quic_over_tcp.is_closed() {
            return Err(io::Error::other("the agent stops"));
        }
        let tcp = quic_over_tcp.tcp.clone();
        self.quic_over_tcp
            .spawn(quic_over_tcp.run(quic.clone(), self.close_quic_over_tcp.clone().cancelled_owned()));
        Ok(Some(self.start_link(quic, own, tcp).await?))
    }

    fn start_fallback(&self, stream: TlsConnection, address: SocketAddr) -> io::Result<()> {
        let identity = self.config.identity.clone();
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let peer = identity.inspect(chain).map_err(io::Error::other)?;
        let own = identity.current().certificate().clone();
        let distrusted = async move {
            until_distrusted(&identity, &peer, &own, CancellationToken::new()).await;
        };
        self.fallbacks
            .clone()
            .start(stream, tcp_fallback::address_of(address), distrusted);
        Ok(())
    }

    /// `own`: the certificate of this process from before the handshake.
    async fn start_link(
        &self,
        quic: quinn::Connection,
        own: mosec_tls::Certificate,
        tcp: Arc<LinkTcp>,
    ) -> Result<Connection, quinn::ConnectionError> {
        let config = &self.config;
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
        self.links_without_tcp.add(&quic, peer.clone(), &tcp);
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
        let (connection, writer) = parts.into_connection();
        self.writers
            .spawn(trust.watch(connection.outdated.clone(), writer));
        // This frame is never too large.
        let _ = connection.sender.send(Frame::Hello {
            node: config.identity.current().peer().name.clone(),
            incarnation: config.incarnation,
        });
        Ok(connection)
    }
}
