//! Withholds the error with which rank 0 responds after another rank has ended, so that the request runs again (ADR 110).
//!
//! vLLM passes its health check until a request needs the missing rank. It responds to that request with 500, and then fails.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mosec_dispatch::Tunnel;
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::time::timeout;
use tokio_util::io::{ReaderStream, StreamReader};

use super::added_header::CHUNK_BYTES;
use super::engine::Engine;

/// Time for which a 500 waits. If another rank has ended, the control plane has this one killed within that time.
const HOLD_TIME: Duration = Duration::from_secs(1);
/// Time limit for the health check after that. An engine that takes longer counts as busy.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
const SERVER_ERRORS: [&[u8]; 2] = [b"HTTP/1.1 500", b"HTTP/1.0 500"];

impl Engine {
    /// Returns a connection that closes without a response if that has the status 500, and `path` then fails.
    pub(super) fn withhold_crash(self, connection: Tunnel, path: String) -> Tunnel {
        withhold(connection, async move {
            let is_healthy = timeout(HOLD_TIME + CHECK_TIMEOUT, self.is_healthy_after(HOLD_TIME, &path));
            is_healthy.await == Ok(false)
        })
    }
}

fn withhold(connection: Tunnel, has_crashed: impl Future<Output = bool> + Send + 'static) -> Tunnel {
    let (reader, writer) = tokio::io::split(connection);
    let response = stream::once(async move {
        let mut reader = BufReader::new(reader);
        let mut start = Vec::new();
        (&mut reader)
            .take(SERVER_ERRORS[0].len() as u64)
            .read_to_end(&mut start)
            .await?;
        if SERVER_ERRORS.contains(&start.as_slice()) && has_crashed.await {
            return io::Result::Ok(stream::empty().boxed());
        }
        let start = stream::iter([Ok(Bytes::from(start))]);
        Ok(start
            .chain(ReaderStream::with_capacity(reader, CHUNK_BYTES))
            .boxed())
    });
    Box::new(tokio::io::join(
        StreamReader::new(response.try_flatten().boxed()),
        writer,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_500_before_a_crash_is_withheld() {
        for (response, has_crashed, passes) in [
            ("HTTP/1.1 500 X\r\n\r\nbody", true, false),
            ("HTTP/1.1 500 X\r\n\r\nbody", false, true),
            ("HTTP/1.1 200 X\r\n\r\nbody", true, true),
            ("HTTP/1", true, true),
        ] {
            let engine = Box::new(io::Cursor::new(response.as_bytes().to_vec()));
            let mut connection = withhold(engine, std::future::ready(has_crashed));
            let mut text = String::new();
            connection.read_to_string(&mut text).await.unwrap();
            assert_eq!(text, if passes { response } else { "" });
        }
    }
}
