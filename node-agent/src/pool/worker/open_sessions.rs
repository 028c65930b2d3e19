//! Finds out from the requests and responses of an engine whether it may have a session (ADR 86).
//!
//! A wrong "no" would lose a session, so everything that is unclear counts as one.

use std::collections::HashSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use httparse::{EMPTY_HEADER, Header, Request, Response};
use mosec_dispatch::Tunnel;
use mosec_types::spec::{EngineSpec, Sessions};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The only header for which a protocol says when its session ends: after a successful `DELETE`.
const MCP_HEADER: &str = "mcp-session-id";
/// The bytes of each request and response that are examined. Common servers allow no larger heads.
const MAX_START_BYTES: usize = 16 << 10;
const MAX_HEADERS: usize = 128;
/// Limits the memory for IDs to about 1 MiB. With so many sessions, some have been abandoned without a `DELETE`.
const MAX_IDS: usize = 4096;
const MAX_ID_BYTES: usize = 256;

/// The sessions of one process.
pub(crate) struct OpenSessions {
    kind: Sessions,
    /// The sessions of MCP that have not ended. `None` once there may be a session whose end cannot be seen.
    ids: Option<HashSet<Vec<u8>>>,
}

impl OpenSessions {
    /// Returns `None` for an engine without `sessions`.
    pub(crate) fn of(engine: &EngineSpec) -> Option<Self> {
        Some(Self {
            kind: engine.sessions.clone()?,
            // Stored responses name the process too.
            ids: (!engine.sticky_responses).then(HashSet::new),
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ids.as_ref().is_some_and(HashSet::is_empty)
    }

    /// Records the first [`MAX_START_BYTES`] of a request and of its response.
    fn record(&mut self, request: &[u8], response: &[u8]) {
        if response.is_empty() {
            return;
        }
        let is_cut = response.len() >= MAX_START_BYTES;
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut head = Response::new(&mut headers);
        let is_final = head.parse(response).is_ok_and(|it| it.is_complete()) && head.code >= Some(200);
        let has = |name: &str| header(head.headers, name).is_some();
        let is_understood = match &self.kind {
            _ if !is_final => false,
            // The gateway gives each client a cookie.
            Sessions::Cookie => false,
            Sessions::Header(name) if name.eq_ignore_ascii_case(MCP_HEADER) => self
                .ids
                .as_mut()
                .is_some_and(|ids| follow_mcp(ids, request, &head)),
            Sessions::Header(name) => !has(name),
            Sessions::Field(name) => {
                // Chunks could divide the name.
                let is_whole = !is_cut && !has("transfer-encoding");
                is_whole && !has("location") && !String::from_utf8_lossy(response).contains(name.as_str())
            }
        };
        if !is_understood {
            self.ids = None;
        }
    }
}

/// Adds or removes the session of an exchange. Returns false if it does not fit into `ids`.
fn follow_mcp(ids: &mut HashSet<Vec<u8>>, request: &[u8], response: &Response<'_, '_>) -> bool {
    let mut headers = [EMPTY_HEADER; MAX_HEADERS];
    let mut head = Request::new(&mut headers);
    let is_complete = head.parse(request).is_ok_and(|it| it.is_complete());
    let sent = if is_complete {
        header(head.headers, MCP_HEADER)
    } else {
        None
    };
    let is_deletion = head.method == Some("DELETE") && matches!(response.code, Some(200..300));
    if is_deletion && let Some(id) = sent {
        ids.remove(id);
    }
    // Servers repeat the ID, also in streams that end after the deletion.
    match header(response.headers, MCP_HEADER).filter(|&id| Some(id) != sent) {
        Some(id) if id.len() > MAX_ID_BYTES || ids.len() >= MAX_IDS => false,
        Some(id) => {
            ids.insert(id.to_owned());
            true
        }
        None => true,
    }
}

fn header<'a>(headers: &[Header<'a>], name: &str) -> Option<&'a [u8]> {
    let found = headers.iter().find(|it| it.name.eq_ignore_ascii_case(name));
    found.map(|it| it.value)
}

/// Returns a tunnel that records its request and its response in `sessions` when it is dropped.
pub(super) fn watch(tunnel: Tunnel, sessions: &Arc<Mutex<OpenSessions>>) -> Tunnel {
    if sessions.lock().ids.is_none() {
        return tunnel;
    }
    Box::new(WatchedTunnel {
        tunnel,
        sessions: sessions.clone(),
        request: Vec::new(),
        response: Vec::new(),
    })
}

struct WatchedTunnel {
    tunnel: Tunnel,
    sessions: Arc<Mutex<OpenSessions>>,
    request: Vec<u8>,
    response: Vec<u8>,
}

fn keep_start(start: &mut Vec<u8>, bytes: &[u8]) {
    start.extend_from_slice(&bytes[..bytes.len().min(MAX_START_BYTES - start.len())]);
}

impl Drop for WatchedTunnel {
    fn drop(&mut self) {
        // The inner tunnel is dropped after this, so the request still has its place in the worker.
        self.sessions.lock().record(&self.request, &self.response);
    }
}

impl AsyncRead for WatchedTunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.tunnel).poll_read(context, buffer));
        keep_start(&mut self.response, &buffer.filled()[filled..]);
        Poll::Ready(result)
    }
}

impl AsyncWrite for WatchedTunnel {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.tunnel).poll_write(context, bytes))?;
        keep_start(&mut self.request, &bytes[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tunnel).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tunnel).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sessions(kind: &str) -> OpenSessions {
        OpenSessions {
            kind: kind.to_owned().try_into().unwrap(),
            ids: Some(HashSet::new()),
        }
    }

    #[test]
    fn only_a_response_that_clearly_names_no_session_begins_none() {
        let plain = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}";
        let long = format!("HTTP/1.1 200 OK\r\n\r\n{}", " ".repeat(MAX_START_BYTES));
        for (kind, response, may_have_session) in [
            ("cookie", "", false),
            ("cookie", plain, true),
            ("header:x-id", plain, false),
            ("header:x-id", &long, false),
            ("header:x-id", "HTTP/1.1 400 No\r\nX-Id: 1\r\n\r\n", true),
            ("header:x-id", "HTTP/1.1 200 OK\r\nserver: a", true),
            ("header:x-id", "HTTP/1.1 100 Continue\r\n\r\n", true),
            ("field:task", plain, false),
            ("field:task", &long, true),
            ("field:task", "HTTP/1.1 200 OK\r\n\r\n{\"task\": \"1\"}", true),
            ("field:task", "HTTP/1.1 202 OK\r\nLocation: /1\r\n\r\n", true),
            (
                "field:task",
                "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
                true,
            ),
        ] {
            let mut sessions = sessions(kind);
            sessions.record(b"GET / HTTP/1.1\r\n\r\n", response.as_bytes());
            assert_eq!(!sessions.is_empty(), may_have_session, "{kind} {response:.60}");
        }
    }

    #[test]
    fn only_a_successful_deletion_of_mcp_ends_a_session() {
        for (name, has_end) in [("Mcp-Session-Id", true), ("x-id", false)] {
            let mut sessions = sessions(&format!("header:{name}"));
            for (method, sent, status, id, is_last_end) in [
                ("POST", "", 200, "a", false),
                ("POST", "", 200, "b", false),
                ("DELETE", "a", 200, "a", false),
                ("DELETE", "b", 405, "b", false),
                ("POST", "b", 200, "b", false),
                ("DELETE", "b", 204, "b", true),
                ("GET", "b", 200, "b", true),
            ] {
                let request = format!("{method} / HTTP/1.1\r\n{name}: {sent}\r\n\r\n");
                let response = format!("HTTP/1.1 {status} X\r\n{name}: {id}\r\n\r\n");
                sessions.record(request.as_bytes(), response.as_bytes());
                assert_eq!(
                    sessions.is_empty(),
                    has_end && is_last_end,
                    "{name} {method} {sent}"
                );
            }
        }
    }
}
