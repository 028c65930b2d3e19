//! Accepts client connections, limits their number, and closes those that are idle for too long.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, HeaderValue, RETRY_AFTER};
use hyper::service::service_fn;
use hyper::{Method, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use mosec_telemetry::{GaugeGuard, raise_open_file_limit};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::Config;
use crate::http::cors::{self, Access};
use crate::http::errors::{ErrorFormat, with_client_limit};
use crate::http::request_body;
use crate::http::response::{self, HttpResponse, ResponseBody};
use crate::http::stall::StreamExecutor;
use crate::limits::quota::{Exceeded, Permit};
use crate::listen::tls::{self, Tls};
use crate::request::engine::BodyError;
use crate::request::{self, Shared};

/// Maximum size of each buffer of a connection or stream. Hyper's default is 400 KiB.
const BUFFER_BYTES: usize = 64 * 1024;
/// Maximum size of the path and the headers of a request. In HTTP/1, hyper also limits the number of headers to 100.
const MAX_HEAD_BYTES: u32 = 64 * 1024;
/// Maximum number of requests in progress on one HTTP/2 connection. This is hyper's default.
const MAX_STREAMS: u32 = 200;
/// Interval and timeout of the pings that detect broken HTTP/2 connections.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Number of open files that this process needs for other purposes than client connections, such as links and logs.
const OTHER_FILES: u64 = 512;

/// Maximum number of connections that get an error response at the same time because there are too many
/// connections. Further ones are closed without a response.
const MAX_REJECTIONS: usize = 64;
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);
const TOO_MANY_OF_CLIENT: &str = "too many connections from this address";

/// A connection without or with TLS.
type ClientStream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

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
                let (shared, closing) = (shared.clone(), closing.clone());
                let gauge = GaugeGuard::new(&shared.metrics.connections);
                connections.spawn(async move {
                    let stream = match tls {
                        None => Either::Left(stream),
                        // The box keeps the state of the handshake out of the tasks of plain connections.
                        Some(tls) => match Box::pin(start_tls(stream, &tls, &shared, &closing)).await {
                            Some(stream) => Either::Right(stream),
                            None => return,
                        },
                    };
                    let stream = CountedStream {
                        stream,
                        activity: Arc::new(Activity::new()),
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
        if exceeded == Exceeded::Total {
            shared.metrics.rejected_connections.inc();
        }
        if let Ok(permit) = free_rejections.clone().try_acquire_owned() {
            let limit = shared.config.http.max_client_connections;
            connections.spawn(async move {
                // The connection is closed even if the client has not received the response.
                let _ =
                    tokio::time::timeout(REJECTION_TIMEOUT, reject_connection(stream, tls, exceeded, limit))
                        .await;
                drop(permit);
            });
        }
    }
}

/// Waits for the next connection, and sets its options.
pub(crate) async fn accept(listener: &TcpListener, config: &Config) -> (TcpStream, SocketAddr) {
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

/// Performs the TLS handshake. Returns `None` if it fails or times out, or if the gateway closes its connections.
async fn start_tls(
    stream: TcpStream,
    tls: &Tls,
    shared: &Shared,
    closing: &CancellationToken,
) -> Option<Box<TlsStream<TcpStream>>> {
    let handshake = async {
        match tls::starts_with_handshake(&stream).await {
            None => Ok(None),
            Some(true) => tls.accept(stream).await.map(Some),
            Some(false) => {
                // `mosectl health` recognizes the status.
                let text = "this port uses TLS: use https:// instead of http://";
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

/// Returns the configured maximum number of connections, or less if the process cannot open enough files.
/// Raises the limit of open files if possible.
pub(crate) fn max_connections(config: &Config) -> usize {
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

/// `limit`: the configured limit for each client address.
async fn reject_connection(
    stream: TcpStream,
    tls: Option<Arc<Tls>>,
    exceeded: Exceeded,
    limit: Option<NonZeroUsize>,
) -> io::Result<()> {
    let stream: ClientStream = match tls {
        None => Either::Left(stream),
        Some(tls) => Either::Right(Box::new(tls.accept_http1(stream).await?)),
    };
    let (status, text) = match exceeded {
        Exceeded::Total => (StatusCode::SERVICE_UNAVAILABLE, "too many connections".into()),
        Exceeded::Client => (
            StatusCode::TOO_MANY_REQUESTS,
            with_client_limit(TOO_MANY_OF_CLIENT, limit),
        ),
    };
    respond_and_close(stream, status, "retry-after: 1", &text).await
}

/// Sends an HTTP/1.1 response without parsing the request.
async fn respond_and_close(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    status: StatusCode,
    header: &str,
    text: &str,
) -> io::Result<()> {
    let (version, length) = (env!("CARGO_PKG_VERSION"), text.len());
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

async fn serve_connection(
    stream: CountedStream,
    client: IpAddr,
    shared: &Arc<Shared>,
    closing: CancellationToken,
) {
    let activity = stream.activity.clone();
    let service = service_fn(|http: hyper::Request<Incoming>| {
        let (shared, guard) = (shared.clone(), ActiveRequest::new(&activity));
        async move {
            let access = Access::of(&shared.config.http.cors_origins, http.headers());
            if access == Some(Access::Denied)
                && let Some(origin) = cors::other_origin(&http)
            {
                shared.failure_log.write_denied_origin(origin);
            }
            // Preflights come before all other checks, because browsers send them without credentials and hide their errors.
            let preflight = access
                .as_ref()
                .and_then(|access| access.respond_to_preflight(&http));
            let (mut response, mut permit) = match preflight {
                Some(response) => (response, None),
                None if head_bytes(&http) > MAX_HEAD_BYTES as usize => (reject_head(), None),
                None => match shared.clients.admit_request(client, http.headers()) {
                    Ok(permit) => (request::handle(shared, client, http).await, permit),
                    Err(_) => (Box::pin(reject_request(&shared, http)).await, None),
                },
            };
            if let Some(access) = access {
                access.apply(response.headers_mut());
            }
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                guard.keep_until_closed(permit.take());
            }
            drop(guard);
            Ok::<_, Infallible>(response.map(|body| CountedBody {
                body,
                _permit: permit,
            }))
        }
    });
    let builder = http_builder(&shared.config);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => result,
        had_requests = activity.wait_until_idle(&shared.config) => {
            if !had_requests {
                tracing::debug!("closing a connection that sent no request");
                return;
            }
            connection.as_mut().graceful_shutdown();
            connection.await
        }
        () = closing.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(error, "connection ended");
    }
}

/// Returns the size of a request's head. Hyper only limits heads that are incomplete when its buffer is full.
fn head_bytes(http: &hyper::Request<Incoming>) -> usize {
    let path = http.uri().path_and_query().map_or(0, |path| path.as_str().len());
    let lines = http
        .headers()
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len());
    path + lines.sum::<usize>()
}

/// Returns the same response as hyper.
#[cold]
fn reject_head() -> HttpResponse {
    let mut response = response::text(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "");
    response
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Rejects a request through a proxy, because its client has too many.
async fn reject_request(shared: &Shared, http: hyper::Request<Incoming>) -> HttpResponse {
    let is_head = http.method() == Method::HEAD;
    let format = ErrorFormat::of_client(http.headers());
    request_body::discard_request(http).await;
    let text = with_client_limit(TOO_MANY_OF_CLIENT, shared.config.http.max_client_connections);
    let response = response::as_plain_text(response::text(StatusCode::TOO_MANY_REQUESTS, text));
    let mut response = format.apply(response, "connection_limit");
    response.headers_mut().insert(RETRY_AFTER, 1.into());
    response::add_request_id(&mut response, shared.request_ids.next());
    if is_head {
        response::without_body(response)
    } else {
        response
    }
}

fn set_socket_options(stream: &TcpStream, config: &Config) -> io::Result<()> {
    // Send responses at once instead of waiting for more data to fill a packet.
    stream.set_nodelay(true)?;
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(config.write_timeout))
}

fn http_builder(config: &Config) -> auto::Builder<StreamExecutor> {
    let mut builder = auto::Builder::new(StreamExecutor {
        write_timeout: config.write_timeout,
    });
    builder
        .http1()
        .timer(TokioTimer::new())
        // Hyper measures this from the end of the previous request, so it includes the idle time.
        .header_read_timeout(config.idle_timeout)
        .max_buf_size(BUFFER_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEAD_BYTES)
        .max_send_buf_size(BUFFER_BYTES);
    builder
}

/// The body of a response. If the request came through a proxy, it counts against the limit of its client until the body ends.
struct CountedBody {
    body: ResponseBody,
    _permit: Option<Permit>,
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A client connection that counts against the limit until it is closed, even if a WebSocket takes it over.
struct CountedStream {
    stream: ClientStream,
    activity: Arc<Activity>,
    _permit: Permit,
    _gauge: GaugeGuard,
}

impl AsyncRead for CountedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for CountedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Whether a connection has requests in progress, and since when it has had none.
struct Activity(Mutex<ActivityState>);

struct ActivityState {
    active_requests: usize,
    had_requests: bool,
    /// When the last response started, or when the connection was opened.
    idle_since: Instant,
    /// Permit of a request through a proxy that has become a WebSocket. It is released with the connection.
    upgraded_request: Option<Permit>,
}

impl Activity {
    fn new() -> Self {
        Self(Mutex::new(ActivityState {
            active_requests: 0,
            had_requests: false,
            idle_since: Instant::now(),
            upgraded_request: None,
        }))
    }

    /// Waits until the connection has been idle for too long. Returns whether it ever had a request.
    async fn wait_until_idle(&self, config: &Config) -> bool {
        loop {
            let now = Instant::now();
            // This loop checks the state periodically, so that requests do not need a timer.
            let (deadline, had_requests) = {
                let state = self.0.lock();
                match (state.active_requests, state.had_requests) {
                    (0, false) => (state.idle_since + config.head_timeout, false),
                    (0, true) => (state.idle_since + config.idle_timeout, true),
                    _ => (now + config.idle_timeout, true),
                }
            };
            if deadline <= now {
                return had_requests;
            }
            // Check again after the idle timeout at the latest, because a request may have started and ended by then.
            tokio::time::sleep_until(deadline.min(now + config.idle_timeout)).await;
        }
    }
}

/// Guard for a request until its response starts.
struct ActiveRequest(Arc<Activity>);

impl ActiveRequest {
    fn new(activity: &Arc<Activity>) -> Self {
        let mut state = activity.0.lock();
        state.active_requests += 1;
        state.had_requests = true;
        drop(state);
        Self(activity.clone())
    }

    /// Keeps the permit of the request until its connection is closed.
    fn keep_until_closed(&self, permit: Option<Permit>) {
        self.0.0.lock().upgraded_request = permit;
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.active_requests -= 1;
        state.idle_since = Instant::now();
    }
}
