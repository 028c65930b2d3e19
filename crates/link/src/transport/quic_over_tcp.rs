//! Hot path. A TLS connection that carries the QUIC packets of one link, for networks without UDP (ADR 94).
//!
//! Quinn gets a separate endpoint for this link, and one task moves its packets in both directions.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, ServerConfig, UdpPoller};

use super::close_code::{CloseCode, close};
use super::delay_window::{MAX_WINDOW_BYTES, PACKET_BYTES};
use super::packet_stream::{Inbox, Outbox, transfer};
use super::tcp::LinkTcp;
use super::timer::LinkRuntime;
use super::tls_stream::TlsConnection;

/// Name of the protocol for TLS. Agents up to release 0.3.0 reject it.
pub(super) const ALPN: &[u8] = b"mosec-packets/1";
/// Further packets are lost. This happens only if the peer does not read, because the window limits all except
/// acknowledgements and probes.
const MAX_UNSENT_BYTES: usize = 2 * MAX_WINDOW_BYTES as usize;

/// One end of the connection. Packets move only while one of its methods is awaited.
pub(super) struct QuicOverTcp {
    pub(super) endpoint: Endpoint,
    pub(super) tcp: Arc<LinkTcp>,
    /// Completes with the cause when the connection has failed.
    transfer: BoxFuture<'static, String>,
}

impl QuicOverTcp {
    pub(super) fn new(
        stream: TlsConnection,
        peer: SocketAddr,
        server: Option<ServerConfig>,
    ) -> io::Result<Self> {
        let (to_quinn, inbox) = Inbox::new();
        let socket = Arc::new(QuicOverTcpSocket {
            peer,
            inbox,
            outbox: Outbox::default(),
        });
        let mut config = EndpointConfig::default();
        config
            .max_udp_payload_size(PACKET_BYTES)
            .map_err(io::Error::other)?;
        let endpoint =
            Endpoint::new_with_abstract_socket(config, server, socket.clone(), Arc::new(LinkRuntime))?;
        let transfer =
            Box::pin(async move { transfer(stream, peer, PACKET_BYTES, &to_quinn, &socket.outbox).await });
        Ok(Self {
            endpoint,
            tcp: Arc::new(LinkTcp::for_quic_over_tcp()),
            transfer,
        })
    }

    /// Moves packets until `handshake` completes. After an error, the QUIC-over-TCP connection must be dropped.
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
            self.tcp.quic_over_tcp_failure.get_or_init(|| failure);
            close(&quic, CloseCode::Interrupted);
        }
    }
}

/// The queues between quinn and the connection.
#[derive(Debug)]
struct QuicOverTcpSocket {
    peer: SocketAddr,
    inbox: Inbox,
    outbox: Outbox,
}

impl AsyncUdpSocket for QuicOverTcpSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        self.outbox.push(transmit, MAX_UNSENT_BYTES);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inbox.poll_recv(cx, buffers, meta)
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
