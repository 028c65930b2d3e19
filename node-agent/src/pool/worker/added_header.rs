//! Adds a header for the gateway to the response of an engine.

use std::io;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mosec_dispatch::Tunnel;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio_util::io::{ReaderStream, StreamReader};

const MAX_STATUS_LINE_BYTES: u64 = 1024;
pub(super) const CHUNK_BYTES: usize = 16 << 10;

/// Returns a tunnel whose response gets the header `name`, if `decide` returns a value for its status line.
pub(super) fn add_header<F: Future<Output = Option<String>> + Send + 'static>(
    tunnel: Tunnel,
    name: &'static str,
    decide: impl FnOnce(Bytes) -> F + Send + 'static,
) -> Tunnel {
    let (reader, writer) = tokio::io::split(tunnel);
    let response = stream::once(async move {
        let mut reader = BufReader::new(reader);
        let mut line = Vec::new();
        (&mut reader)
            .take(MAX_STATUS_LINE_BYTES)
            .read_until(b'\n', &mut line)
            .await?;
        let line = Bytes::from(line);
        let value = line.ends_with(b"\n").then(|| decide(line.clone()));
        let header = stream::once(async move {
            let header = async { Some(format!("{name}: {}\r\n", value?.await?)) };
            Ok(Bytes::from(header.await.unwrap_or_default()))
        });
        // The status line passes at once, because a request without a response would run again when the engine exits.
        let start = stream::iter([io::Result::Ok(line)]).chain(header);
        io::Result::Ok(start.chain(ReaderStream::with_capacity(reader, CHUNK_BYTES)))
    });
    Box::new(tokio::io::join(
        StreamReader::new(response.try_flatten().boxed()),
        writer,
    ))
}
