//! Hot path. A TLS connection that carries the QUIC packets of one link, for networks without UDP (ADR 94).
//!
//! Each packet follows its length, which has two bytes. Quinn gets a separate endpoint for this link, and one task moves its
//! packets in both directions.

use std::convert::Infallible;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, ServerConfig, TokioRuntime, UdpPoller};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf, split};
use tokio::sync::{Notify, mpsc};
use tokio::time::sleep;

use super::carrier_window::{MAX_WINDOW_BYTES, PACKET_BYTES};
use super::close_code::{CloseCode, close};
use super::tcp::{LinkTcp, REASON_TIMEOUT, Stream, describe_failure};
use crate::link::BoxFuture;

/// Name of the protocol for TLS. Agents up to release 0.3.0 reject it.
pub(super) const ALPN: &[u8] = b"mosec-packets/1";
/// Maximum number of packets that wait for quinn. Further ones stay in the kernel.
const MAX_RECEIVED_PACKETS: usize = 64;
/// Further packets are lost. This happens only if the peer does not read, because the window limits all except
/// acknowledgements and probes.
const MAX_UNSENT_BYTES: usize = 2 * MAX_WINDOW_BYTES as usize;

/// One end of the connection. Packets move only while one of its methods is awaited.
pub(super) struct Carrier {
    pub(super) endpoint: Endpoint,
    pub(super) tcp: Arc<LinkTcp>,
    /// Completes with the cause when the connection has failed.
    transfer: BoxFuture<'static, String>,
}

impl Carrier {
    pub(super) fn new(stream: Stream, peer: SocketAddr, server: Option<ServerConfig>) -> io::Result<Self> {
        let (to_quinn, received) = mpsc::channel(MAX_RECEIVED_PACKETS);
        let socket = Arc::new(CarrierSocket {
            peer,
            received: Mutex::new(received),
            unsent: Mutex::default(),
            has_unsent: Notify::new(),
        });
        let mut config = EndpointConfig::default();
        config
            .max_udp_payload_size(PACKET_BYTES)
            .map_err(io::Error::other)?;
        let endpoint =
            Endpoint::new_with_abstract_socket(config, server, socket.clone(), Arc::new(TokioRuntime))?;
        let transfer = Box::pin(async move {
            let (reader, writer) = split(stream);
            let write = async {
                let Err(error) = write_packets(writer, &socket).await;
                // The last packets of the peer may still be unread.
                sleep(REASON_TIMEOUT).await;
                error
            };
            let error = tokio::select! {
                Err(error) = read_packets(reader, to_quinn) => error,
                error = write => error,
            };
            sleep(REASON_TIMEOUT).await;
            describe_failure(&error)
        });
        Ok(Self {
            endpoint,
            tcp: Arc::new(LinkTcp::for_carrier()),
            transfer,
        })
    }

    /// Moves packets until `handshake` completes. After an error, the carrier must be dropped.
    pub(super) async fn during<T>(&mut self, handshake: impl Future<Output = T>) -> io::Result<T> {
        tokio::select! {
            result = handshake => Ok(result),
            failure = &mut self.transfer => Err(io::Error::other(failure)),
        }
    }

    /// Accepts the only connection of the upstream.
    pub(super) async fn accept(&mut self) -> io::Result<quinn::Connection> {
        let endpoint = self.endpoint.clone();
        let incoming = self.during(endpoint.accept()).await?;
        let connecting = incoming.ok_or(io::ErrorKind::NotConnected)?.accept()?;
        endpoint.set_server_config(None);
        Ok(self.during(connecting).await??)
    }

    /// Moves packets until `quic` has ended. Closes it if the TCP connection fails, or when `shutdown` completes.
    pub(super) async fn run(self, quic: quinn::Connection, shutdown: impl Future<Output = ()>) {
        let ended = async {
            tokio::select! {
                _ = quic.closed() => {}
                () = shutdown => close(&quic, CloseCode::Draining),
            }
            self.endpoint.wait_idle().await;
        };
        let failure = tokio::select! {
            failure = self.transfer => failure,
            () = ended => return,
        };
        if quic.close_reason().is_none() {
            self.tcp.carrier_failure.get_or_init(|| failure);
            close(&quic, CloseCode::Interrupted);
        }
    }
}

async fn read_packets(
    mut reader: ReadHalf<Stream>,
    to_quinn: mpsc::Sender<Vec<u8>>,
) -> io::Result<Infallible> {
    loop {
        let bytes = reader.read_u16_le().await?;
        if bytes > PACKET_BYTES {
            return Err(io::Error::other(format!(
                "a packet has {bytes} bytes, but the limit is {PACKET_BYTES}"
            )));
        }
        let mut packet = vec![0; bytes.into()];
        reader.read_exact(&mut packet).await?;
        to_quinn.send(packet).await.map_err(io::Error::other)?;
    }
}

async fn write_packets(mut writer: WriteHalf<Stream>, socket: &CarrierSocket) -> io::Result<Infallible> {
    loop {
        socket.has_unsent.notified().await;
        let packets = std::mem::take(&mut *socket.unsent.lock());
        writer.write_all(&packets).await?;
        writer.flush().await?;
    }
}

/// The queues between quinn and the connection.
#[derive(Debug)]
struct CarrierSocket {
    peer: SocketAddr,
    received: Mutex<mpsc::Receiver<Vec<u8>>>,
    unsent: Mutex<Vec<u8>>,
    has_unsent: Notify,
}

impl AsyncUdpSocket for CarrierSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        let mut unsent = self.unsent.lock();
        if unsent.len() < MAX_UNSENT_BYTES {
            unsent.extend((transmit.contents.len() as u16).to_le_bytes());
            unsent.extend_from_slice(transmit.contents);
            self.has_unsent.notify_one();
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // `Carrier::run` reports the end of the connection.
        let Some(packet) = ready!(self.received.lock().poll_recv(cx)) else {
            return Poll::Pending;
        };
        buffers[0][..packet.len()].copy_from_slice(&packet);
        (meta[0].addr, meta[0].len, meta[0].stride) = (self.peer, packet.len(), packet.len());
        Poll::Ready(Ok(1))
    }

    /// Quinn uses only the family of this address.
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.peer)
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
