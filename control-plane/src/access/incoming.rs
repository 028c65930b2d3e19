//! Accepts connections on the member's port: TCP, the TLS handshake, and the peer's identity.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, stream};
use mosec_wire::control::ALPN;
use mosec_wire::tls::{LiveIdentity, TlsError, server_config_with_optional_client_auth};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Sleep, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use crate::access::Caller;

/// Maximum number of concurrent TLS handshakes. Each uses about 30 KiB of memory. While the maximum is
/// reached, new connections are closed.
const MAX_HANDSHAKES: usize = 1024;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of connections from clients without a certificate. These clients can only join the cluster,
/// which is rare.
const MAX_ANONYMOUS: usize = 32;
/// Maximum duration of a connection without a client certificate. Joining is fast: the leader commits one log
/// entry and signs one certificate.
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after a connection could not be accepted. The usual cause is the limit of open files. The pause
/// gives other connections time to close.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A connection and the identity of its peer.
pub(crate) struct Connection {
    stream: Transport,
    caller: Caller,
    /// `None` if the peer has a certificate or the connection uses plain text.
    limit: Option<AnonymousLimit>,
}

enum Transport {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// Time limit of a connection without a client certificate, and its permit from
/// [`ConnectionAcceptor::anonymous_permits`].
struct AnonymousLimit {
    expires: Pin<Box<Sleep>>,
    _permit: OwnedSemaphorePermit,
}

/// Accepts connections. Uses plain text if `tls` is `None`.
struct ConnectionAcceptor {
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    /// Permits for connections without a client certificate.
    anonymous_permits: Arc<Semaphore>,
    handshakes: JoinSet<Option<Connection>>,
}

/// Returns a stream of accepted connections. The stream never ends, and its items are never errors.
pub(crate) fn connections(
    listener: TcpListener,
    identity: Option<LiveIdentity>,
) -> Result<impl Stream<Item = io::Result<Connection>> + Send, TlsError> {
    let tls = identity
        .map(|identity| server_config_with_optional_client_auth(identity, ALPN))
        .transpose()?;
    let acceptor = ConnectionAcceptor {
        listener,
        tls: tls.map(|config| TlsAcceptor::from(Arc::new(config))),
        anonymous_permits: Arc::new(Semaphore::new(MAX_ANONYMOUS)),
        handshakes: JoinSet::new(),
    };
    Ok(stream::unfold(acceptor, |mut acceptor| async {
        let connection = acceptor.next().await;
        Some((Ok(connection), acceptor))
    }))
}

impl ConnectionAcceptor {
    async fn next(&mut self) -> Connection {
        loop {
            tokio::select! {
                Some(ended) = self.handshakes.join_next() => {
                    if let Ok(Some(connection)) = ended {
                        return connection;
                    }
                }
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, address)) => {
                        let _ = stream.set_nodelay(true); // a failure only increases latency
                        let Some(tls) = self.tls.clone() else {
                            return Connection::plain(stream);
                        };
                        if self.handshakes.len() >= MAX_HANDSHAKES {
                            tracing::debug!(%address, "connection closed: too many handshakes in progress");
                            continue;
                        }
                        let anonymous_permits = self.anonymous_permits.clone();
                        self.handshakes.spawn(async move {
                            let result = timeout(HANDSHAKE_TIMEOUT, handshake(&tls, stream, anonymous_permits)).await;
                            let result = result.unwrap_or_else(|_| Err("timed out".into()));
                            result.inspect_err(|error| tracing::debug!(%address, %error, "handshake failed")).ok()
                        });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept a connection");
                        sleep(ACCEPT_PAUSE).await;
                    }
                },
            }
        }
    }
}

async fn handshake(
    tls: &TlsAcceptor,
    stream: TcpStream,
    anonymous_permits: Arc<Semaphore>,
) -> Result<Connection, Box<dyn std::error::Error + Send + Sync>> {
    let stream = tls.accept(stream).await?;
    let caller = Caller::from_certificates(stream.get_ref().1.peer_certificates())?;
    let limit = match caller {
        Caller::Anonymous => Some(AnonymousLimit {
            _permit: anonymous_permits
                .try_acquire_owned()
                .map_err(|_| "too many connections without a certificate")?,
            expires: Box::pin(sleep(ANONYMOUS_TIMEOUT)),
        }),
        Caller::Unchecked | Caller::Peer(_) => None,
    };
    Ok(Connection {
        stream: Transport::Tls(Box::new(stream)),
        caller,
        limit,
    })
}

impl Connection {
    fn plain(stream: TcpStream) -> Self {
        Self {
            stream: Transport::Plain(stream),
            caller: Caller::Unchecked,
            limit: None,
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(limit) = &mut self.limit
            && limit.expires.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        match &mut self.stream {
            Transport::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Transport::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.stream {
            Transport::Plain(stream) => Pin::new(stream).poll_write(context, data),
            Transport::Tls(stream) => Pin::new(stream).poll_write(context, data),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Transport::Plain(stream) => Pin::new(stream).poll_flush(context),
            Transport::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Transport::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Transport::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.stream {
            Transport::Plain(stream) => Pin::new(stream).poll_write_vectored(context, data),
            Transport::Tls(stream) => Pin::new(stream).poll_write_vectored(context, data),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.stream {
            Transport::Plain(stream) => stream.is_write_vectored(),
            Transport::Tls(stream) => stream.is_write_vectored(),
        }
    }
}
