//! Serves one client connection. Applies CORS and the limits of its client to each request before it is handled.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue, RETRY_AFTER};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{StatusCode, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio_util::sync::CancellationToken;

use super::counted::{CountedBody, CountedStream};
use super::idle::ActiveRequest;
use super::logged::{self, LoggedResponse};
use crate::access_log;
use crate::config::Config;
use crate::http::cors::{self, CorsAccess};
use crate::http::errors::{ErrorFormat, with_client_limit};
use crate::http::request_body::RequestBody;
use crate::http::response::{self, HttpResponse};
use crate::http::stall::StreamExecutor;
use crate::request::inbound::{Inbound, RequestSender};
use crate::shared::Shared;
use crate::{grpc, jobs, request};

/// Maximum size of each buffer of a connection or stream. Hyper's default is 400 KiB.
const BUFFER_BYTES: usize = 64 * 1024;
/// Maximum size of the path and the headers of a request. In HTTP/1, hyper also limits the number of headers to 100.
const MAX_HEAD_BYTES: u32 = 64 * 1024;
/// Maximum number of requests in progress on one HTTP/2 connection. This is hyper's default.
const MAX_STREAMS: u32 = 200;
/// Number of requests that a client may cancel before the gateway has seen them. Beyond it, h2 closes the connection with
/// all other requests. Its default of 20 is too low for a pause, in which each stream can expire several times.
const MAX_EARLY_RESETS: usize = 20 * MAX_STREAMS as usize;
/// With the default of 16 KiB, each frame of a large tensor costs a system call. A frame must arrive within `body_idle_timeout`.
const TENSOR_FRAME_BYTES: u32 = 256 * 1024;
/// The calls of a gRPC client share one connection, and the default of 1 MiB has room for only one image.
const TENSOR_WINDOW_BYTES: u32 = 4 << 20;
/// Interval and timeout of the pings that detect broken HTTP/2 connections.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) const TOO_MANY_OF_CLIENT: &str = "too many connections from this address";

pub(super) async fn serve_connection(
    stream: CountedStream,
    client: IpAddr,
    shared: &Arc<Shared>,
    closing: CancellationToken,
) {
    let idle = stream.idle.clone();
    let closing = closing.child_token();
    let service = service_fn(|http: hyper::Request<Incoming>| {
        if http.version() == Version::HTTP_2 && shared.admission.is_leaving() {
            closing.cancel();
        }
        let (head, body) = http.into_parts();
        let request = Inbound::new(head, RequestBody::Arriving(body), RequestSender::client(client));
        respond(shared.clone(), ActiveRequest::new(&idle), request)
    });
    let mut builder = http_builder(&shared.config);
    if shared.router.routes.load().tensors.max_request_bytes > 0 {
        builder
            .http2()
            .max_frame_size(TENSOR_FRAME_BYTES)
            .initial_connection_window_size(TENSOR_WINDOW_BYTES);
    }
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);
    // Each request wakes this task several times. The set polls the timer and the token only when they have woken it.
    let mut end = FuturesUnordered::from_iter([async {
        tokio::select! {
            had_requests = idle.wait_until_idle(&shared.config) => !had_requests,
            () = closing.cancelled() => false,
        }
    }]);
    let result = tokio::select! {
        biased;
        result = connection.as_mut() => result,
        Some(is_unused) = end.next() => {
            if is_unused {
                tracing::debug!("closing a connection that sent no request");
                return;
            }
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(error, "connection ended");
    }
}

/// Applies CORS and the limits of the client to a request, and handles it.
#[allow(clippy::manual_async_fn)] // The future of an `async fn` would hold the request twice.
fn respond(
    shared: Arc<Shared>,
    guard: ActiveRequest,
    mut request: Inbound,
) -> impl Future<Output = LoggedResponse> + Send {
    async move {
        if shared.access_log.is_some() && !access_log::has_entry() {
            return respond_with_log(shared, guard, request).await;
        }
        let head = &request.head;
        // Closing an idle HTTP/1 connection would race with its next request, so a response announces the end.
        let is_last = head.version != Version::HTTP_2 && shared.admission.is_leaving();
        let access = CorsAccess::of(&shared.config.http.cors_origins, &head.headers);
        if access == Some(CorsAccess::Denied)
            && let Some(sender) = cors::other_origin(head)
        {
            shared.failure_log.write_denied_origin(sender);
        }
        // Preflights come before all other checks, because browsers send them without credentials and hide their errors.
        let preflight = access
            .as_ref()
            .and_then(|access| access.respond_to_preflight(head));
        let (mut response, mut permit) = match preflight {
            Some(response) => (response, None),
            None if head_bytes(head) > MAX_HEAD_BYTES as usize => (reject_head(), None),
            None => match shared.clients.admit_request(request.sender.peer, &head.headers) {
                Ok(permit) if jobs::is_for_jobs(&shared, &request) && !grpc::is_inference(head) => {
                    (jobs::handle(&shared, &mut request).await, permit)
                }
                Ok(permit) if grpc::is_call(head) => (grpc::handle(&shared, &mut request).await, permit),
                Ok(permit) => (request::handle(&shared, &mut request).await.response, permit),
                Err(_) => (Box::pin(reject_request(&shared, &mut request)).await, None),
            },
        };
        if let Some(access) = access {
            access.apply(response.headers_mut());
        }
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            guard.keep_until_closed(permit.take());
        } else if is_last {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(CONNECTION, close);
        }
        drop(guard);
        Ok(response.map(|body| CountedBody {
            body,
            _permit: permit,
        }))
    }
}

/// Calls [`respond`] again with an entry of the access log. The box keeps its state out of the futures of other gateways.
#[cold]
fn respond_with_log(
    shared: Arc<Shared>,
    guard: ActiveRequest,
    mut request: Inbound,
) -> BoxFuture<'static, LoggedResponse> {
    let entry = shared.begin_entry(request.sender.peer, &mut request.head, &request.body);
    let response = respond(shared, guard, request);
    match entry {
        Some(entry) => Box::pin(logged::follow(entry, response)),
        None => Box::pin(response),
    }
}

/// Returns the size of a request's head. Hyper only limits heads that are incomplete when its buffer is full.
fn head_bytes(head: &Parts) -> usize {
    let path = head.uri.path_and_query().map_or(0, |path| path.as_str().len());
    let lines = head
        .headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len());
    path + lines.sum::<usize>()
}

/// Returns the same response as hyper.
#[cold]
fn reject_head() -> HttpResponse {
    let mut response = response::text(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "");
    response
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Rejects a request through a proxy, because its client has too many.
async fn reject_request(shared: &Shared, request: &mut Inbound) -> HttpResponse {
    let format = {
        let table = shared.router.routes.load();
        let tensors = &request::host::table_of(shared, &table, request).tensors;
        match tensors.owned(request.head.uri.path()) {
            Some(_) => ErrorFormat::Tensors,
            None => ErrorFormat::of_client(&request.head.headers),
        }
    };
    request.discard_body().await;
    let text = with_client_limit(TOO_MANY_OF_CLIENT, shared.config.http.max_client_connections);
    let response = response::as_plain_text(response::text(StatusCode::TOO_MANY_REQUESTS, text));
    let code = "connection_limit";
    access_log::record(|line| line.error = Some(code));
    let mut response = format.apply(response, code);
    response.headers_mut().insert(RETRY_AFTER, 1.into());
    if grpc::is_call(&request.head) {
        response = grpc::to_status(response);
    }
    response::complete(response, shared.new_request_id(), &request.head.method)
}

fn http_builder(config: &Config) -> auto::Builder<StreamExecutor> {
    let mut builder = auto::Builder::new(StreamExecutor {
        write_timeout: config.write_timeout,
    });
    builder
        .http1()
        .timer(TokioTimer::new())
        // Hyper measures this from the end of the previous request, so it includes the idle time.
        .header_read_timeout(config.idle_timeout)
        .max_buf_size(BUFFER_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_EARLY_RESETS)
        .max_header_list_size(MAX_HEAD_BYTES)
        .max_send_buf_size(BUFFER_BYTES);
    builder
}
