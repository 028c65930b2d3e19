//! Streams of bytes over a link, which connect a gateway with an engine.
//!
//! The agent opens a tunnel when an engine can take a request. The tunnel starts with the number of the batch and the
//! position of the request in it. Everything after that is the HTTP connection to the engine, or a large payload (ADR 87).

use std::io;
use std::time::Duration;

use mosec_types::topology::MAX_PAUSE;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, Join, copy_buf, join, split};
use tokio::time::{sleep, timeout};

/// Size of the number and the position at the start of a tunnel.
const HEADER_BYTES: usize = 12;
/// Time limit for the header, which usually arrives together with the stream.
const HEADER_TIMEOUT: Duration = MAX_PAUSE;
/// Time in which an engine can read the last data after the upstream has closed the tunnel, such as the last message of a
/// WebSocket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const BUFFER_BYTES: usize = 64 * 1024;

/// One end of a tunnel. Dropping it closes the tunnel.
pub type LinkTunnel = Join<quinn::RecvStream, quinn::SendStream>;

/// A tunnel that an agent has opened.
pub struct IncomingTunnel {
    /// Number of the batch to which the request belongs.
    pub batch: u64,
    /// Position of the request in the batch.
    pub item: u32,
    pub stream: LinkTunnel,
}

/// Accepts the tunnels of a link.
#[derive(Debug)]
pub struct TunnelListener(pub(super) Option<quinn::Connection>);

impl TunnelListener {
    /// Returns the next tunnel. Never completes if the link has failed, which the receiver of frames reports, or if it is in
    /// memory.
    pub async fn accept(&self) -> IncomingTunnel {
        while let Some(quic) = &self.0
            && let Ok((writer, mut reader)) = quic.accept_bi().await
        {
            let mut header = [0; HEADER_BYTES];
            let Ok(Ok(())) = timeout(HEADER_TIMEOUT, reader.read_exact(&mut header)).await else {
                continue;
            };
            let [batch @ .., a, b, c, d] = header;
            return IncomingTunnel {
                batch: u64::from_le_bytes(batch),
                item: u32::from_le_bytes([a, b, c, d]),
                stream: join(reader, writer),
            };
        }
        std::future::pending().await
    }
}

/// Opens a tunnel for one request of a batch. Copies data between the tunnel and `engine` until the upstream closes the
/// tunnel, which it does after it has read the response. Writes to `engine` must not fail before that.
pub(super) async fn run(
    quic: quinn::Connection,
    batch: u64,
    item: u32,
    engine: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    let (from_upstream, mut to_upstream) = open(&quic, batch, item).await?.into_inner();
    let (from_engine, mut to_engine) = split(engine);
    let mut from_upstream = buffered(from_upstream);
    let requests = copy_buf(&mut from_upstream, &mut to_engine);
    // If the engine does not read, `requests` never reaches the end of the tunnel.
    let stopped = to_upstream.stopped();
    let closed = async {
        // Short requests skip the check, because quinn keeps a few bytes for each watched stream that is reset.
        sleep(CLOSE_TIMEOUT).await;
        match stopped.await {
            // The upstream has received all data, but may still send some.
            Ok(None) => std::future::pending().await,
            Ok(Some(_)) | Err(_) => sleep(CLOSE_TIMEOUT).await,
        }
    };
    let responses = async {
        let copied = copy_buf(&mut buffered(from_engine), &mut to_upstream).await;
        let _ = match copied {
            Ok(_) => to_upstream.finish().is_ok(),
            // Without this, a part of a response could seem complete.
            Err(_) => to_upstream.reset(0u32.into()).is_ok(),
        };
        std::future::pending::<()>().await;
    };
    tokio::select! {
        _ = requests => {}
        () = closed => {}
        () = responses => {}
    }
    Ok(())
}

pub(super) async fn open(quic: &quinn::Connection, batch: u64, item: u32) -> io::Result<LinkTunnel> {
    let (mut writer, reader) = quic.open_bi().await?;
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.extend(batch.to_le_bytes());
    header.extend(item.to_le_bytes());
    writer.write_all(&header).await?;
    Ok(join(reader, writer))
}

fn buffered<R: AsyncRead>(reader: R) -> BufReader<R> {
    BufReader::with_capacity(BUFFER_BYTES, reader)
}
