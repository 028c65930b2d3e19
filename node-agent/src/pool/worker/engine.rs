//! Connects requests with an engine, which is an HTTP server of this node.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, HOST};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use mosec_dispatch::{Payload, Tunnel, large};
use mosec_os::network::skip_time_wait;
use mosec_os::{is_portable, open_without_links};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::engine_activity::EngineActivity;
use super::listen_queue::{ListenQueue, ListenTicket};
use super::response_ends::ResponseEnds;

/// Pause before another attempt to connect. An engine may not accept all connections at once if many requests arrive
/// together.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
const ESCAPED_IN_PATHS: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

/// An engine that accepts connections.
#[derive(Debug, Clone)]
pub(crate) struct Engine {
    pub(crate) address: Arc<Address>,
    /// Maximum number of requests at the same time.
    pub(crate) max_concurrency: u32,
    /// `None` if no health check depends on the connections.
    pub(crate) activity: Option<EngineActivity>,
}

/// The address on which an engine listens.
#[derive(Debug)]
pub(crate) struct Address {
    /// Path of a Unix socket, or `host:port`.
    pub(crate) text: String,
    /// Whether `text` has an IP address other than loopback.
    is_on_network: bool,
    /// The file to which `text` refers, if the engine is isolated.
    _socket: Option<OwnedFd>,
    queue: ListenQueue,
}

impl Address {
    /// Checks an address that a process has reported. `own_dir`: directory of the process, if it is isolated.
    ///
    /// With a path or a link, an isolated process could make the agent send its pickles to a worker of another pipeline.
    /// Its socket must therefore be in `own_dir`, and is opened only once.
    pub(crate) fn new(text: String, own_dir: Option<&Path>) -> io::Result<Self> {
        let queue = ListenQueue::default();
        let socket_dir = if text.starts_with('/') { own_dir } else { None };
        let Some(dir) = socket_dir else {
            return Ok(Self {
                is_on_network: text.parse().is_ok_and(|it: SocketAddr| !it.ip().is_loopback()),
                text,
                _socket: None,
                queue,
            });
        };
        let path = Path::new(&text);
        if path.parent() != Some(dir) || path.file_name().is_none() {
            return Err(io::Error::other(format!("{text} is not in {}", dir.display())));
        }
        let socket = open_without_links(path)?;
        Ok(Self {
            text: mosec_os::host::descriptor_path(&socket),
            is_on_network: false,
            _socket: Some(socket),
            queue,
        })
    }
}

/// The data of a request for a Python worker. Only the agent may send it, because workers unpickle the results of earlier
/// stages.
pub(crate) struct Input {
    /// Selects the codec, see [`Pool::item_flags`](crate::pool::Pool::item_flags).
    pub(crate) flags: u32,
    pub(crate) payload: Payload,
}

impl Engine {
    /// Opens a connection and sends `input`: its flags (4 bytes), its length (8 bytes) and its payload. The receiver
    /// completes when the tunnel is dropped.
    pub(crate) async fn connect(
        &self,
        input: Option<Input>,
    ) -> io::Result<(Tunnel, oneshot::Receiver<ResponseEnds>)> {
        self.connect_through(input, |stream| stream).await
    }

    /// The same with a `filter` for the connection. The receiver sees only the data that has passed it.
    pub(super) async fn connect_through(
        &self,
        input: Option<Input>,
        filter: impl FnOnce(Tunnel) -> Tunnel,
    ) -> io::Result<(Tunnel, oneshot::Receiver<ResponseEnds>)> {
        let (mut stream, ticket) = loop {
            match self.try_connect().await {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                result => break result?,
            }
        };
        if let Some(Input { flags, payload }) = input {
            let flags = flags.to_le_bytes();
            let length = (payload.len() as u64).to_le_bytes();
            let mut head = Buf::chain(&flags[..], &length[..]);
            if payload.len() > large::THRESHOLD_BYTES {
                stream.write_all_buf(&mut head).await?;
                Box::pin(large::Pieces::new(payload).write_to(&mut stream)).await?;
            } else {
                stream.write_all_buf(&mut head.chain(payload.to_bytes())).await?;
            }
        }
        let (on_drop, closed) = oneshot::channel();
        let connection = EngineConnection {
            stream: filter(stream),
            ticket,
            activity: self.activity.clone(),
            ends: ResponseEnds::default(),
            on_drop: Some(on_drop),
        };
        Ok((Box::new(connection), closed))
    }

    /// Sends a request of the agent itself. Also returns the task that receives the body of the response.
    pub(crate) async fn get(
        &self,
        path: &str,
    ) -> anyhow::Result<(Response<Incoming>, AbortOnDropHandle<hyper::Result<()>>)> {
        let (tunnel, _) = self.connect(None).await?;
        let request = Request::get(utf8_percent_encode(path, ESCAPED_IN_PATHS).to_string())
            .header(HOST, "localhost")
            .header(ACCEPT, "text/plain");
        Ok(send_request(tunnel, request.body(Full::default())?).await?)
    }

    async fn try_connect(&self) -> io::Result<(Tunnel, Option<ListenTicket>)> {
        if self.address.text.starts_with('/') {
            if is_portable() {
                let (stream, ticket) = Box::pin(self.address.queue.connect(&self.address.text)).await?;
                return Ok((Box::new(stream), Some(ticket)));
            }
            let stream = UnixStream::connect(&self.address.text).await?;
            return Ok((Box::new(stream), None));
        }
        let stream = TcpStream::connect(&self.address.text).await?;
        stream.set_nodelay(true)?;
        // Only on loopback does Linux reuse the ports of closed connections. A container would get 250 requests a second.
        if self.address.is_on_network {
            skip_time_wait(&stream)?;
        }
        Ok((Box::new(stream), None))
    }
}

/// Sends a request, and waits for the head of the response. Also returns the task that receives the body. Dropping it closes
/// the tunnel.
pub(crate) async fn send_request(
    tunnel: Tunnel,
    request: Request<Full<Bytes>>,
) -> hyper::Result<(Response<Incoming>, AbortOnDropHandle<hyper::Result<()>>)> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(tunnel)).await?;
    let connection = AbortOnDropHandle::new(tokio::spawn(connection));
    Ok((sender.send_request(request).await?, connection))
}

/// A connection to an engine.
struct EngineConnection {
    stream: Tunnel,
    ticket: Option<ListenTicket>,
    activity: Option<EngineActivity>,
    ends: ResponseEnds,
    on_drop: Option<oneshot::Sender<ResponseEnds>>,
}

impl Drop for EngineConnection {
    fn drop(&mut self) {
        if let Some(sender) = self.on_drop.take() {
            let _ = sender.send(std::mem::take(&mut self.ends));
        }
    }
}

impl AsyncRead for EngineConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let free = buffer.remaining();
        let filled = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        if is_portable()
            && let Some(ticket) = self.ticket.take()
        {
            ticket.leave();
        }
        self.ends.response.add(&buffer.filled()[filled..]);
        // No data is read at the end of the stream and after an error.
        if free > 0 && buffer.remaining() == free {
            self.ends.is_closed_by_replica = true;
        } else if let Some(activity) = &self.activity {
            activity.record();
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for EngineConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write(context, bytes));
        // An engine may respond and close its connection before it has read the complete request. The rest is discarded,
        // so that the response can still be read.
        Poll::Ready(result.or_else(|_| {
            self.ends.is_closed_by_replica = true;
            Ok(bytes.len())
        }))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "only Linux has isolation")]
    fn an_isolated_engine_cannot_lead_the_agent_to_another_socket() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().canonicalize().unwrap().join(name);
        let address =
            |name: &str, dir: &str| Address::new(path(name).display().to_string(), Some(&path(dir)));
        std::fs::create_dir(path("own")).unwrap();
        let [own, _other] = ["own/s", "s"].map(|name| UnixListener::bind(path(name)).unwrap());
        symlink(path("s"), path("own/link")).unwrap();
        symlink(path(""), path("linked")).unwrap();
        for (name, dir) in [
            ("s", "own"),
            ("own/../s", "own"),
            ("own/link", "own"),
            ("linked/s", "linked"),
        ] {
            assert!(address(name, dir).is_err(), "{name}");
        }
        let checked = address("own/s", "own").unwrap();
        std::fs::rename(path("own/link"), path("own/s")).unwrap();
        let _client = UnixStream::connect(&checked.text).unwrap();
        own.set_nonblocking(true).unwrap();
        own.accept().unwrap();
    }
}
