//! Passes HTTP requests through tunnels, and their responses to clients. Bodies are streamed in both directions.
//!
//! The stage of the route selects a replica, as for other requests. The gateway then gets a connection to this replica, and
//! uses it for one request. A request takes three steps: [`prepare`], [`attempt`] and [`finish`].
//!
//! The replica is an [`engine`], or a [`worker`] with connections. These two modules have what differs between them.

mod activity;
mod affinity;
mod attempt;
mod engine;
mod exchange;
mod finish;
mod forwarded;
mod head;
mod prepare;
mod queued;
mod repeat;
mod request_body;
mod response_body;
mod upgrade;
mod worker;

use std::sync::Arc;

use hyper::StatusCode;
use hyper::header::LOCATION;
use mosec_types::{ErrorCode, RequestId};
use tokio::time::Instant;

use self::engine::sticky;
pub(super) use self::worker::websocket::refuse_handshake;
use super::count::CountGuard;
use super::early_head::WaitState;
use super::inbound::Inbound;
use crate::http::errors::ErrorFormat;
use crate::http::reply::Reply;
use crate::http::{response, worker_response};
use crate::routing::route::Route;
use crate::shared::Shared;

/// Runs a request that gets a connection, and counts it by its result.
pub(super) async fn handle(
    shared: &Arc<Shared>,
    route: Arc<Route>,
    id: RequestId,
    request: &mut Inbound,
    waiting: &WaitState,
) -> Reply {
    if route.engine_rules().redirect_root
        && let Some(location) = head::root_redirect(&request.head, &route.strip)
    {
        // Browsers would remember a permanent redirect after the route has changed.
        let mut response = response::empty(StatusCode::TEMPORARY_REDIRECT);
        response.headers_mut().insert(LOCATION, location);
        return response.into();
    }
    let started = Instant::now();
    let mut guard = CountGuard::new(route);
    let prepared = if guard.route.is_engine() {
        engine::prepare(shared, &mut guard.route, id, started, request).await
    } else {
        worker::prepare(shared, &guard.route, id, started, request).await
    };
    let (prepared, received) = match prepared {
        Ok(prepared) => prepared,
        Err(code) => return guard.fail(shared, id, &request.head.headers, code.into()),
    };
    let sticky_route = prepared.is_sticky.then(|| guard.route.clone());
    let mut reply = match attempt::until_response(
        shared,
        &mut guard.route,
        request,
        &prepared,
        received,
        waiting,
    )
    .await
    {
        Ok(responded) => finish::finish(shared, guard, request, &prepared, responded).await,
        // An earlier stage has responded.
        Err(error) if error.code == ErrorCode::Response => {
            let route = &guard.route;
            let latency = started.elapsed();
            let format = || ErrorFormat::of(route, &request.head.headers);
            let response =
                worker_response::create(route, id, &error.text.unwrap_or_default(), latency, format);
            let status = response.status().as_u16();
            if status < 400 {
                shared.observe_latency(route, latency);
            }
            guard.count(status, status);
            response.into()
        }
        Err(error) => guard.fail(shared, id, &request.head.headers, error),
    };
    if let Some(route) = sticky_route {
        sticky::forget_if_unusable(&route, request, &mut reply);
    }
    reply
}
