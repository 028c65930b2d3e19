//! Sends a request through the tunnel of each attempt, until a replica responds.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::EXPECT;
use hyper::{Request as HttpRequest, Response};
use hyper_util::rt::TokioIo;
use mosec_dispatch::Tunnel;
use mosec_types::{ErrorCode, Span, SpanKind};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::activity::TunnelActivity;
use super::forwarded::ClientConnection;
use super::head::for_replica;
use super::prepare::Prepared;
use super::queued::Tunnels;
use super::request_body::ClientBodyReader;
use super::{engine, repeat, worker};
use crate::http::errors::RequestError;
use crate::request::early_head::WaitState;
use crate::request::enqueue::ReceivedRequest;
use crate::request::inbound::Inbound;
use crate::routing::route::Route;
use crate::shared::Shared;

/// The response of a replica, whose body may not have arrived yet.
pub(super) struct Responded {
    pub(super) response: Response<Incoming>,
    /// The task that receives the body.
    pub(super) connection: AbortOnDropHandle<()>,
    /// The times in the queue and in the replica.
    pub(super) spans: [Span; 2],
}

/// Queues a request, and waits for the head of its response. If the revision is replaced meanwhile, updates `route`.
pub(super) async fn until_response(
    shared: &Shared,
    route: &mut Arc<Route>,
    request: &Inbound,
    prepared: &Prepared,
    received: ReceivedRequest,
    waiting: &WaitState,
) -> Result<Responded, RequestError> {
    let Inbound { head, sender, .. } = request;
    let Prepared { body, activity, .. } = prepared;
    let source = ClientConnection {
        peer: sender.peer,
        earlier: shared.clients.behind_proxy(sender.peer, &head.headers),
        scheme: shared.config.http.scheme(),
    };
    let expects_continue = head.headers.contains_key(EXPECT);
    let queued = Instant::now();
    let payload = received.body.in_memory().unwrap_or_default();
    let deadline = route.own_timeout().map(|_| received.deadline(route));
    let busy_deadline = received.deadline(route);
    let mut refusals = 0;
    let mut tunnels = Tunnels::new(received);
    let code = loop {
        waiting.set(Some(&payload));
        let tunnel = tokio::select! {
            tunnel = tunnels.next(&shared.router, route, &head.headers) => tunnel,
            // Hyper notices that the client has disconnected only while the body is read.
            Err(code) = body.read_ahead(usize::MAX), if !expects_continue => Err(code.into()),
        };
        waiting.set(None);
        if tunnel.is_err() && !expects_continue {
            body.discard().await;
        }
        let tunnel = tunnel?;
        let connected = Instant::now();
        activity.record();
        let mut sent_head = for_replica(request, route, &source)?;
        if route.is_engine() {
            engine::complete_headers(&mut sent_head.headers, prepared.id, prepared.has_body);
        } else {
            worker::complete_headers(&mut sent_head.headers, prepared.id);
        }
        let http = HttpRequest::from_parts(sent_head, body.restart());
        match send(tunnel, http, activity, deadline).await {
            Ok((response, connection)) => {
                if is_refusal(route, &response) && body.can_restart() {
                    let pause = repeat::pause_when_busy(refusals);
                    if Instant::now() + pause < busy_deadline {
                        // The task reads the body until it has ended.
                        connection.abort();
                        let _ = connection.await;
                        if !body.can_restart() {
                            break ErrorCode::ReplicaLost;
                        }
                        refusals += 1;
                        sleep(pause).await;
                        tunnels.start_again();
                        continue;
                    }
                }
                body.stop_keeping();
                let spans = [
                    Span::new(SpanKind::Queue, route.last_stage, connected - queued),
                    Span::new(SpanKind::Worker, route.last_stage, connected.elapsed()),
                ];
                return Ok(Responded {
                    response,
                    connection,
                    spans,
                });
            }
            Err(SendError::Timeout) => break ErrorCode::DeadlineExceeded,
            // The client has disconnected, or its body is invalid.
            Err(SendError::Connection(error)) if error.is_user() => {
                return Err(ErrorCode::BodyUnreadable.into());
            }
            Err(SendError::Connection(error)) => {
                tracing::debug!(%error, "a replica failed before it responded");
                let may_repeat =
                    !route.engine_rules().safe_retries || repeat::is_harmless(&head.method, head.uri.path());
                if !(may_repeat && body.can_restart()) {
                    break ErrorCode::ReplicaLost;
                }
            }
        }
    };
    route.record_result(code, queued.elapsed());
    Err(code.into())
}

/// Returns whether an engine has responded with its `busy_status`, and so has done nothing.
fn is_refusal(route: &Route, response: &Response<Incoming>) -> bool {
    let busy_status = route.engine().and_then(|engine| engine.busy_status);
    busy_status == Some(response.status().as_u16().into())
}

enum SendError {
    /// Neither side has sent anything for too long, or the timeout of the route has expired.
    Timeout,
    Connection(hyper::Error),
}

/// Sends a request, and waits for the head of the response. Also returns the task that receives its body.
async fn send(
    tunnel: Tunnel,
    request: HttpRequest<ClientBodyReader>,
    activity: &Arc<TunnelActivity>,
    deadline: Option<Instant>,
) -> Result<(Response<Incoming>, AbortOnDropHandle<()>), SendError> {
    let handshake = http1::handshake(TokioIo::new(tunnel)).await;
    let (mut sender, connection) = handshake.map_err(SendError::Connection)?;
    let connection = AbortOnDropHandle::new(tokio::spawn(async move {
        // The request or its response reports errors.
        let _ = connection.with_upgrades().await;
    }));
    tokio::select! {
        response = sender.send_request(request) => {
            let response = response.map_err(SendError::Connection)?;
            activity.record();
            Ok((response, connection))
        }
        () = activity.clone().wait_until_silent() => Err(SendError::Timeout),
        Some(()) = OptionFuture::from(deadline.map(sleep_until)) => Err(SendError::Timeout),
    }
}
