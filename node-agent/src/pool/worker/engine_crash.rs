//! Finds out whether an engine has crashed after one of its requests has failed. The regular health checks, which decide
//! about a restart, need several seconds for that.

use std::time::Duration;

use http_body_util::BodyExt as _;
use mosec_dispatch::{Tunnel, crash_check};
use tokio::time::{sleep, timeout};

use super::added_header::add_header;
use super::engine::Engine;

/// Pause before the first check, in which an engine that exits closes its socket. It doubles with each check.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// Maximum time for which a check delays a response. An engine that takes longer counts as busy.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// Time for the body of a health check. Some servers log an error if it is not read.
const BODY_TIMEOUT: Duration = Duration::from_millis(5);

impl Engine {
    pub(super) async fn wait_until_healthy(&self, path: &str) {
        let mut pause = FIRST_PAUSE;
        while !self.is_healthy_after(pause, path).await {
            pause *= 2;
        }
    }

    /// Returns a tunnel whose response gets [`crash_check::RESPONSE_HEADER`] if its status is 500 and `path` then fails.
    pub(super) fn report_crash(self, tunnel: Tunnel, path: String) -> Tunnel {
        mark_crash(
            tunnel,
            async move { self.is_healthy_after(FIRST_PAUSE, &path).await },
        )
    }

    /// Returns whether the engine responds to `path` with a status below 500.
    pub(super) async fn is_healthy_after(&self, pause: Duration, path: &str) -> bool {
        sleep(pause).await;
        let Ok((mut response, _connection)) = self.get(path).await else {
            return false;
        };
        let _ = timeout(BODY_TIMEOUT, response.body_mut().collect()).await;
        !response.status().is_server_error()
    }
}

fn mark_crash(tunnel: Tunnel, is_healthy: impl Future<Output = bool> + Send + 'static) -> Tunnel {
    add_header(tunnel, crash_check::RESPONSE_HEADER, move |line| async move {
        let has_failed = line.starts_with(b"HTTP/1.1 500") || line.starts_with(b"HTTP/1.0 500");
        (has_failed && timeout(MAX_DELAY, is_healthy).await == Ok(false)).then(|| "true".into())
    })
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::pool::worker::added_header::CHUNK_BYTES;

    #[tokio::test(start_paused = true)]
    async fn only_a_500_before_a_failed_check_is_marked() {
        for (start, is_healthy, check_time, added) in [
            (
                "HTTP/1.1 500 X\r\n",
                false,
                FIRST_PAUSE,
                "mosec-crashed: true\r\n",
            ),
            ("HTTP/1.1 500 X\r\n", true, FIRST_PAUSE, ""),
            ("HTTP/1.1 500 X\r\n", false, MAX_DELAY * 2, ""),
            ("HTTP/1.1 200 X\r\n", false, FIRST_PAUSE, ""),
            ("HTTP/1.1 500", false, FIRST_PAUSE, ""),
        ] {
            let (rest, mut text) = ("x".repeat(CHUNK_BYTES * 3), String::new());
            let engine = Box::new(io::Cursor::new(format!("{start}{rest}").into_bytes()));
            let check = async move {
                sleep(check_time).await;
                is_healthy
            };
            mark_crash(engine, check).read_to_string(&mut text).await.unwrap();
            assert_eq!(text.strip_suffix(&rest).unwrap(), format!("{start}{added}"));
        }
    }
}
