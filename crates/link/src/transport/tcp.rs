//! Hot path. The TCP connection of a link, which carries large frames.
//!
//! Between hosts, TLS over TCP needs about half the CPU time of QUIC. The upstream opens the connection while the link is already
//! in use. Until then, and if a firewall blocks it, QUIC carries all frames.
//!
//! First, each end sends [`PROBE_BYTES`] to check the path. Then the upstream sends a secret, which both ends derive from their
//! QUIC connection, so that the agent knows to which link the TCP connection belongs. The agent responds with [`ACCEPTED`]. After
//! that, both ends send frames one after the other.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mosec_os::network;
use mosec_tls::{PeerIdentity, Role};
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncBufRead as _, AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tracing::debug;

use super::close_code::link_error;
use super::config::{HANDSHAKE_TIMEOUT, WRITE_TIMEOUT};
use super::large_frame::{Arenas, FrameSource, TimedFrame, read_frame};
use super::reader::ReadError;
use super::tcp_fallback::TcpFallbacks;
use super::tls_stream::{REASON_TIMEOUT, TlsConnection, describe_failure};
use crate::frame::{Frame, FrameBuffer};
use crate::status::LinkError;

/// Frames with a larger body are huge, and always use the TCP connection.
const MAX_MEDIUM_BYTES: usize = 256 * 1024;
/// Longest round trip with which medium frames use the TCP connection. After a pause, TCP starts slowly again, so such a frame
/// needs up to four more round trips than with QUIC.
const MAX_MEDIUM_ROUND_TRIP: Duration = Duration::from_millis(1);
/// Size of the data that is encrypted for one system call. With the default of 64 KiB, a medium frame needs up to four.
const WRITE_BYTES: usize = MAX_MEDIUM_BYTES;
/// Size of the first message in each direction. Some networks lose packets of the maximum size. There, the connection is never
/// used, because this message does not arrive.
const PROBE_BYTES: usize = 16 * 1024;
/// Response of an agent that has found the link.
const ACCEPTED: u8 = 1;
/// Maximum size of the data that waits in the kernel until it can be sent. A frame that has been written has therefore almost
/// arrived.
const MAX_UNSENT_BYTES: u32 = 256 * 1024;
/// Firewalls forget connections that are idle for minutes. This is much shorter, so that a connection survives a few lost
/// packets before [`WRITE_TIMEOUT`].
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Time between attempts to open the connection.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Longest round trip with which a link without UDP gets this connection.
const MAX_NEARBY_ROUND_TRIP: Duration = Duration::from_millis(5);
/// The first round trips of a link may be long only because its hosts are busy.
const DISTANCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Secret = [u8; 32];

/// The TCP connection of a link, if there is one.
#[derive(Default)]
pub(super) struct LinkTcp {
    /// Contains `None` if this end has closed the link before there was a connection.
    connection: SetOnce<Option<Arc<TcpConnection>>>,
    /// Whether the link uses a QUIC-over-TCP connection instead of UDP (ADR 94).
    pub(super) is_quic_over_tcp: bool,
    pub(super) quic_over_tcp_failure: OnceLock<String>,
    /// The TCP fallbacks of the link's UDP socket. Only upstreams need them.
    pub(super) fallbacks: Option<Arc<TcpFallbacks>>,
}

impl LinkTcp {
    pub(super) fn for_quic_over_tcp() -> Self {
        Self {
            is_quic_over_tcp: true,
            ..Self::default()
        }
    }

    pub(super) fn with_fallbacks(fallbacks: Arc<TcpFallbacks>) -> Self {
        Self {
            fallbacks: Some(fallbacks),
            ..Self::default()
        }
    }

    /// Converts the reason for the end of the QUIC connection into an error of the link.
    pub(super) fn link_error(&self, reason: &quinn::ConnectionError) -> LinkError {
        match (link_error(reason), self.quic_over_tcp_failure.get()) {
            (LinkError::Closed, Some(failure)) => LinkError::Lost(failure.clone()),
            (error, _) => error,
        }
    }

    /// Returns the connection if the agent has accepted it.
    pub(super) fn get(&self) -> Option<&Arc<TcpConnection>> {
        let connection = self.connection.get()?.as_ref()?;
        (connection.is_accepted.get() == Some(&true)).then_some(connection)
    }

    /// Ends the connection after all frames have been written.
    pub(super) async fn shutdown(&self) {
        let _ = self.connection.set(None); // fails if there is a connection
        if let Some(Some(connection)) = self.connection.get() {
            // If this fails, the peer notices that the end is missing.
            let _ = connection.write(TlsConnection::poll_shutdown).await;
        }
    }

    /// Uses `stream` for this link, and sends `greeting` before all frames.
    async fn open(
        &self,
        stream: TlsConnection,
        greeting: &[u8],
        is_accepted: bool,
    ) -> io::Result<Arc<TcpConnection>> {
        let connection = Arc::new(TcpConnection {
            stream: Mutex::new(stream),
            is_accepted: SetOnce::new_with(is_accepted.then_some(true)),
            turn: tokio::sync::Mutex::new(()),
            huge_frames: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
        });
        let turn = connection.turn.lock().await;
        // The peer may send frames as soon as it has the greeting.
        let opened = self.connection.set(Some(connection.clone()));
        opened.map_err(|_| io::Error::other("the link has ended"))?;
        connection.write_all(&mut [IoSlice::new(greeting)]).await?;
        drop(turn);
        Ok(connection)
    }
}

/// An open TCP connection.
pub(super) struct TcpConnection {
    stream: Mutex<TlsConnection>,
    /// Whether the agent has accepted the connection. Not set while the upstream waits for the response.
    is_accepted: SetOnce<bool>,
    /// Locked while a frame is written. Tasks get the lock in the order in which they have asked for it.
    turn: tokio::sync::Mutex<()>,
    /// Number of huge frames that have the turn or wait for it.
    huge_frames: AtomicU64,
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
}

impl TcpConnection {
    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Relaxed)
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Relaxed)
    }

    /// Returns whether a large frame should use this connection instead of a QUIC stream.
    pub(super) fn suits(&self, body_bytes: usize, min_round_trip: Duration) -> bool {
        prefers_tcp(body_bytes, min_round_trip, self.huge_frames.load(Relaxed))
    }

    /// Writes a frame after those of earlier calls. If this fails, the connection ends, which ends the link.
    pub(super) async fn write_frame(&self, frame: Frame, body_bytes: usize) {
        let huge = u64::from(body_bytes > MAX_MEDIUM_BYTES);
        self.huge_frames.fetch_add(huge, Relaxed);
        let _turn = self.turn.lock().await;
        let mut buffer = FrameBuffer::chunked();
        frame.encode(body_bytes, &mut buffer);
        drop(frame);
        let chunks: Vec<Bytes> = buffer.into_chunks();
        let mut slices: Vec<_> = chunks.iter().map(|chunk| IoSlice::new(chunk)).collect();
        if let Err(error) = self.write_all(&mut slices).await {
            debug!(%error, "cannot write to the TCP connection of a link");
            // `TcpReceiver` notices this and reports it.
            let _ = SockRef::from(self.stream.lock().get_ref().0).shutdown(Shutdown::Both);
        }
        self.huge_frames.fetch_sub(huge, Relaxed);
    }

    async fn write_all(&self, mut data: &mut [IoSlice<'_>]) -> io::Result<()> {
        while !data.is_empty() {
            let written = self
                .write(|stream, cx| stream.poll_write_vectored(cx, data))
                .await?;
            self.sent_bytes.fetch_add(written as u64, Relaxed);
            IoSlice::advance_slices(&mut data, written);
        }
        self.write(TlsConnection::poll_flush).await
    }

    /// Calls `poll` until it is ready. Returns an error if the peer reads nothing for too long.
    async fn write<T>(
        &self,
        mut poll: impl FnMut(Pin<&mut TlsConnection>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> io::Result<T> {
        let written = poll_fn(|cx| poll(Pin::new(&mut *self.stream.lock()), cx));
        let written = timeout(WRITE_TIMEOUT, written).await;
        written.map_err(|_| io::Error::other("the peer does not read"))?
    }

    /// Waits for data. Returns false at the end of the connection.
    async fn has_data(&self) -> io::Result<bool> {
        let poll = |cx: &mut Context<'_>| {
            let mut stream = self.stream.lock();
            Pin::new(&mut *stream)
                .poll_fill_buf(cx)
                .map_ok(|data| !data.is_empty())
        };
        poll_fn(poll).await
    }

    /// Reads a frame. `has_data`: the result of [`TcpConnection::has_data`].
    async fn read_frame(
        mut self: Arc<Self>,
        has_data: io::Result<bool>,
        max_body_bytes: usize,
        arena: Option<Arenas>,
    ) -> Result<Option<TimedFrame>, ReadError> {
        let frame = match has_data {
            Ok(true) => read_frame(&mut self, max_body_bytes, arena).await.map(Some),
            Ok(false) => Ok(None),
            Err(error) => Err(error.into()),
        };
        let Err(ReadError::Io(error)) = frame else {
            return frame;
        };
        sleep(REASON_TIMEOUT).await;
        Err(io::Error::other(describe_failure(&error)).into())
    }
}

/// A medium frame saves CPU time with TCP, unless it would arrive much later (ADR 95).
fn prefers_tcp(body_bytes: usize, min_round_trip: Duration, huge_frames_ahead: u64) -> bool {
    body_bytes > MAX_MEDIUM_BYTES || (min_round_trip <= MAX_MEDIUM_ROUND_TRIP && huge_frames_ahead == 0)
}

impl FrameSource for Arc<TcpConnection> {
    async fn read(&mut self, max_bytes: usize, mut copy: impl FnMut(&[u8]) + Send) -> io::Result<usize> {
        let poll = |cx: &mut Context<'_>| {
            let mut stream = self.stream.lock();
            let mut stream = Pin::new(&mut *stream);
            let data = ready!(stream.as_mut().poll_fill_buf(cx))?;
            let bytes = data.len().min(max_bytes);
            copy(&data[..bytes]);
            stream.consume(bytes);
            Poll::Ready(io::Result::Ok(bytes))
        };
        let bytes = poll_fn(poll).await?;
        self.received_bytes.fetch_add(bytes as u64, Relaxed);
        Ok(bytes)
    }
}

/// Receives the frames of a TCP connection.
pub(super) struct TcpReceiver {
    pub(super) tcp: Arc<LinkTcp>,
    /// The frame that is arriving.
    frame: Option<BoxFuture<'static, Result<Option<TimedFrame>, ReadError>>>,
}

impl TcpReceiver {
    pub(super) fn new(tcp: Arc<LinkTcp>) -> Self {
        Self { tcp, frame: None }
    }

    /// Returns whether a part of a frame has arrived.
    pub(super) fn is_receiving(&self) -> bool {
        self.frame.is_some()
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.tcp.get().map_or(0, |connection| connection.received_bytes())
    }

    /// Returns the next frame, or `None` at the end of the connection. Waits until there is a connection.
    ///
    /// # Cancel safety
    ///
    /// No frame is lost if the future is dropped.
    pub(super) async fn next(
        &mut self,
        max_body_bytes: usize,
        arena: Option<&Arenas>,
    ) -> Option<Result<TimedFrame, ReadError>> {
        loop {
            if let Some(frame) = &mut self.frame {
                let frame = frame.await;
                self.frame = None;
                return frame.transpose();
            }
            let connection = self.tcp.connection.wait().await.as_ref()?;
            if !*connection.is_accepted.wait().await {
                return None;
            }
            let has_data = connection.has_data().await;
            let frame = connection
                .clone()
                .read_frame(has_data, max_body_bytes, arena.cloned());
            self.frame = Some(Box::pin(frame));
        }
    }

    /// Like [`TcpReceiver::next`], but returns `None` if there is no connection. The peer has finished the common stream, so it
    /// sends no frames over a later connection.
    pub(super) async fn next_of_closed_link(
        &mut self,
        max_body_bytes: usize,
        arena: Option<&Arenas>,
    ) -> Option<Result<TimedFrame, ReadError>> {
        self.tcp.connection.get()?;
        self.next(max_body_bytes, arena).await
    }
}

/// Opens the TCP connection of a link. Repeats this until it succeeds or the link ends.
pub(super) async fn connect(
    address: SocketAddr,
    connector: TlsConnector,
    quic: quinn::Connection,
    agent: PeerIdentity,
    tcp: Arc<LinkTcp>,
) {
    let attempts = async {
        // A distant node without UDP may be behind SSH, where heartbeats would wait behind the data of this connection.
        while tcp.is_quic_over_tcp && quic.min_rtt() > MAX_NEARBY_ROUND_TRIP {
            sleep(DISTANCE_CHECK_INTERVAL).await;
        }
        let mut has_failed = false;
        loop {
            let stream = timeout(HANDSHAKE_TIMEOUT, open_stream(address, &connector, &agent));
            let error = match stream.await {
                Ok(Ok(stream)) => match request_frames(stream, &quic, &tcp).await {
                    Ok(()) => return,
                    // The agent no longer has the link.
                    Err(error) => return debug!(%address, %error, "TCP connection rejected"),
                },
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no response within {HANDSHAKE_TIMEOUT:?}"),
            };
            if !std::mem::replace(&mut has_failed, true) {
                debug!(%address, error, "cannot open a TCP connection, so large frames use QUIC");
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    tokio::select! {
        _ = quic.closed() => {}
        () = attempts => {}
    }
}

async fn open_stream(
    address: SocketAddr,
    connector: &TlsConnector,
    agent: &PeerIdentity,
) -> io::Result<TlsConnection> {
    let mut stream = connect_tls(address, connector).await?;
    if peer_of(&stream).as_ref() != Some(agent) {
        return Err(io::Error::other("another node has responded"));
    }
    probe(&mut stream).await?;
    Ok(stream)
}

/// Sends the secret of the link, and waits until the agent accepts the connection.
async fn request_frames(stream: TlsConnection, quic: &quinn::Connection, tcp: &LinkTcp) -> io::Result<()> {
    let mut connection = tcp.open(stream, &secret_of(quic), false).await?;
    let mut is_accepted = false;
    let received = connection.read(1, |data| is_accepted = data == [ACCEPTED]).await;
    let _ = connection.is_accepted.set(is_accepted);
    match received {
        Ok(_) if !is_accepted => Err(io::Error::other("unexpected response")),
        received => received.map(drop),
    }
}

/// Links of an agent that have no TCP connection yet.
#[derive(Clone, Default)]
pub(super) struct LinksWithoutTcp(Arc<Mutex<HashMap<Secret, LinkWithoutTcp>>>);

/// The upstream of a link, and the place for its TCP connection. The link may have ended.
type LinkWithoutTcp = (PeerIdentity, Weak<LinkTcp>);

impl LinksWithoutTcp {
    pub(super) fn add(&self, quic: &quinn::Connection, upstream: PeerIdentity, tcp: &Arc<LinkTcp>) {
        let mut links = self.0.lock();
        links.retain(|_, (_, tcp)| tcp.strong_count() > 0);
        links.insert(secret_of(quic), (upstream, Arc::downgrade(tcp)));
    }

    /// Accepts the TCP connection of one of these links.
    pub(super) async fn accept(&self, mut stream: TlsConnection) -> io::Result<()> {
        probe(&mut stream).await?;
        let mut secret = Secret::default();
        stream.read_exact(&mut secret).await?;
        let peer = peer_of(&stream);
        let tcp = {
            let mut links = self.0.lock();
            // The time of this search says nothing about the secrets, because the hash function has a random key.
            let is_owner = links
                .get(&secret)
                .is_some_and(|(upstream, _)| peer.as_ref() == Some(upstream));
            if is_owner { links.remove(&secret) } else { None }
        };
        let tcp = tcp.and_then(|(_, tcp)| tcp.upgrade());
        let tcp = tcp.ok_or_else(|| io::Error::other("the peer has no link with this secret"))?;
        tcp.open(stream, &[ACCEPTED], true).await.map(drop)
    }
}

pub(super) async fn connect_tls(address: SocketAddr, connector: &TlsConnector) -> io::Result<TlsConnection> {
    let stream = TcpStream::connect(address).await?;
    set_options(&stream)?;
    let mut stream = connector.connect(Role::Agent.server_name(), stream).await?;
    stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES));
    Ok(stream.into())
}

pub(super) async fn accept_tls(stream: TcpStream, acceptor: &TlsAcceptor) -> io::Result<TlsConnection> {
    set_options(&stream)?;
    let mut stream = acceptor.accept(stream).await?;
    stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES));
    Ok(stream.into())
}

/// Checks that full packets arrive in both directions.
async fn probe(stream: &mut TlsConnection) -> io::Result<()> {
    let mut data = vec![0; PROBE_BYTES];
    stream.write_all(&data).await?;
    stream.flush().await?;
    stream.read_exact(&mut data).await.map(drop)
}

/// Returns a secret that only the two ends of a QUIC connection know.
fn secret_of(quic: &quinn::Connection) -> Secret {
    let mut secret = Secret::default();
    quic.export_keying_material(&mut secret, b"mosec tcp connection", b"")
        .expect("TLS can derive 32 bytes after the handshake");
    secret
}

/// Returns the role and the name in the peer's certificate.
fn peer_of(stream: &TlsConnection) -> Option<PeerIdentity> {
    let certificates = stream.get_ref().1.peer_certificates()?;
    PeerIdentity::from_certificate(certificates.first()?).ok()
}

fn set_options(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    let keep_alive = TcpKeepalive::new().with_time(KEEP_ALIVE_INTERVAL);
    socket.set_tcp_keepalive(&keep_alive.with_interval(KEEP_ALIVE_INTERVAL))?;
    network::set_write_timeout(stream, WRITE_TIMEOUT)?;
    network::set_max_unsent_bytes(stream, MAX_UNSENT_BYTES)?;
    socket.set_tcp_nodelay(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medium_frames_use_tcp_only_if_the_peer_is_near_and_no_huge_frame_is_ahead() {
        for (micros, ahead, expected) in [(200, 0, true), (200, 1, false), (20_000, 0, false)] {
            let round_trip = Duration::from_micros(micros);
            assert_eq!(prefers_tcp(40_000, round_trip, ahead), expected);
            assert_eq!(prefers_tcp(MAX_MEDIUM_BYTES, round_trip, ahead), expected);
            assert!(prefers_tcp(MAX_MEDIUM_BYTES + 1, round_trip, ahead));
        }
    }
}
