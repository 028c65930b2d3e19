//! Asks engines whether they allow the origin of a page.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http_body_util::{BodyExt as _, Empty};
use hyper::Request as HttpRequest;
use hyper::client::conn::http1;
use hyper::header::{ACCESS_CONTROL_ALLOW_ORIGIN, CONTENT_LENGTH, ORIGIN};
use hyper::http::request::Parts;
use hyper_util::rt::TokioIo;
use tokio_util::task::AbortOnDropHandle;

use super::forwarded::Source;
use super::head;
use super::tunnels::Tunnels;
use crate::request::enqueue::ReceivedRequest;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Limits the work that one request without a key can cause.
const MAX_ENGINES: usize = 16;
/// Engines respond to a preflight at once, unless it waits in their queue.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a preflight to the engines of these routes. Returns the first route that allows its origin.
pub(in crate::request) async fn find_allowing(
    shared: &Shared,
    routes: &[Arc<Route>],
    client: IpAddr,
    mut preflight: Parts,
) -> Option<Arc<Route>> {
    head::check_path(&preflight.uri)
        .and(head::check_headers(&preflight.headers))
        .ok()?;
    preflight.headers.remove(CONTENT_LENGTH);
    let mut responses = FuturesUnordered::new();
    for route in routes.iter().take(MAX_ENGINES) {
        responses.push(ask(shared, route.clone(), client, &preflight));
    }
    let first = async {
        loop {
            if let Some(route) = responses.next().await? {
                return Some(route);
            }
        }
    };
    tokio::time::timeout(TIMEOUT, first).await.ok()?
}

async fn ask(
    shared: &Shared,
    mut route: Arc<Route>,
    client: IpAddr,
    preflight: &Parts,
) -> Option<Arc<Route>> {
    let (id, headers) = (shared.new_request_id(), &preflight.headers);
    let source = Source {
        peer: client,
        earlier: shared.clients.behind_proxy(client, headers),
        scheme: shared.config.http.scheme(),
    };
    let mut tunnels = Tunnels::new(ReceivedRequest::new(id, preflight, Bytes::new()));
    let tunnel = tunnels.next(&shared.router, &mut route, headers).await.ok()?;
    let head = head::for_engine(preflight, &route, id, &source, false, false).ok()?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(tunnel)).await.ok()?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let mut response = sender
        .send_request(HttpRequest::from_parts(head, Empty::<Bytes>::new()))
        .await
        .ok()?;
    // Some servers log an error if their body is not read.
    while let Some(Ok(_)) = response.frame().await {}
    let allowed = response.headers().get(ACCESS_CONTROL_ALLOW_ORIGIN)?;
    (response.status().is_success() && (allowed == "*" || Some(allowed) == headers.get(ORIGIN)))
        .then_some(route)
}
