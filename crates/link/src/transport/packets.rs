//! Hot path. Sends and receives the packets of quinn, with fewer system calls than its own socket (ADR 69).

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mosec_shm_ring::Readable;
use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, ServerConfig, UdpPoller};

use super::loopback::MAX_LOOPBACK_PACKET_BYTES;
use super::packet_stream::Inbox;
use super::tcp_fallback::TcpFallbacks;
use super::timer::LinkRuntime;

/// Time until the next attempt to send if a full socket cannot be watched, for example for lack of file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Creates an endpoint on `socket`, and returns it with its TCP fallbacks. Requires a tokio runtime.
pub(super) fn endpoint(
    config: EndpointConfig,
    server: Option<ServerConfig>,
    socket: UdpSocket,
) -> io::Result<(Endpoint, Arc<TcpFallbacks>)> {
    let socket = Arc::new(PacketSocket::new(socket)?);
    let fallbacks = socket.fallbacks.clone();
    let endpoint = Endpoint::new_with_abstract_socket(config, server, socket, Arc::new(LinkRuntime))?;
    Ok((endpoint, fallbacks))
}

/// A socket that is watched for free space only while it is full. Otherwise, Linux would report an event after each packet
/// that it has sent.
#[derive(Debug)]
struct PacketSocket {
    socket: UdpSocket,
    state: UdpSocketState,
    readable: Readable,
    /// Whether a packet did not fit into the send buffer, and no [`SpacePoller`] has noticed this yet.
    is_full: AtomicBool,
    fallbacks: Arc<TcpFallbacks>,
    /// Packets that have arrived through the TCP fallbacks.
    inbox: Inbox,
}

impl PacketSocket {
    fn new(socket: UdpSocket) -> io::Result<Self> {
        let (to_quinn, inbox) = Inbox::new();
        Ok(Self {
            state: UdpSocketState::new((&socket).into())?,
            readable: Readable::new(socket.as_fd())?,
            socket,
            is_full: AtomicBool::new(false),
            fallbacks: Arc::new(TcpFallbacks::new(to_quinn)),
            inbox,
        })
    }

    async fn wait_for_space(self: Arc<Self>) -> io::Result<()> {
        match self.socket.try_clone().and_then(tokio::net::UdpSocket::from_std) {
            Ok(watched) => watched.writable().await?,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
        Ok(())
    }
}

impl AsyncUdpSocket for PacketSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(SpacePoller {
            socket: self,
            wait: None,
        })
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        if self.fallbacks.divert(transmit) {
            return Ok(());
        }
        // The only error is `WouldBlock`. Other failures count as lost packets.
        let sent = self.state.send((&self.socket).into(), transmit);
        sent.inspect_err(|_| self.is_full.store(true, Ordering::Relaxed))
    }

    fn poll_recv(
        &self,
        cx: &mut Context,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(received) = self.inbox.poll_recv(cx, buffers, meta) {
            return Poll::Ready(received);
        }
        let max_packets = buffers.len().min(BATCH_SIZE);
        loop {
            let mut readiness = ready!(self.readable.poll(cx))?;
            match self
                .state
                .recv((&self.socket).into(), &mut buffers[..max_packets], meta)
            {
                Ok(packets) => {
                    if packets < max_packets {
                        // The socket is empty, so another call would only fail.
                        readiness.clear_ready();
                    }
                    return Poll::Ready(Ok(packets));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => readiness.clear_ready(),
                // Such an error concerns one packet, but would end all links of the endpoint.
                Err(_) => {}
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    /// Quinn gives each buffer the size of this many of the largest packets. Packets that the kernel has joined still fit
    /// into the length field of UDP.
    fn max_receive_segments(&self) -> usize {
        u16::MAX.div_ceil(MAX_LOOPBACK_PACKET_BYTES).into()
    }
}

/// Lets one connection wait for space in the send buffer.
struct SpacePoller {
    socket: Arc<PacketSocket>,
    wait: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for SpacePoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        // If another connection takes the flag first, this one fails to send again, which sets it again.
        if self.wait.is_none() && self.socket.is_full.swap(false, Ordering::Relaxed) {
            self.wait = Some(Box::pin(self.socket.clone().wait_for_space()));
        }
        let Some(wait) = &mut self.wait else {
            return Poll::Ready(Ok(()));
        };
        let result = ready!(wait.as_mut().poll(cx));
        self.wait = None;
        Poll::Ready(result)
    }
}

impl fmt::Debug for SpacePoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SpacePoller")
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt as _;
    use tokio::time::timeout;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn bind() -> Arc<PacketSocket> {
        Arc::new(PacketSocket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap())
    }

    async fn receive(socket: &PacketSocket) -> usize {
        let mut memory = [[0; 8]; BATCH_SIZE];
        let mut buffers = memory.each_mut().map(|buffer| IoSliceMut::new(buffer));
        let mut meta = [RecvMeta::default(); BATCH_SIZE];
        let received = poll_fn(|cx| socket.poll_recv(cx, &mut buffers, &mut meta));
        timeout(TIMEOUT, received).await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn all_packets_are_received_and_an_empty_socket_is_not_read() {
        let socket = bind();
        for mut missing in [1, BATCH_SIZE, 2 * BATCH_SIZE + 1, 1] {
            for _ in 0..missing {
                socket.socket.send_to(b"a", socket.local_addr().unwrap()).unwrap();
            }
            while missing > 0 {
                missing -= receive(&socket).await;
            }
        }
        // On macOS, one packet is a full batch, so more may follow.
        assert_eq!(
            socket.readable.wait().now_or_never().is_none(),
            cfg!(target_os = "linux")
        );
    }

    #[tokio::test]
    async fn connections_wait_for_space_only_after_the_socket_was_full() {
        let socket = bind();
        let mut pollers = [(); 2].map(|()| socket.clone().create_io_poller());
        for poller in &mut pollers {
            // Loopback never fills a send buffer.
            socket.is_full.store(true, Ordering::Relaxed);
            assert!(
                poll_fn(|cx| poller.as_mut().poll_writable(cx))
                    .now_or_never()
                    .is_none()
            );
        }
        for poller in &mut pollers {
            let mut writable = poll_fn(|cx| poller.as_mut().poll_writable(cx));
            timeout(TIMEOUT, &mut writable).await.unwrap().unwrap();
            writable.now_or_never().unwrap().unwrap();
        }
    }
}
