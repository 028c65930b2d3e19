//! Checks the handshake for a `WebSocketWorker`, connects its client, and counts the connection by its end (ADR 90).

use std::io;
use std::pin::pin;
use std::time::Duration;

use hyper::header::{HeaderValue, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, StatusCode, Version};
use hyper_util::rt::TokioIo;
use mosec_types::ErrorCode;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, sink, split};
use tokio::time::{sleep, timeout};

use super::frames::Frames;
use crate::http::cors::{self, CorsAccess};
use crate::http::response::{self, HttpResponse};
use crate::request::tunnel::exchange::Exchange;
use crate::request::tunnel::head::is_upgrade;
use crate::request::tunnel::upgrade::{BUFFER_BYTES, copy};
use crate::shared::Shared;

const VERSION: HeaderValue = HeaderValue::from_static("13");
/// A close frame with the code 1012.
const RESTART: &[u8] = b"\x88\x02\x03\xf4";
/// Time for a client to close its side. If the gateway left data unread, a reset could overtake the close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Age at which an open connection counts as a success. A rollout would otherwise see only those that fail early.
const SUCCESS_AGE: Duration = Duration::from_secs(10);

/// Returns the response for a request that may not open a WebSocket.
pub(in crate::request) fn refuse_handshake(shared: &Shared, head: &Parts) -> Option<HttpResponse> {
    let headers = &head.headers;
    let is_known = headers
        .get(SEC_WEBSOCKET_VERSION)
        .is_some_and(|it| *it == VERSION);
    if !(head.method == Method::GET
        && is_upgrade(head)
        && is_known
        && headers.contains_key(SEC_WEBSOCKET_KEY))
    {
        let text = "this route needs a WebSocket: connect to ws:// or wss:// over HTTP/1.1, and let proxies pass on `upgrade`";
        let mut response = response::text(StatusCode::UPGRADE_REQUIRED, text);
        response.headers_mut().insert(SEC_WEBSOCKET_VERSION, VERSION);
        if head.version == Version::HTTP_11 {
            response
                .headers_mut()
                .insert(UPGRADE, HeaderValue::from_static("websocket"));
        }
        return Some(response::as_plain_text(response));
    }
    // Browsers do not apply CORS to WebSockets.
    let access = CorsAccess::of(&shared.config.http.cors_origins, headers);
    let sender = cors::other_origin(head).filter(|_| matches!(access, None | Some(CorsAccess::Denied)))?;
    shared.failure_log.write_denied_origin(sender);
    Some(cors::denial())
}

/// Copies data in both directions until the worker has closed the WebSocket, or one side has disconnected.
pub(in crate::request::tunnel) async fn connect(
    shared: &Shared,
    client: OnUpgrade,
    worker: OnUpgrade,
    mut exchange: Exchange,
) {
    let Ok((client, worker)) = tokio::try_join!(client, worker) else {
        return;
    };
    let (mut from_client, mut to_client) = split(TokioIo::new(client));
    let (from_worker, to_worker) = split(TokioIo::new(worker));
    let mut frames = Frames::default();
    let client_left = async {
        // If the worker no longer reads, its last frames may still be on their way.
        if copy(&mut from_client, to_worker, || ()).await.is_err() {
            let _ = copy(&mut from_client, sink(), || ()).await;
        }
    };
    let is_lost = tokio::select! {
        // A client leaves as soon as it has the close frame, but the trailer must still be read.
        biased;
        result = pass_frames(shared, from_worker, &mut to_client, &mut frames, &mut exchange) => result.unwrap_or(false),
        () = client_left => false,
    };
    match frames.status() {
        Some(status @ 400..) => exchange.fail_with_status(status),
        None if is_lost => exchange.fail(ErrorCode::ReplicaLost, "its worker sent no close frame"),
        _ => exchange.finish(),
    }
    let close = async move {
        to_client.shutdown().await?;
        copy(from_client, sink(), || ()).await
    };
    // The access log must not wait for this. The task is too short to need an owner.
    tokio::spawn(timeout(CLOSE_TIMEOUT, close));
}

/// Returns true if the worker's connection has ended, false if the gateway stops, and an error if the client has left.
async fn pass_frames(
    shared: &Shared,
    mut worker: impl AsyncRead + Unpin,
    mut client: impl AsyncWrite + Unpin,
    frames: &mut Frames,
    exchange: &mut Exchange,
) -> io::Result<bool> {
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut stopped = pin!(shared.admission.drain_expired.cancelled());
    let mut aged = pin!(sleep(SUCCESS_AGE));
    loop {
        tokio::select! {
            read = worker.read(&mut buffer) => {
                let Ok(count @ 1..) = read else { return Ok(true) };
                let data = frames.add(&buffer[..count], || exchange.record_part());
                client.write_all(data).await?;
                client.flush().await?;
            }
            () = &mut aged, if !exchange.has_succeeded => exchange.record_success(),
            () = &mut stopped, if frames.is_between_frames() => {
                client.write_all(RESTART).await?;
                return client.flush().await.map(|()| false);
            }
        }
    }
}
