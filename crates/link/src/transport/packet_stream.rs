//! Hot path. Moves QUIC packets over a TLS connection. Each packet follows its length, which has two bytes.

use std::convert::Infallible;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf, split};
use tokio::sync::{Notify, mpsc};
use tokio::time::sleep;

use super::tls_stream::{REASON_TIMEOUT, TlsConnection, describe_failure};

/// Maximum number of packets that wait for quinn. Further ones stay in the kernel.
const MAX_RECEIVED_PACKETS: usize = 64;

/// Adds packets to an [`Inbox`], each with the address of its sender.
pub(super) type ToQuinn = mpsc::Sender<(SocketAddr, Vec<u8>)>;

/// Packets that wait for quinn.
#[derive(Debug)]
pub(super) struct Inbox(Mutex<mpsc::Receiver<(SocketAddr, Vec<u8>)>>);

impl Inbox {
    pub(super) fn new() -> (ToQuinn, Self) {
        let (sender, receiver) = mpsc::channel(MAX_RECEIVED_PACKETS);
        (sender, Self(Mutex::new(receiver)))
    }

    /// Returns one packet as a socket does. Stays pending after the last one, because [`transfer`] reports the end.
    pub(super) fn poll_recv(
        &self,
        cx: &mut Context,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Some((addr, packet)) = ready!(self.0.lock().poll_recv(cx)) else {
            return Poll::Pending;
        };
        buffers[0][..packet.len()].copy_from_slice(&packet);
        meta[0] = RecvMeta::default();
        (meta[0].addr, meta[0].len, meta[0].stride) = (addr, packet.len(), packet.len());
        Poll::Ready(Ok(1))
    }
}

/// Packets that wait for the connection.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    unsent: Mutex<Vec<u8>>,
    has_unsent: Notify,
}

impl Outbox {
    /// Discards the packets if `max_bytes` already wait.
    pub(super) fn push(&self, transmit: &Transmit, max_bytes: usize) {
        let mut unsent = self.unsent.lock();
        if unsent.len() >= max_bytes {
            return;
        }
        let packet_bytes = transmit.segment_size.unwrap_or(usize::MAX);
        for packet in transmit.contents.chunks(packet_bytes) {
            unsent.extend((packet.len() as u16).to_le_bytes());
            unsent.extend_from_slice(packet);
        }
        self.has_unsent.notify_one();
    }
}

/// Moves packets in both directions until the connection fails, and returns the cause.
///
/// `peer`: the sender's address for quinn. `max_packet_bytes`: the largest packet that quinn's endpoint accepts.
pub(super) async fn transfer(
    stream: TlsConnection,
    peer: SocketAddr,
    max_packet_bytes: u16,
    to_quinn: &ToQuinn,
    outbox: &Outbox,
) -> String {
    let (reader, writer) = split(stream);
    let write = async {
        let Err(error) = write_packets(writer, outbox).await;
        // The last packets of the peer may still be unread.
        sleep(REASON_TIMEOUT).await;
        error
    };
    let error = tokio::select! {
        Err(error) = read_packets(reader, peer, max_packet_bytes, to_quinn) => error,
        error = write => error,
    };
    sleep(REASON_TIMEOUT).await;
    describe_failure(&error)
}

async fn read_packets(
    mut reader: ReadHalf<TlsConnection>,
    peer: SocketAddr,
    max_packet_bytes: u16,
    to_quinn: &ToQuinn,
) -> io::Result<Infallible> {
    loop {
        let bytes = reader.read_u16_le().await?;
        if bytes > max_packet_bytes {
            return Err(io::Error::other(format!(
                "a packet has {bytes} bytes, but the limit is {max_packet_bytes}"
            )));
        }
        let mut packet = vec![0; bytes.into()];
        reader.read_exact(&mut packet).await?;
        to_quinn.send((peer, packet)).await.map_err(io::Error::other)?;
    }
}

async fn write_packets(mut writer: WriteHalf<TlsConnection>, outbox: &Outbox) -> io::Result<Infallible> {
    loop {
        outbox.has_unsent.notified().await;
        let packets = std::mem::take(&mut *outbox.unsent.lock());
        writer.write_all(&packets).await?;
        writer.flush().await?;
    }
}
