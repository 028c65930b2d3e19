//! Hot path. One end of a link, which sends and receives frames.
//!
//! Most frames travel in order on one common stream. A frame with a large body has a stream of its own or uses the TCP
//! connection, so that other frames do not wait behind it. It may therefore overtake other frames, or be overtaken.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use mosec_tls::PeerIdentity;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::close_code::{CloseCode, close, link_error};
use super::config::{ALPN_WITH_PARTS, ALPN_WITH_PLACES, MAX_INLINE_BYTES, WRITE_TIMEOUT};
use super::delivery::DeliveryCheck;
use super::large_frame::{Arenas, TimedFrame, read_only_frame};
use super::peer_exit;
use super::reader::{FrameReader, ReadError};
use super::tcp::{LinkTcp, TcpConnection, TcpReceiver};
use super::tcp_fallback::TcpFallbacks;
use super::tunnel::{self, TunnelListener};
use crate::frame::{Frame, FrameBuffer, FrameError, MAX_ITEMS};
use crate::status::{LinkError, LinkStats};

/// Maximum memory that the buffer for the common stream keeps while it is empty.
const MAX_KEPT_BYTES: usize = 256 * 1024;

/// A connected link.
#[derive(Debug)]
pub struct Connection {
    /// The process at the other end.
    pub peer: PeerIdentity,
    pub sender: FrameSender,
    pub receiver: FrameReceiver,
    /// Only agents open tunnels, so their own end never accepts one.
    pub tunnels: TunnelListener,
    /// Cancelled when the certificate authority of either end has been replaced, or the link has a successor. It should
    /// then finish its requests, and get no new ones.
    pub outdated: CancellationToken,
}

/// Sends frames. Clones share the connection. Dropping the last clone closes the link.
#[derive(Clone)]
pub struct FrameSender {
    queue: Arc<SendQueue>,
    /// `None` for a connection in memory.
    quic: Option<quinn::Connection>,
    tcp: Arc<LinkTcp>,
    _close: Arc<CloseOnDrop>,
}

struct CloseOnDrop(Arc<SendQueue>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

struct SendQueue {
    max_body_bytes: usize,
    state: Mutex<SendQueueState>,
    changed: Notify,
    /// Cancelled when the last frame has been written, or when writing has failed.
    finished: CancellationToken,
}

impl SendQueue {
    fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Closes the queue, and discards the frames in it.
    fn clear(&self) {
        let discarded = {
            let mut state = self.state.lock();
            state.is_closed = true;
            std::mem::take(&mut state.frames)
        };
        // The lock is released first, because payloads in shared memory have a lock of their own.
        drop(discarded);
        self.changed.notify_one();
    }
}

#[derive(Default)]
struct SendQueueState {
    frames: Vec<QueuedFrame>,
    /// Whether new frames are discarded. Frames in the queue are still sent.
    is_closed: bool,
    /// See [`FrameSender::set_silent`].
    is_silent: bool,
}

struct QueuedFrame {
    frame: Frame,
    body_bytes: usize,
    /// Whether the frame stays on the common stream despite its size.
    is_ordered: bool,
    on_written: Vec<OnWritten>,
}

/// Function that is called when a frame has been written.
pub type OnWritten = Box<dyn FnOnce() + Send>;

impl FrameSender {
    /// Adds a frame to the queue of the link. This queue has no limit of its own, because credits and the limits for unsent
    /// events keep it short.
    ///
    /// Frames are discarded if the link has ended. [`FrameReceiver::next`] reports the reason.
    ///
    /// # Errors
    ///
    /// Returns an error if the frame is too large.
    pub fn send(&self, frame: Frame) -> Result<(), FrameError> {
        self.push(frame, false, None)
    }

    /// Like [`FrameSender::send`], but uses the common stream even for a large frame, so that the frame stays in order.
    /// Events of a client's stream require this. Calls `on_written` when the frame has been passed to the transport.
    pub fn send_in_order(&self, frame: Frame, on_written: Option<OnWritten>) -> Result<(), FrameError> {
        self.push(frame, true, on_written)
    }

    fn push(&self, frame: Frame, is_ordered: bool, on_written: Option<OnWritten>) -> Result<(), FrameError> {
        let body_bytes = frame.body_bytes(self.queue.max_body_bytes)?;
        let queued = QueuedFrame {
            frame,
            body_bytes,
            is_ordered,
            on_written: on_written.into_iter().collect(),
        };
        let mut state = self.queue.state.lock();
        if state.is_closed {
            return Ok(());
        }
        let unmerged = match state.frames.last_mut() {
            Some(last) => last.merge(queued, self.queue.max_body_bytes),
            None => Some(queued),
        };
        let is_first = state.frames.is_empty();
        state.frames.extend(unmerged);
        drop(state);
        if is_first {
            self.queue.changed.notify_one();
        }
        Ok(())
    }

    /// Returns whether the peer can decode offers, parts and movable batches. Releases up to 0.2.0 cannot.
    pub fn supports_parts(&self) -> bool {
        self.has_protocol(&[ALPN_WITH_PARTS, ALPN_WITH_PLACES])
    }

    /// Returns whether the peer can decode shared windows, demands, rooms and pings. Releases up to 0.4.0 cannot.
    pub fn supports_places(&self) -> bool {
        self.has_protocol(&[ALPN_WITH_PLACES])
    }

    fn has_protocol(&self, names: &[&[u8]]) -> bool {
        self.quic.as_ref().is_none_or(|quic| {
            quic.handshake_data()
                .and_then(|data| data.downcast::<quinn::crypto::rustls::HandshakeData>().ok())
                .and_then(|data| data.protocol)
                .is_some_and(|protocol| names.contains(&&protocol[..]))
        })
    }

    /// Returns whether the link uses only TCP, because UDP does not reach the agent. For a connection, only a TCP fallback changes this.
    pub fn is_tcp_only(&self) -> bool {
        self.tcp.is_quic_over_tcp
            || self
                .over_udp()
                .is_some_and(|(fallbacks, agent)| fallbacks.leads_to(agent))
    }

    /// Returns the address of the peer, and the number of its acknowledgements. `None` for a connection in memory.
    pub(super) fn acknowledgements(&self) -> Option<(std::net::SocketAddr, u64)> {
        let quic = self.quic.as_ref()?;
        Some((quic.remote_address(), quic.stats().frame_rx.acks))
    }

    /// Returns the TCP fallbacks of the socket and the address of the agent, if an upstream has opened this link over UDP.
    pub(super) fn over_udp(&self) -> Option<(&Arc<TcpFallbacks>, std::net::SocketAddr)> {
        Some((self.tcp.fallbacks.as_ref()?, self.quic.as_ref()?.remote_address()))
    }

    /// Records whether frames have stopped arriving in either direction. A silent link may get a successor.
    pub fn set_silent(&self, is_silent: bool) {
        self.queue.state.lock().is_silent = is_silent;
    }

    pub(super) fn is_silent(&self) -> bool {
        self.queue.state.lock().is_silent
    }

    /// Ends the link after all frames have been sent.
    pub fn close(&self) {
        self.queue.close();
    }

    /// Waits until a closed link has written all frames, or can no longer write them. If all were written, the peer has
    /// also received nearly all data of the large ones.
    pub async fn finished(&self) {
        self.queue.finished.cancelled().await;
    }

    /// Ends the link immediately.
    pub fn abort(&self, code: CloseCode) {
        self.queue.clear();
        if let Some(quic) = &self.quic {
            close(quic, code);
        }
    }

    /// Completes if the process at the other end has exited without closing the link, about `min_silence` after its last
    /// packet. If the link has a TCP connection or is in memory, [`FrameReceiver::next`] reports this instead.
    pub async fn peer_exited(&self, min_silence: Duration) {
        match &self.quic {
            Some(quic) => peer_exit::wait(quic, &self.tcp, min_silence).await,
            None => std::future::pending().await,
        }
    }

    /// Only for upstreams. In memory, all frames count as delivered.
    pub fn check_delivery(&self) -> DeliveryCheck {
        DeliveryCheck::new(self.quic.clone())
    }

    /// Opens a tunnel to the upstream for one request of a batch. The future copies data between the tunnel and `engine`
    /// until the upstream closes the tunnel. It does not keep the link open.
    pub fn open_tunnel<E: AsyncRead + AsyncWrite + Send>(
        &self,
        batch: u64,
        item: u32,
        engine: E,
    ) -> impl Future<Output = io::Result<()>> + Send + use<E> {
        let quic = self.quic.clone();
        async move {
            let quic = quic.ok_or(io::ErrorKind::Unsupported)?;
            tunnel::run(quic, batch, item, engine).await
        }
    }

    /// Opens a tunnel that the agent reads and writes itself.
    pub async fn open_own_tunnel(&self, batch: u64, item: u32) -> io::Result<tunnel::LinkTunnel> {
        tunnel::open(self.quic.as_ref().ok_or(io::ErrorKind::Unsupported)?, batch, item).await
    }

    /// Returns statistics of the transport. `None` for a connection in memory.
    pub fn stats(&self) -> Option<LinkStats> {
        let quinn::ConnectionStats {
            udp_tx, udp_rx, path, ..
        } = self.quic.as_ref()?.stats();
        let tcp = self.tcp.get();
        Some(LinkStats {
            has_tcp: tcp.is_some(),
            is_tcp_only: self.is_tcp_only(),
            round_trip: path.rtt,
            congestion_window_bytes: path.cwnd,
            sent_packets: path.sent_packets,
            lost_packets: path.lost_packets,
            sent_bytes: udp_tx.bytes + tcp.map_or(0, |tcp| tcp.sent_bytes()),
            received_bytes: udp_rx.bytes + tcp.map_or(0, |tcp| tcp.received_bytes()),
            sent_datagrams: udp_tx.datagrams,
            send_calls: udp_tx.ios,
        })
    }

    /// Returns the size of the largest packet that the path is known to support. `None` for a connection in memory.
    pub fn max_packet_bytes(&self) -> Option<u16> {
        Some(self.quic.as_ref()?.stats().path.current_mtu)
    }
}

impl fmt::Debug for FrameSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.quic.as_ref().map(quinn::Connection::remote_address);
        f.debug_struct("FrameSender")
            .field("address", &address)
            .finish_non_exhaustive()
    }
}

impl QueuedFrame {
    fn is_inline(&self) -> bool {
        self.is_ordered || self.body_bytes <= MAX_INLINE_BYTES
    }

    /// Adds `next` to this frame if both contain small responses to the same batch. Otherwise, returns `next`.
    fn merge(&mut self, mut next: Self, max_body_bytes: usize) -> Option<Self> {
        let is_small = self.body_bytes + next.body_bytes <= MAX_INLINE_BYTES.min(max_body_bytes);
        match (&mut self.frame, &mut next.frame) {
            (
                Frame::Responses { batch, responses },
                Frame::Responses {
                    batch: next_batch,
                    responses: next_responses,
                },
            ) if batch == next_batch && is_small && responses.len() + next_responses.len() <= MAX_ITEMS => {
                responses.append(next_responses);
                self.body_bytes += next.body_bytes;
                self.on_written.append(&mut next.on_written);
                None
            }
            _ => Some(next),
        }
    }
}

/// Receives frames.
pub struct FrameReceiver {
    common_stream: FrameReader<Box<dyn AsyncRead + Send + Sync + Unpin>>,
    is_common_stream_finished: bool,
    /// Frames that are arriving on streams of their own.
    large: FuturesUnordered<BoxFuture<'static, Result<TimedFrame, ReadError>>>,
    tcp: TcpReceiver,
    max_body_bytes: usize,
    quic: Option<quinn::Connection>,
    arena: Option<Arenas>,
    transfer_time: Duration,
}

impl FrameReceiver {
    /// Stores payloads of more than [`MAX_INLINE_BYTES`] in `arena` if they belong to a batch. Workers can read them there
    /// without another copy.
    ///
    /// A payload uses memory before it has arrived, and the peer may never send the rest. The arena is therefore only used
    /// while half of it stays free. Otherwise, payloads are in private memory.
    pub fn use_arena(&mut self, arena: impl Into<Arenas>) {
        self.arena = Some(arena.into());
    }

    /// Returns the next frame, or `None` if the peer has closed the link and all its frames have been received.
    ///
    /// # Cancel safety
    ///
    /// No frame is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<Option<Frame>, LinkError> {
        self.transfer_time = Duration::ZERO;
        loop {
            if let Some(frame) = self.common_stream.buffered()? {
                return Ok(Some(frame));
            }
            if self.is_common_stream_finished {
                return self.next_large().await;
            }
            // `select!` polls in random order. With a fixed order, large frames would wait while the common stream is busy.
            let result = tokio::select! {
                filled = self.common_stream.fill() => filled.map(|has_more| {
                    self.is_common_stream_finished = !has_more;
                    None
                }),
                Some(frame) = self.large.next() => frame.map(Some),
                Some(frame) = self.tcp.next(self.max_body_bytes, self.arena.as_ref()) => frame.map(Some),
                stream = accept_stream(self.quic.as_ref()) => {
                    self.add_large_frame(stream);
                    Ok(None)
                }
            };
            match result {
                Ok(None) => {}
                Ok(Some(timed)) => return Ok(Some(self.record_transfer(timed))),
                Err(error) => return Err(self.link_error(error)),
            }
        }
    }

    /// Returns the time between the first and the last byte of the frame that [`FrameReceiver::next`] has just returned. It is
    /// zero for a small frame.
    pub fn transfer_time(&self) -> Duration {
        self.transfer_time
    }

    fn record_transfer(&mut self, (frame, time): TimedFrame) -> Frame {
        self.transfer_time = time;
        frame
    }

    /// Returns whether a part of a frame has arrived, but [`FrameReceiver::next`] has not returned the frame yet.
    pub fn is_receiving(&self) -> bool {
        self.common_stream.has_data() || !self.large.is_empty() || self.tcp.is_receiving()
    }

    /// Returns a number that increases while a large frame arrives. Always 0 for a connection in memory.
    pub fn progress(&self) -> u64 {
        let blocks = self.quic.as_ref().map_or(0, |quic| quic.stats().frame_rx.stream);
        blocks + self.tcp.received_bytes()
    }

    /// Returns the next large frame after the end of the common stream, or `None` if all have been received.
    async fn next_large(&mut self) -> Result<Option<Frame>, LinkError> {
        // The peer finishes the common stream last, so all other streams have arrived.
        while let Some(stream) = accept_stream(self.quic.as_ref()).now_or_never() {
            self.add_large_frame(stream);
        }
        let frame = match (self.large.next().await, &self.quic) {
            (None, Some(quic)) => tokio::select! {
                biased;
                frame = self.tcp.next_of_closed_link(self.max_body_bytes, self.arena.as_ref()) => frame,
                reason = quic.closed() => return Err(link_error(&reason)),
            },
            (frame, _) => frame,
        };
        let timed = frame.transpose().map_err(|error| self.link_error(error))?;
        Ok(timed.map(|timed| self.record_transfer(timed)))
    }

    /// Starts to read a large frame from its stream.
    fn add_large_frame(&mut self, stream: quinn::RecvStream) {
        let frame = read_only_frame(stream, self.max_body_bytes, self.arena.clone());
        self.large.push(Box::pin(frame));
    }

    fn link_error(&self, error: ReadError) -> LinkError {
        match error {
            ReadError::Frame(error) => LinkError::Protocol(error),
            ReadError::Io(error) => match self.quic.as_ref().and_then(quinn::Connection::close_reason) {
                Some(reason) => self.tcp.tcp.link_error(&reason),
                None => {
                    // Without its TCP connection or one of its streams, the link cannot continue.
                    if let Some(quic) = &self.quic {
                        close(quic, CloseCode::Interrupted);
                    }
                    LinkError::Lost(error.to_string())
                }
            },
        }
    }
}

impl fmt::Debug for FrameReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FrameReceiver")
    }
}

/// Waits for the stream of a large frame. Never completes if the connection has failed, which the common stream reports, or
/// if it is in memory.
async fn accept_stream(quic: Option<&quinn::Connection>) -> quinn::RecvStream {
    if let Some(quic) = quic
        && let Ok(stream) = quic.accept_uni().await
    {
        return stream;
    }
    std::future::pending().await
}

/// Streams and settings of a new connection.
pub(super) struct ConnectionParts<R, W> {
    pub(super) peer: PeerIdentity,
    pub(super) reader: FrameReader<R>,
    pub(super) writer: W,
    pub(super) quic: Option<quinn::Connection>,
    pub(super) tcp: Arc<LinkTcp>,
    /// Interval of the heartbeats. `None` if this end sends no heartbeats.
    pub(super) heartbeat: Option<Duration>,
    /// Time for the peer to read the last frames and close the connection.
    pub(super) close_grace: Duration,
}

impl<R, W> ConnectionParts<R, W>
where
    R: AsyncRead + Send + Sync + Unpin + 'static,
    W: AsyncWrite + Send + Unpin + 'static,
{
    /// Returns the connection, and the future that writes its frames. The caller spawns this future.
    pub(super) fn into_connection(self) -> (Connection, impl Future<Output = ()> + Send + 'static) {
        let max_body_bytes = self.reader.max_body_bytes();
        let queue = Arc::new(SendQueue {
            max_body_bytes,
            state: Mutex::default(),
            changed: Notify::new(),
            finished: CancellationToken::new(),
        });
        let sender = FrameSender {
            queue: queue.clone(),
            quic: self.quic.clone(),
            tcp: self.tcp.clone(),
            _close: Arc::new(CloseOnDrop(queue.clone())),
        };
        let tunnels = TunnelListener(self.quic.clone());
        let receiver = FrameReceiver {
            common_stream: self.reader.boxed(),
            is_common_stream_finished: false,
            large: FuturesUnordered::new(),
            tcp: TcpReceiver::new(self.tcp.clone()),
            max_body_bytes,
            quic: self.quic.clone(),
            arena: None,
            transfer_time: Duration::ZERO,
        };
        let writer = Writer {
            stream: self.writer,
            queue,
            quic: self.quic,
            tcp: self.tcp,
            heartbeat: self.heartbeat,
            close_grace: self.close_grace,
            large: JoinSet::new(),
            buffer: FrameBuffer::contiguous(),
        };
        let connection = Connection {
            peer: self.peer,
            sender,
            receiver,
            tunnels,
            outdated: CancellationToken::new(),
        };
        (connection, writer.run())
    }
}

/// Writes the frames of one end of a link.
struct Writer<W> {
    stream: W,
    queue: Arc<SendQueue>,
    quic: Option<quinn::Connection>,
    tcp: Arc<LinkTcp>,
    heartbeat: Option<Duration>,
    close_grace: Duration,
    /// Frames that are being written to streams of their own or to the TCP connection.
    large: JoinSet<()>,
    buffer: FrameBuffer,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    async fn run(mut self) {
        let written = self.write_until_closed().await;
        // If writing has failed, the queued frames would use memory until the last sender is dropped.
        self.queue.clear();
        self.queue.finished.cancel();
        let is_connected = match written {
            Ok(()) => true,
            Err(error) => {
                tracing::debug!(%error, "cannot write to a link");
                // With this error, the peer has only stopped reading. Its last frames may still arrive.
                error.kind() == io::ErrorKind::ConnectionReset
            }
        };
        if let Some(quic) = &self.quic {
            if is_connected {
                // The peer closes the connection after it has read the last frame.
                let _ = timeout(self.close_grace, quic.closed()).await;
            }
            close(quic, CloseCode::Closed);
        }
    }

    /// Writes frames until the link is closed and the queue is empty.
    async fn write_until_closed(&mut self) -> io::Result<()> {
        loop {
            let (frames, is_closed) = {
                let mut state = self.queue.state.lock();
                (std::mem::take(&mut state.frames), state.is_closed)
            };
            if !frames.is_empty() {
                self.write_frames(frames).await?;
            } else if is_closed {
                while self.large.join_next().await.is_some() {}
                self.tcp.shutdown().await;
                return self.stream.shutdown().await;
            } else if self.wait_for_frames().await {
                // Other tasks that are ready now can add frames, which then share a packet.
                tokio::task::yield_now().await;
            } else {
                self.write_frames(vec![QueuedFrame {
                    frame: Frame::Heartbeat,
                    body_bytes: 0,
                    is_ordered: true,
                    on_written: Vec::new(),
                }])
                .await?;
            }
        }
    }

    /// Waits for frames. Returns false if a heartbeat is due.
    async fn wait_for_frames(&mut self) -> bool {
        while self.large.try_join_next().is_some() {}
        let changed = self.queue.changed.notified();
        match self.heartbeat {
            Some(heartbeat) => tokio::select! {
                biased;
                () = changed => true,
                () = mosec_tasks::tick(heartbeat) => false,
            },
            None => {
                changed.await;
                true
            }
        }
    }

    async fn write_frames(&mut self, frames: Vec<QueuedFrame>) -> io::Result<()> {
        let mut on_written = Vec::new();
        for mut queued in frames {
            match &self.quic {
                Some(quic) if !queued.is_inline() => {
                    let tcp = self.tcp.get().cloned();
                    self.large.spawn(write_large_frame(quic.clone(), tcp, queued));
                }
                _ => {
                    queued.frame.encode(queued.body_bytes, &mut self.buffer);
                    on_written.append(&mut queued.on_written);
                }
            }
        }
        let mut rest = &self.buffer.tail[..];
        while !rest.is_empty() {
            let written = timeout(WRITE_TIMEOUT, self.stream.write(rest)).await;
            let written = written.map_err(|_| io::Error::other("the peer does not read"))??;
            rest = &rest[written..];
        }
        self.buffer.tail.clear();
        self.buffer.tail.shrink_to(MAX_KEPT_BYTES);
        on_written.into_iter().for_each(|call| call());
        Ok(())
    }
}

/// Writes a frame to the TCP connection, or to a stream of its own. Ignores errors, because the receiver reports them.
async fn write_large_frame(quic: quinn::Connection, tcp: Option<Arc<TcpConnection>>, queued: QueuedFrame) {
    if let Some(tcp) = tcp.filter(|tcp| tcp.suits(queued.body_bytes, quic.min_rtt())) {
        tokio::select! {
            () = tcp.write_frame(queued.frame, queued.body_bytes) => {}
            _ = quic.closed() => {}
        }
        return;
    }
    // This waits while other large frames are in transit. Encoding first would copy payloads in shared memory too early.
    let Ok(mut stream) = quic.open_uni().await else {
        return;
    };
    let mut buffer = FrameBuffer::chunked();
    queued.frame.encode(queued.body_bytes, &mut buffer);
    drop(queued.frame);
    let mut chunks: Vec<Bytes> = buffer.into_chunks();
    if stream.write_all_chunks(&mut chunks).await.is_ok() && stream.finish().is_ok() {
        // Completes when the peer has acknowledged everything.
        let _ = stream.stopped().await;
    }
}

/// Creates a link in memory for tests. Returns the upstream's end and the agent's end. All frames use the common stream.
///
/// The peer cannot distinguish [`FrameSender::abort`] from [`FrameSender::close`].
pub fn in_memory(upstream: PeerIdentity, agent: PeerIdentity) -> (Connection, Connection) {
    // With one pipe for each direction, the peer notices when a writer ends.
    let (to_agent, from_upstream) = duplex(2 * MAX_INLINE_BYTES);
    let (to_upstream, from_agent) = duplex(2 * MAX_INLINE_BYTES);
    let connect = |peer, reader: DuplexStream, writer: DuplexStream, heartbeat| {
        let parts = ConnectionParts {
            peer,
            reader: FrameReader::new(reader, crate::frame::DEFAULT_MAX_BODY_BYTES),
            writer,
            quic: None,
            tcp: Arc::default(),
            heartbeat,
            close_grace: Duration::ZERO,
        };
        let (connection, writer) = parts.into_connection();
        tokio::spawn(writer);
        connection
    };
    let heartbeat = super::LinkSettings::default().heartbeat;
    (
        connect(agent, from_agent, to_agent, None),
        connect(upstream, from_upstream, to_upstream, Some(heartbeat)),
    )
}
