//! Accepts client connections, performs their TLS handshake, and rejects those beyond the limits.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use mosec_telemetry::GaugeGuard;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::connection::{TOO_MANY_OF_CLIENT, serve_connection};
use super::counted::{ClientStream, CountedStream};
use super::idle::IdleWatch;
use super::tls::{self, Tls};
use crate::config::Config;
use crate::http::errors::with_client_limit;
use crate::limits::quota::ExceededQuota;
use crate::shared::Shared;

/// Maximum number of connections that get an error response at the same time because there are too many
/// connections. Further ones are closed without a response.
const MAX_REJECTIONS: usize = 64;
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Accepts connections and serves them on tasks of `connections`. Rejects those beyond the limits. Runs until
/// it is dropped.
pub(crate) async fn accept_connections(
    listener: &TcpListener,
    tls: Option<&Arc<Tls>>,
    shared: &Arc<Shared>,
    connections: &TaskTracker,
    closing: &CancellationToken,
) {
    let free_rejections = Arc::new(Semaphore::new(MAX_REJECTIONS));
    loop {
        let (stream, client) = accept(listener, &shared.config).await;
        let tls = tls.cloned();
        let exceeded = match shared.clients.admit_connection(client.ip()) {
            Ok(permit) => {
                let shared = shared.clone();
                let closing = closing.clone();
                let gauge = GaugeGuard::new(&shared.metrics.connections);
                connections.spawn(async move {
                    let stream = match tls {
                        None => Either::Left(stream),
                        // The box keeps the state of the handshake out of the tasks of plain connections.
                        Some(tls) => {
                            match Box::pin(start_tls(stream, client.ip(), &tls, &shared, &closing)).await {
                                Some(stream) => Either::Right(stream),
                                None => return,
                            }
                        }
                    };
                    let stream = CountedStream {
                        stream,
                        idle: Arc::new(IdleWatch::new()),
                        _permit: permit,
                        _gauge: gauge,
                    };
                    serve_connection(stream, client.ip(), &shared, closing).await;
                });
                continue;
            }
            Err(exceeded) => exceeded,
        };
        // If the connection waited in the kernel instead, its client could not distinguish this from a broken server.
        if exceeded == ExceededQuota::Total {
            shared.metrics.rejected_connections.inc();
        }
        if let Ok(permit) = free_rejections.clone().try_acquire_owned() {
            let (status, text) = describe_rejection(exceeded, shared.config.http.max_client_connections);
            log_rejection(shared, client.ip(), status);
            connections.spawn(async move {
                // The connection is closed even if the client has not received the response.
                let _ =
                    tokio::time::timeout(REJECTION_TIMEOUT, reject_connection(stream, tls, status, &text))
                        .await;
                drop(permit);
            });
        }
    }
}

/// Waits for the next connection, and sets its options.
pub(super) async fn accept(listener: &TcpListener, config: &Config) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                if let Err(error) = set_socket_options(&stream, config) {
                    tracing::debug!(%error, "cannot set socket options");
                }
                return (stream, peer);
            }
            Err(error) => {
                // The most likely reason is the limit of open files. Retry when other connections may have closed.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

fn set_socket_options(stream: &TcpStream, config: &Config) -> io::Result<()> {
    // Send responses at once instead of waiting for more data to fill a packet.
    stream.set_nodelay(true)?;
    mosec_os::network::set_write_timeout(stream, config.write_timeout)
}

/// Performs the TLS handshake. Returns `None` if it fails or times out, or if the gateway closes its connections.
async fn start_tls(
    stream: TcpStream,
    client: IpAddr,
    tls: &Tls,
    shared: &Shared,
    closing: &CancellationToken,
) -> Option<Box<TlsStream<TcpStream>>> {
    let handshake = async {
        match tls::starts_with_handshake(&stream).await {
            None => Ok(None),
            Some(true) => tls.acceptor.accept(stream).await.map(Some),
            Some(false) => {
                // `mosectl health` recognizes the status.
                let text = "this port uses TLS: use https:// instead of http://";
                log_rejection(shared, client, StatusCode::UPGRADE_REQUIRED);
                respond_and_close(stream, StatusCode::UPGRADE_REQUIRED, "upgrade: TLS/1.3", text).await?;
                Err(io::Error::other("the client uses plain HTTP"))
            }
        }
    };
    let handshake = tokio::time::timeout(shared.config.handshake_timeout, handshake);
    let result = closing.run_until_cancelled(handshake).await?;
    match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(stream) => stream.map(Box::new),
        Err(error) => {
            shared.metrics.failed_handshakes.inc();
            tracing::debug!(%error, "TLS handshake failed");
            None
        }
    }
}

fn log_rejection(shared: &Shared, client: IpAddr, status: StatusCode) {
    if let Some(log) = &shared.access_log {
        log.write_rejected_connection(client, status.as_u16());
    }
}

/// `limit`: the configured limit for each client address.
fn describe_rejection(exceeded: ExceededQuota, limit: Option<NonZeroUsize>) -> (StatusCode, String) {
    match exceeded {
        ExceededQuota::Total => (StatusCode::SERVICE_UNAVAILABLE, "too many connections".into()),
        ExceededQuota::Client => (
            StatusCode::TOO_MANY_REQUESTS,
            with_client_limit(TOO_MANY_OF_CLIENT, limit),
        ),
    }
}

async fn reject_connection(
    stream: TcpStream,
    tls: Option<Arc<Tls>>,
    status: StatusCode,
    text: &str,
) -> io::Result<()> {
    let stream: ClientStream = match tls {
        None => Either::Left(stream),
        Some(tls) => Either::Right(Box::new(tls.http1_acceptor.accept(stream).await?)),
    };
    respond_and_close(stream, status, "retry-after: 1", text).await
}

/// Sends an HTTP/1.1 response without parsing the request.
async fn respond_and_close(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    status: StatusCode,
    header: &str,
    text: &str,
) -> io::Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let length = text.len();
    let response = format!(
        "HTTP/1.1 {status}\r\nserver: mosec/{version}\r\n{header}\r\nconnection: close\r\n\
         content-type: text/plain; charset=utf-8\r\ncontent-length: {length}\r\n\r\n{text}"
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Read the request before closing the connection. Closing it with unread bytes would reset it, and the client
    // might lose the response.
    let mut buffer = [0; 1024];
    while stream.read(&mut buffer).await? > 0 {}
    Ok(())
}
